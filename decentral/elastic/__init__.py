"""Fault tolerance: workers hold a rendezvous after a failure, and go on with those left."""
