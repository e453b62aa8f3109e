"""A small run, watchers that end it, and what it leaves in its directory."""

import contextlib
import hashlib
import io
import json
import os
import subprocess
import sys

import pytest
import torch

import decentral
from decentral.cli import main
from decentral.records.progress import Watcher

WALL_CLOCK = ["time_s", "samples_per_s", "tokens_per_s"]


def small_config():
    """A run of twenty steps that takes milliseconds.

    Its checkpoints, every 5 steps, do not coincide with other events.
    """
    return {
        "name": "small",
        "workers": 4,
        "steps": 20,
        "dtype": "float64",
        "task": {
            "name": "quadratic",
            "dim": 3,
            "samples_per_worker": 10,
            "curvature_spread": 0.5,
            "batch_size": 4,
        },
        "optimizer": {"name": "sgd", "lr": 0.1, "momentum": 0.9},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": {"name": "ring"},
        "network": {"compute_ms": 1},
        "record": {"every": 3, "evaluate_every": 6},
        "checkpoint": {"every": 5},
    }


class Diary(Watcher):
    """Keeps every call of a watcher, and all messages in `said`. Stops the run after a step."""

    def __init__(self, stop_at=None):
        self.entries, self.said = [], []
        self._stop_at, self._step = stop_at, 0

    def say(self, line):
        self.entries.append(("say", line))
        self.said.append(line)

    def begin(self, steps, step):
        self.entries.append(("begin", steps, step))

    def advance(self, step, record):
        self._step = step
        self.entries.append(("advance", step, record and record["step"]))

    def end(self):
        self.entries.append(("end",))

    def wants_stop(self):
        return self._stop_at is not None and self._step >= self._stop_at


def stop_at(step):
    return [lambda progress: progress.stop() if progress.step == step else None]


class PowerCut(Exception):
    pass


class CrashAt(Watcher):
    """Raises an error after a step is finished and recorded."""

    def __init__(self, step):
        self._step = step

    def advance(self, step, record):
        if step >= self._step:
            raise PowerCut


def crash(config, out, step):
    with pytest.raises(PowerCut):
        decentral.run(config, out=out, watcher=CrashAt(step))


def command(*arguments):
    """Run the command line in this process. Returns its exit code and what it printed."""
    said = io.StringIO()
    with contextlib.redirect_stderr(said), contextlib.redirect_stdout(said):
        try:
            main([str(argument) for argument in arguments])
            code = 0
        except SystemExit as stopped:
            code = stopped.code or 0
    assert "Traceback" not in said.getvalue()
    return code, said.getvalue()


TORCHRUN = "-m", "torch.distributed.run", "--standalone"


def python(*words, cwd=None, timeout_s=280, **environment):
    """What a new Python process prints. It must succeed."""
    done = subprocess.run(
        [sys.executable, *map(str, words)],
        cwd=cwd,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        env=os.environ | {"OMP_NUM_THREADS": "1"} | environment,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def contents(folder):
    """The files below a folder, except Python's own."""
    files = [path for path in folder.rglob("*") if path.is_file() and path.suffix != ".pyc"]
    return {path: path.read_bytes() for path in files}


def rows_of(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def summary_of(folder):
    return json.loads((folder / "summary.json").read_text())


def saved(folder):
    """The names of the checkpoints."""
    return sorted(path.name for path in (folder / "checkpoints").iterdir())


def sign(checkpoint):
    """Write checksums that match the files of a checkpoint."""
    rows = {}
    for file in checkpoint.iterdir():
        content = file.read_bytes()
        if file.name != "checksums.json":
            rows[file.name] = {"size": len(content), "sha256": hashlib.sha256(content).hexdigest()}
    (checkpoint / "checksums.json").write_text(json.dumps(rows))


def without_time(result):
    """The metrics of a run, except those that depend on the time that it took."""
    return result.metrics.drop(columns=WALL_CLOCK, errors="ignore")


def assert_same_records(metrics, expected):
    """Equal up to the rounding of float64, except the time that they took.

    Models that are equal differ by this rounding, so their distance is not quite 0. Accuracies are
    left out, because it may decide to which class a sample belongs.
    """
    import pandas  # here, because most tests do not need it

    of_one_engine = ["workers_lost", "workers_waiting"]  # only on Ray
    of_one_engine += [name for name in {*metrics, *expected} if name.endswith(("_per_s", "_gb"))]
    if metrics.get("eval_loss", pandas.Series()).count() == 1:  # only in the simulator
        of_one_engine += [name for name in {*metrics} ^ {*expected} if "_before_average_" in name]
    metrics, expected = (
        frame.drop(columns=of_one_engine, errors="ignore") for frame in (metrics, expected)
    )
    assert list(metrics.columns) == list(expected.columns)
    kept = [name for name in metrics if name != "time_s" and "accuracy" not in name]
    pandas.testing.assert_frame_equal(
        metrics[kept], expected[kept], rtol=1e-9, atol=1e-13, check_dtype=False
    )


def same_model(one, other):
    ours, theirs = one.model.state_dict(), other.model.state_dict()
    assert ours.keys() == theirs.keys()
    return all(torch.equal(ours[name], theirs[name]) for name in ours)
