"""The coordinator, which decides about global averages, members and records.

coordinator.py follows a `RunPlan` (plan.py), and gives an `Engine` (engine.py) the segments that
planner.py chooses. membership.py removes and adds workers, and recorder.py builds the records.
"""
