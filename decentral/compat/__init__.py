"""Backward compatibility with the interfaces and stored data of earlier releases.

`programs.py` keeps programs working that were written for an earlier release, `data.py` reads what
earlier releases stored, and `format_1/` supports the first format of buckets. The rest of the
package calls these modules at a few points.

Nothing here emits a warning, because programs that run with `python -W error` must keep working.
"""
