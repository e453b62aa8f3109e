"""The Ray cluster, and the processes of workers on it. `run` and `launch` share this package.

ray_cluster.py connects to a cluster, which local_head.py may have to start. worker_group.py
supervises the workers: it starts actors (ray_processes.py, actor.py), finds those that hang
(watchdog.py) or fail (call_errors.py), and replaces them. Nothing here knows what they train.
"""
