"""Tricks that make the simulator faster. Each has a plain way beside it, with the same results."""
