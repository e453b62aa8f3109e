"""What the driver calls in the process of each worker, with its `ClusterWorker` as the argument.

The driver makes a call on all members at the same time. If workers fail meanwhile, the remaining
workers hold a rendezvous (rendezvous/group.py) and finish the call together.
"""

from decentral.engines.cluster.calls import evaluating, saving, training

__all__ = ["evaluating", "saving", "training"]
