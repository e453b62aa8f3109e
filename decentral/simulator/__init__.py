"""The simulator, which runs all workers in one process. The entry point is engine.py."""
