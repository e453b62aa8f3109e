"""Reads what earlier releases have stored, and converts it to today's form.

`data.py` converts checkpoints, `module_paths.py` and `clipping.py` configs, and `sweeps.py` sweeps.
`pickles.py` keeps users' pickles loading. The first format of buckets is supported by
`wrapper/bucket/format_1/`.
"""
