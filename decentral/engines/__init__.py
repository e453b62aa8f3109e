"""Executes a run. runner.py has the entry points of `decentral run`.

resolving.py builds the task, the method and the graph from a config, and experiment.py prepares
them for training. data/ assigns the samples, and preflight.py and checks/ try the task. loop/ then
drives the coordinator/, which gives segments of steps to a `RunEngine` (engine.py): cluster/, with
Ray actors, or simulator/, in one process. checkpoints/, evaluation/ and clock/ serve both engines.
"""
