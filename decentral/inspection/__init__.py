"""Looks into a user's objects and functions: their attributes, closures and global variables.

Read snapshot.py first, which detects and undoes changes. closures.py makes a copy's functions refer
to that copy. A contract in pyproject.toml lists the modules that may import this folder. Before you
add one, look for an explicit argument or a slower path that needs no inspection.
"""
