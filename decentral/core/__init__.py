"""Decentralised SGD itself. This folder trains alone: see examples/core_only.py.

It imports only utils/ and errors.py. docs/design.md has the order in which to read it.

    the method     method.py, rule.py, adapt_then_combine.py, schedules.py
    a step         replica.py, synchronous.py, local_optimizer.py, gradient.py, extensions.py
    the exchange   comm.py, stacked.py, mixing.py, topology.py, averaging/
    the run        segment.py, coordinator/
"""
