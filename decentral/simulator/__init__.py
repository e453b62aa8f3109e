"""The simulator: all workers in one process. engine.py is where it begins."""
