"""The checkpoints of `decentral run`, and the models that a run stores.

checkpoint_writer.py writes checkpoints, checkpoints.py reads them, and resuming.py chooses the one
from which a run continues. loop/save_policy.py decides when to save. The checkpoints of
`decentral.save` are in wrapper/checkpoint.py.
"""
