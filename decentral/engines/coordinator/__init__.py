"""What the coordinator of the core needs for a run. run_coordinator.py puts it together.

progress.py counts samples and epochs, and simulated_time.py advances the clock. monitors.py and
evaluator.py add their columns to the records.
"""
