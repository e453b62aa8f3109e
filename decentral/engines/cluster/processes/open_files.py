"""Warns if the limit on open files is too low for the connections of a run.

benchmarks/faults/many_workers.py counts the files.
"""

from decentral.utils.messages import warn
from decentral.utils.resources import allowed_open_files

OTHER_FILES = 100  # of Python, torch, Ray and the task
# A worker has a gloo socket for each peer, and a duplicate of it in `OwnSockets`. Averages within
# groups double that for up to half of the peers.
FILES_PER_PEER = 3
# The driver has these connections to each process: three of the store and up to two more with NCCL,
# one for keepalive probes, and up to two of Ray.
FILES_PER_PROCESS = 8


def check_worker_limit(workers: int) -> None:
    """Warn if this process of a worker may lack the open files for a run of `workers` workers."""
    needed = FILES_PER_PEER * workers + OTHER_FILES
    if (allowed := allowed_open_files()) < needed:
        warn(
            f"each of {workers} workers may need {needed} open files ({FILES_PER_PEER} per worker"
            f" and {OTHER_FILES} others), but a node allows only {allowed}; raise the hard limit"
            " (`ulimit -Hn`) on all nodes before Ray starts, or use fewer workers"
        )


def check_driver_limit(processes: int) -> None:
    """Warn if the driver may lack the open files for its connections to `processes` processes."""
    needed = FILES_PER_PROCESS * processes + OTHER_FILES
    if (allowed := allowed_open_files()) < needed:
        warn(
            f"the driver of {processes} worker processes may need {needed} open files"
            f" ({FILES_PER_PROCESS} per process and {OTHER_FILES} others), but only {allowed} are"
            " allowed; raise the hard limit (`ulimit -Hn`) on this machine, or use fewer workers"
        )
