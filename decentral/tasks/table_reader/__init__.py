"""Reads the samples of the task `table` from a LIBSVM, CSV or Parquet file.

`text.py` detects the layout of a CSV file, `files.py` reads a file, `columns.py` converts its
columns to features and labels, and `checks.py` reports suspicious columns. Only `text.py` can be
imported without pandas.
"""
