"""A run that a script starts keeps its work, and the same call continues it."""

import io
import shutil
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from multiprocessing import get_context

import pytest
import torch
import yaml

import decentral
from decentral.core.coordinator.failures import Failure
from decentral.records.signals import STOPPING, handling
from tests.helpers.runs import Diary, command, crash, python, rows_of, same_model, saved, summary_of

pytestmark = pytest.mark.slow


def sending(number, step=6):
    return lambda progress: signal.raise_signal(number) if progress.step == step else None


@pytest.mark.parametrize(
    ("number", "handler", "raised", "arguments"),
    [
        (signal.SIGINT, signal.default_int_handler, KeyboardInterrupt, ()),
        (signal.SIGTERM, signal.SIG_DFL, SystemExit, (143,)),
        (signal.SIGTERM, lambda *_: sys.exit(7), SystemExit, (7,)),
        (signal.SIGTERM, lambda *_: None, SystemExit, (143,)),
        (signal.SIGHUP, signal.SIG_DFL, SystemExit, (129,)),
    ],
)
def test_a_signal_saves_a_checkpoint_and_reaches_the_caller(
    small, tmp_path, number, handler, raised, arguments
):
    small |= {"checkpoint": {}}
    with handling([number], handler):
        before = [*map(signal.getsignal, STOPPING)]
        with pytest.raises(raised) as caught:
            decentral.run(small, out=tmp_path, auto_resume=True, callbacks=[sending(number)])
        assert [*map(signal.getsignal, STOPPING)] == before
    assert caught.value.args == arguments
    assert (saved(tmp_path), summary_of(tmp_path)["status"]) == (["step-00000006"], "stopped")
    assert same_model(decentral.run(small, out=tmp_path, auto_resume=True), decentral.run(small))


def test_a_script_that_stops_the_run_from_its_own_handler_gets_the_result(small, tmp_path):
    received = []
    callbacks = [sending(signal.SIGTERM), lambda progress: progress.stop() if received else None]
    with handling([signal.SIGTERM], lambda *_: received.append(True)):
        assert (
            decentral.run(small, out=tmp_path, callbacks=callbacks).summary["status"] == "stopped"
        )


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_process_that_a_callback_forks_still_ends_at_sigterm(small, tmp_path):
    def fork(progress):
        child = get_context("fork").Process(target=signal.raise_signal, args=[signal.SIGTERM])
        child.start()
        child.join()
        return {"code": child.exitcode}

    with handling([signal.SIGTERM], signal.SIG_DFL):
        result = decentral.run(small, steps=3, out=tmp_path, callbacks=[fork])
    assert [*result.metrics.code] == [-signal.SIGTERM]


def test_a_run_continues_after_a_sighup_that_the_script_handles(small, tmp_path):
    received = []
    with handling([signal.SIGHUP], lambda *_: received.append(True)):
        result = decentral.run(small, out=tmp_path, callbacks=[sending(signal.SIGHUP)])
    assert (result.summary["status"], received) == ("done", [True])


def with_dropout(workers, seed):
    model = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(3, 3))
    return decentral.Task(model, torch.nn.functional.mse_loss, (torch.randn(200, 3),) * 2)


def test_runs_in_threads_have_the_result_of_their_seed(small):
    expected = decentral.run(small, task=with_dropout)
    with ThreadPoolExecutor(3) as pool:
        for result in pool.map(lambda _: decentral.run(small, task=with_dropout), range(3)):
            assert same_model(result, expected)


def test_a_run_works_in_a_thread(small, tmp_path):
    with ThreadPoolExecutor() as pool:
        assert pool.submit(decentral.run, small, out=tmp_path).result().summary["status"] == "done"


def test_a_script_gets_warnings_on_stderr_and_progress_on_a_terminal(small, capsys, monkeypatch):
    result = decentral.run(small, faults=[{"kind": "kill", "worker": 1, "step": 5}])
    out, err = capsys.readouterr()
    warning = "warning: nothing is written, despite checkpoint.every"
    assert (out, warning in err, "died" in err, "20/20" in err) == ("", True, True, False)
    assert warning in repr(result)
    terminal = type("Terminal", (io.StringIO,), {"isatty": lambda self: True})()
    monkeypatch.setattr(sys, "stderr", terminal)
    decentral.run(small, callbacks=[lambda progress: print(progress.step)])
    assert "20/20" in terminal.getvalue()
    assert capsys.readouterr().out.endswith("18\n20\n")


