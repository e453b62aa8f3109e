"""Ctrl-Z, which sends SIGTSTP to the driver's process group, does not harm a local run."""

import os
import signal
import subprocess
import sys
import time
from contextlib import contextmanager

import psutil
import pytest
import yaml

from tests.helpers.runs import summary_of

pytestmark = [pytest.mark.system, pytest.mark.nightly]

# By default, these timeouts of Ray add up to eight minutes.
SHORT_TIMEOUTS = {
    "RAY_grpc_client_keepalive_time_ms": "2000",
    "RAY_grpc_client_keepalive_timeout_ms": "3000",
    "RAY_gcs_rpc_server_reconnect_timeout_s": "10",
}
SUSPENDED_S = 45  # longer than Ray's timeouts, and than ray.timeout_s


def wait_for_a_record(driver, after_step=0):
    for line in driver.stdout:
        if line.startswith("step ") and int(line.split()[1].partition("/")[0]) > after_step:
            return
    pytest.fail(f"the run has ended: {driver.stderr.read()}")


@contextmanager
def suspended_run(quick, folder):
    """Start a run as a shell starts a job, and suspend it once it trains. Yield the driver."""
    changes = {"engine": "ray", "workers": 2, "steps": 10_000_000, "ray": {"timeout_s": 20}}
    (folder / "config.yaml").write_text(yaml.safe_dump(quick | changes))
    with subprocess.Popen(
        [sys.executable, "-m", "decentral", "run", "config.yaml", "--out", "out"],
        cwd=folder,
        env=os.environ | SHORT_TIMEOUTS,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        preexec_fn=os.setpgrp,
    ) as driver:
        try:
            wait_for_a_record(driver)
            os.killpg(driver.pid, signal.SIGTSTP)
            os.waitpid(driver.pid, os.WUNTRACED)
            yield driver
        finally:
            driver.kill()


def test_a_run_continues_with_all_workers_after_a_long_suspension(quick, tmp_path):
    with suspended_run(quick, tmp_path) as driver:
        time.sleep(SUSPENDED_S)
        os.killpg(driver.pid, signal.SIGCONT)
        wait_for_a_record(driver, after_step=300)
        os.killpg(driver.pid, signal.SIGINT)
        driver.communicate()
    assert driver.returncode == 130
    summary = summary_of(tmp_path / "out")
    assert (summary["status"], summary["failures"]) == ("stopped", [])
    assert any((tmp_path / "out/checkpoints").iterdir())


def is_alive(process):
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.skipif(sys.platform != "linux", reason="it tests how Linux ends child processes")
def test_the_cluster_ends_when_its_suspended_driver_is_killed(quick, tmp_path):
    with suspended_run(quick, tmp_path) as driver:
        cluster = psutil.Process(driver.pid).children(recursive=True)
    while any(map(is_alive, cluster)):  # pytest's timeout ends this if a process remains
        time.sleep(0.1)
