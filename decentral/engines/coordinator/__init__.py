"""The coordinator, which decides about global averages, members and records for both engines.

coordinator.py advances a run by the segments that planner.py chooses. membership.py removes and
adds workers, and progress.py counts steps, samples and epochs. recorder.py builds the records, and
evaluator.py adds the evaluations.
"""
