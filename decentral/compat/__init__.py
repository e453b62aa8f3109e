"""Backward compatibility with the interfaces and stored data of earlier releases.

`programs.py` keeps programs working that were written for an earlier release, and `data.py` reads
what earlier releases stored. The rest of the package calls these modules at a few points. The first
format of buckets is supported by `sites/format_1/`.

Nothing here emits a warning, because programs that run with `python -W error` must keep working.
"""
