"""Support for the buckets and simulated runs of release 0.2, which have format 1.

`files.py` reads such a bucket, and `upgrade.py` lets current sites continue training in it.
`outer.py`, `stacked.py` and `queue.py` resume a simulated run under its original rules.
"""
