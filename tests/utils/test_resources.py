"""Sweeps and local clusters respect the cores and the memory of a container or a batch job."""

import os

import pytest

from decentral.analysis.sweeps.processes import Processes
from decentral.config.schema import RayConfig
from decentral.engines.cluster.processes.capacity import warn_about_memory
from decentral.utils import resources
from decentral.utils.messages import sent_to


@pytest.fixture
def limit(monkeypatch, tmp_path):
    """Pretend to have an affinity of 16 cores, and return a function that writes cgroup files."""
    monkeypatch.setattr(os, "process_cpu_count", lambda: 16)
    monkeypatch.delenv("SLURM_CPUS_ON_NODE", raising=False)
    monkeypatch.setattr(resources, "CGROUPS", tmp_path)
    monkeypatch.setattr(resources, "MEMBERSHIP", tmp_path / "self")

    def limit(files):
        for name, text in {"self": "2:memory:/a\n1:cpu,cpuacct:/a\n0::/job/step", **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    return limit


@pytest.mark.parametrize(
    ("files", "cores"),
    [
        ({}, 16),
        ({"job/step/cpu.max": "max 100000", "job/cpu.max": "250000 100000"}, 3),
        ({"cpu,cpuacct/cpu.cfs_quota_us": 400, "cpu,cpuacct/cpu.cfs_period_us": 100}, 4),
        ({"cpu,cpuacct/cpu.cfs_quota_us": -1, "cpu,cpuacct/cpu.cfs_period_us": 100}, 16),
    ],
)
def test_a_sweep_has_a_process_for_each_allowed_core(limit, files, cores):
    limit(files)
    assert Processes(None, threads=1).slots == cores


def test_a_slurm_allocation_counts_even_if_it_is_not_enforced(limit, monkeypatch):
    monkeypatch.setenv("SLURM_CPUS_ON_NODE", "6")
    assert Processes(None, threads=2).slots == 3


@pytest.mark.parametrize("file", ["job/memory.max", "memory/a/memory.limit_in_bytes"])
@pytest.mark.parametrize(("workers", "model", "warnings"), [(2, 0, 0), (64, 0, 1), (2, 10**8, 1)])
def test_local_actors_that_exceed_the_memory_get_a_warning(limit, file, workers, model, warnings):
    limit({file: 10**9})
    told = []
    with sent_to(told.append):
        warn_about_memory(RayConfig(), workers, model)
    assert sum("only 1.0 GB are free" in line for line in told) == warnings
