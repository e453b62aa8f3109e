"""Checks that a run can start, and that its processes train the program that the user wrote.

preflight.py, one folder up, runs the checks that need only the model. The checks of a config's
options are in algorithms/validation.py.
"""
