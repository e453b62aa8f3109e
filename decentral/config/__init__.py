"""Reading and checking a config.

schema.py defines the keys, and reading.py reads files and overrides. options.py checks the options
of a task, a method or another function against its signature.
"""
