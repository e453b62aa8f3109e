"""Executes a run. runner.py has the entry points of `decentral run`.

experiment.py builds the task, the method and the graph from a config, and preflight.py and checks/
try them. loop/ then drives the coordinator/, which gives segments of steps to an `Engine`
(engine.py): either cluster/, with Ray actors, or simulator/, with all workers in one process.
checkpoints/, evaluation/ and clock/ serve both engines. launcher/ runs the user's own loop on the
processes of cluster/.
"""
