"""Optimizations of the simulator. Each has a plain fallback that gives the same results."""
