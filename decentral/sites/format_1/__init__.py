"""Support for the buckets of release 0.2, which have format 1.

`files.py` reads such a bucket, and `upgrade.py` lets current sites continue training in it.
`outer.py` has its outer steps.
"""
