"""Simulated time: how long exchanges take on a given network. The entry point is clock.py.

The clock receives the events of each step, and never touches a model. Nothing here imports torch.
The engines configure the clock in engines/clock/options.py.
"""
