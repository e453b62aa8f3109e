"""Backward compatibility with the interfaces and stored data of earlier releases.

`import_paths.py` and `programs.py` keep programs working that were written for an earlier release,
and `data.py` and `sweeps.py` read what earlier releases stored. The rest of the package calls these
modules at a few points. The first format of buckets is supported by `wrapper/bucket/format_1/`.

Nothing here emits a warning, because programs that run with `python -W error` must keep working.
"""
