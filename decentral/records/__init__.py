"""The run directory, progress and loggers.

run_directory.py names the files of a run, writer.py writes its records, and storage.py reads and
writes files in any storage. progress.py shows a run in the terminal, and loggers/ in dashboards.
analysis/results/ reads finished runs.
"""
