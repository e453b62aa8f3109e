"""The cores, memory and open files that this process may use, within a container or a batch job."""

import math
import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil

CGROUPS = Path("/sys/fs/cgroup")
MEMBERSHIP = Path("/proc/self/cgroup")
MAX_OPEN_FILES = 65536  # as in `ray.init`; some programs loop over all allowed descriptors


def allowed_cores() -> int:
    """Return the number of cores that the CPU affinity, cgroup quotas and SLURM allow."""
    limits = [os.process_cpu_count() or 1]
    for files in ["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]:
        limits += [math.ceil(quota / period) for quota, period in _limits("cpu", files)]
    # SLURM does not enforce an allocation unless it is configured to.
    allocated = os.environ.get("SLURM_CPUS_ON_NODE", "")
    return max(1, min([*limits, int(allocated)] if allocated.isdecimal() else limits))


def allowed_memory() -> int:
    """Return the bytes of memory of this machine, or the limit of a cgroup if that is lower."""
    limits = [*_limits("memory", ["memory.max"]), *_limits("memory", ["memory.limit_in_bytes"])]
    return min([psutil.virtual_memory().total, *(limit for (limit,) in limits)])


def allowed_open_files() -> int:
    """Return the soft limit on the open files of this process, which include its sockets."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return MAX_OPEN_FILES if soft == resource.RLIM_INFINITY else soft


def raise_open_files_limit() -> None:
    """Raise the soft limit on open files to the hard limit, or to at most `MAX_OPEN_FILES`."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = MAX_OPEN_FILES if hard == resource.RLIM_INFINITY else min(hard, MAX_OPEN_FILES)
    if allowed_open_files() < wanted:
        with suppress(ValueError, OSError):  # a sandbox may forbid it
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _limits(controller: str, files: list[str]) -> Iterator[list[int]]:
    """Yield the numbers in `files` for each enclosing cgroup (v1 or v2) that sets a limit."""
    lines = []
    with suppress(OSError):  # only Linux has cgroups
        lines = MEMBERSHIP.read_text(encoding="utf-8").splitlines()
    for _, controllers, name in (line.split(":", 2) for line in lines):
        if controllers and controller not in controllers.split(","):
            continue
        group = Path(name.lstrip("/"))
        for folder in (CGROUPS / controllers / each for each in (group, *group.parents)):
            with suppress(OSError):
                words = [word for file in files for word in (folder / file).read_bytes().split()]
                if words and all(map(bytes.isdigit, words)):  # "max" and -1 mean no limit
                    yield [*map(int, words)]
