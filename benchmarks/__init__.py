"""Benchmarks, in one folder for each question. Run them from the root of the repository."""
