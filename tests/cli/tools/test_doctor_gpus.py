"""`decentral doctor --gpus` without GPUs. cluster/test_gpu_workers.py runs it on pretended ones."""

import os
import subprocess
import sys
import threading

import pytest

from decentral.cli.tools.doctor import gpu_task, gpus
from decentral.config.schema import RayConfig


@pytest.mark.nightly
def test_the_command_passes_on_cpus_and_says_what_it_has_not_shown():
    command = sys.executable, "-m", "decentral", "doctor", "--gpus", "--timeout", "200"
    report = subprocess.check_output(command, text=True)
    assert report.count("| passed |") == 8
    assert report.count("| not shown | needs a GPU |") == 2
    assert "not shown: anything on a GPU; NCCL" in report


def hangs(workers, seed):
    if gpus.torch.distributed.is_initialized():  # only on workers
        threading.Event().wait()
    return gpu_task.task(workers, seed)


@pytest.mark.system
@pytest.mark.nightly
def test_a_check_that_hangs_fails_and_the_next_one_runs(cluster, monkeypatch):
    checks = gpus.GpuChecks(RayConfig())
    monkeypatch.setitem(gpus.CONFIG["task"], "name", f"{__name__}:hangs")
    row = gpus.GpuChecks(RayConfig()).run("Gossip-PGA", 3)
    assert row.status == "failed"
    assert "not finished after 3 s" in row.details
    assert checks.run("Gossip-PGA", 200).status == "passed"


def without_compiler(workers, seed, width: int):
    if gpus.torch.distributed.is_initialized():  # only on workers
        gpus.torch.compile = None
    return gpu_task.task(workers, seed, width)


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("can_compile", [True, False])
def test_the_timed_codec_is_compiled_or_the_report_says_so(cluster, monkeypatch, can_compile):
    monkeypatch.setitem(gpus.TIMED_SIZE, False, (512, 8))
    if not can_compile:
        monkeypatch.setitem(gpus.CONFIG["task"], "name", f"{__name__}:without_compiler")
    checks = gpus.GpuChecks(RayConfig())
    row = checks.run(gpus.QUANTIZED_CHECK, 600)
    assert row.status == ("passed" if can_compile else "not shown")
    assert row.details.endswith("was compiled" if can_compile else "has failed for the codec")


def with_compilation_disabled(workers, seed, width: int):
    if gpus.torch.distributed.is_initialized():  # only on workers
        os.environ["TORCH_COMPILE_DISABLE"] = "1"
    return gpu_task.task(workers, seed, width)


@pytest.mark.system
@pytest.mark.nightly
def test_the_report_notices_that_only_the_workers_disable_compilation(cluster, monkeypatch):
    monkeypatch.setitem(gpus.TIMED_SIZE, False, (512, 8))
    monkeypatch.setitem(gpus.CONFIG["task"], "name", f"{__name__}:with_compilation_disabled")
    row = gpus.GpuChecks(RayConfig()).run(gpus.QUANTIZED_CHECK, 600)
    assert row.details.endswith("the codec was not compiled")


def test_a_report_has_no_address_or_token(monkeypatch):
    monkeypatch.setenv("RAY_AUTH_TOKEN", "open-sesame")
    error = "c10d::NCCL 2.27.3 on gpu7:\n 10.1.2.3<4711> [fe80::1c:2]:80 token=open-sesame"
    expected = "c10d::NCCL 2.27.3 on X: X<4711> [X]:80 token=X"
    assert gpus.redact(error, ["gpu7"]) == expected.replace("X", "(hidden)")
