"""What workers send, and how it travels. core/comm.py has the interface, `Comm`.

peer.py implements it with messages, which transport.py and tcp/ carry.
codecs/ compresses tensors, and averaging/ averages with a codec.
rendezvous/ reconnects the workers after a failure, and faults.py has the scripted faults.
"""

from decentral.utils.imports import lazy_modules

__getattr__ = lazy_modules(__name__, "comm")