def test_the_same_command_starts_restarts_continues_and_keeps_a_run(small, tmp_path):
    out, file = tmp_path / "run", tmp_path / "config.yaml"
    file.write_text(yaml.safe_dump(small))
    words = "run", str(file), "--out", str(out), "--auto-resume"
    crash(small, out, 3)
    (out / "checkpoints/step-00000005").mkdir(parents=True)  # it was never completed
    assert "keeps its optimizer.lr" in command(*words, "optimizer.lr=0.007")[1]
    assert command(*words, "steps=12")[0] == 0
    rows = rows_of(out)
    for _ in range(2):
        assert command(*words)[0] == 0
        assert rows_of(out)[: len(rows)] == rows
        rows = rows_of(out)
        assert [row["step"] for row in rows] == [3, 6, 9, 12, 15, 18, 20]
    shutil.rmtree(out / "checkpoints")
    assert (command(*words)[0], rows_of(out)) == (2, rows)


@pytest.mark.parametrize("warmup", [0, 4])
@pytest.mark.parametrize(
    ("schedule", "length"),
    [
        ({"name": "polynomial"}, "total_iters"),
        ({"name": "cosine"}, "T_max"),
        ({"name": "linear", "start_factor": 1.0, "end_factor": 0.0}, "total_iters"),
        ({"name": "one_cycle", "max_lr": 0.05}, "total_steps"),
    ],
)
def test_added_steps_follow_the_schedule_of_the_longer_run(
    small, tmp_path, schedule, length, warmup
):
    def config(steps):
        chosen = schedule | {length: steps - warmup, "warmup": warmup}
        return small | {"steps": steps, "lr_schedule": chosen, "record": {"every": 1}}

    decentral.run(config(13), out=tmp_path)
    decentral.resume(tmp_path, steps=20, watcher=Diary(stop_at=16))
    resumed = decentral.run(config(13), steps=20, out=tmp_path, auto_resume=True)
    assert [*resumed.metrics.lr[13:]] == pytest.approx([*decentral.run(config(20)).metrics.lr[13:]])


SCRIPT = """
import torch, decentral
SIZE = 2
x = torch.ones(8, SIZE)
def task(workers, seed):
    return decentral.Task(torch.nn.Linear(SIZE, SIZE), torch.nn.MSELoss(), (x, x))
config = {"workers": 2, "steps": 2, "task": {"name": task, "batch_size": 2}}
config |= {"algorithm": "parallel_sgd", "optimizer": {"name": "sgd", "lr": 0.1}}
first = decentral.run(config, out="first", auto_resume=True)
"""


@pytest.mark.nightly
def test_a_script_may_get_a_second_run_after_a_finished_one(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    python("train.py", cwd=tmp_path)
    second = 'second = decentral.run(config, out="second", auto_resume=True, workers=3)\n'
    (tmp_path / "train.py").write_text(SCRIPT + second)
    python("train.py", cwd=tmp_path)
    assert summary_of(tmp_path / "second")["status"] == "done"


def test_added_steps_without_a_learning_rate_are_refused(small, tmp_path):
    decentral.run(small, lr_schedule={"name": "polynomial", "total_iters": 22}, out=tmp_path)
    with pytest.raises(decentral.UserError, match="would have the learning rate 0;"):
        decentral.resume(tmp_path, steps=40)


def test_failures_survive_a_killed_driver(small, tmp_path, monkeypatch):
    failure = {"step": 2, "lost": [1], "what": "worker 1 died", "left": 3, "recovery_s": 0.1}

    def copy_as_if_killed(progress):
        if progress.step == 12:
            ignored = shutil.ignore_patterns("step-00000010")  # it may be incomplete
            shutil.copytree(tmp_path / "run", tmp_path / "killed", ignore=ignored)

    with monkeypatch.context() as first:
        first.setattr("decentral.engines.simulator.engine.Simulator.failures", [Failure(**failure)])
        decentral.run(small, out=tmp_path / "run", callbacks=[copy_as_if_killed])
    assert decentral.resume(tmp_path / "killed").summary["failures"] == [failure]
    assert summary_of(tmp_path / "killed")["failures"] == [failure]


@pytest.mark.parametrize(
    "changes",
    [
        {"algorithm": {"name": "local_sgd", "period": 4, "overlap": True}},
        {
            "algorithm": {"name": "diloco", "period": 2, "bits": 2},
            "faults": [{"kind": "kill", "worker": 3, "step": 3}],
        },
        {"algorithm": {"name": "isoloco", "period": 2, "bits": 4}, "dtype": "bfloat16"},
    ],
    ids=["in flight", "after a replacement", "rounded outer steps"],
)
def test_a_resume_changes_neither_the_model_nor_the_clock(quick, tmp_path, changes):
    quick |= {"dtype": "float32", "network": {"compute_ms": 10, "bandwidth_gbps": 1e-4}} | changes
    decentral.run(quick, out=tmp_path, watcher=Diary(stop_at=9))
    resumed, whole = decentral.resume(tmp_path), decentral.run(quick)
    assert same_model(resumed, whole)
    assert [*resumed.metrics.sim_time_s] == [*whole.metrics.sim_time_s]
