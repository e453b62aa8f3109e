"""Simulated time: how long a run takes on a given network. The entry point is clock.py.

The clock receives the exchanges of each step, and never touches a model. Both engines use it.
"""
