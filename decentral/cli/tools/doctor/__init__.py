"""`decentral doctor`: check whether the nodes of a Ray cluster can run workers together.

probes.py inspects the nodes, findings.py derives problems and remedies, and show.py prints them.
gpus.py has the checks of `--gpus`, and gpu_task.py the code that they run on workers.
"""
