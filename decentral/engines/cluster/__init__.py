"""The Ray engine of `decentral run`: each worker is a Ray actor, or several.

engine.py is the driver's side, and worker.py the side of an actor. The modules whose names begin
with `worker_` run in the actor too. processes/ starts, watches and replaces the actors.
"""
