"""Fault tolerance: after a failure, the remaining workers hold a rendezvous and continue."""
