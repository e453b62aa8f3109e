"""What a user sees of a run in a job: its log, and `decentral watch`."""

import io
import os
from contextlib import ExitStack

import pytest

import decentral
from decentral.cli.tools.watch import watch
from decentral.records.progress import Messages, SafeConsole
from decentral.records.run_directory import locked
from tests.helpers.manual_clock import ManualClock
from tests.helpers.runs import CrashAt, Diary, PowerCut


def test_a_log_gets_one_line_a_minute():
    clock = ManualClock()
    log = io.StringIO()
    watcher = Messages(SafeConsole(file=log), clock)
    watcher.begin(7, 0)
    for step in range(1, 8):
        clock.sleep(25)
        watcher.advance(step, {"step": step, "loss": 0.5} if step == 2 else None)
    assert log.getvalue() == "step 3/7  loss 0.5000\nstep 6/7\n"


@pytest.mark.slow
@pytest.mark.parametrize(("step", "has_checkpoint"), [(2, False), (8, True)])
def test_an_error_shows_the_command_if_a_checkpoint_exists(small, tmp_path, step, has_checkpoint):
    said = []
    watcher = CrashAt(step)
    watcher.say = lambda line: said.append(line)
    with pytest.raises(PowerCut):
        decentral.run(small, out=tmp_path, watcher=watcher)
    assert f"run directory: {tmp_path}" in said
    assert (f"continue with: decentral run --resume {tmp_path}" in said) == has_checkpoint


@pytest.mark.slow
def test_watch_shows_the_step_of_a_stop_and_follows_the_next_job(small, tmp_path):
    decentral.run(small, out=tmp_path, watcher=Diary(stop_at=5))
    log = io.StringIO()
    watch([tmp_path], SafeConsole(file=log))
    assert "stopped at step 5" in log.getvalue()
    os.utime(tmp_path / "summary.json", (0, 0))
    with ExitStack() as starting:
        starting.enter_context(locked(tmp_path))

        def train():
            starting.close()
            decentral.resume(tmp_path, steps=30)

        watch([tmp_path], SafeConsole(file=log), train)
    assert "step 30/30" in log.getvalue()
    assert "done at step 30" in log.getvalue()
