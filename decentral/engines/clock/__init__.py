"""Adapts the simulated clock, topology/timing/clock.py, to a run. Read options.py first.

This folder adds random compute times, sending during the backward pass, and asynchronous workers.
"""
