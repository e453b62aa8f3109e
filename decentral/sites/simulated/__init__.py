"""Simulated sites, for runs with `over`: the state machine of sites/ in simulated time.

engine.py is the entry point. stacked.py has the workers, queue.py their events, and
simulated_store.py the bucket.
"""
