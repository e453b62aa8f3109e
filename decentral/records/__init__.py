"""The output of a run: its directory, files in any storage, progress display and loggers."""
