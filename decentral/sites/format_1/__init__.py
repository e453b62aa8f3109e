"""The buckets and the simulated runs of release 0.2, which have format 1.

`files.py` reads such a bucket, and `upgrade.py` lets sites of this version train on in it.
`outer.py`, `stacked.py` and clock/site_queue_1.py let a simulated run go on by its own rules.
"""
