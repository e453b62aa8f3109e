"""Fault tolerance: after a failure, the remaining workers hold a rendezvous and continue.

rendezvous_server.py runs in the driver, and assigns the group. group.py joins that group in each
worker. heartbeat.py reports a worker's progress, and stop_gate.py holds all workers at one step.
"""
