"""The run of a sweep resumes, masks secrets and survives a full disk as a single run does."""

import errno
import os
import shlex
import sys
from pathlib import Path

import pandas
import pytest
import yaml

import decentral
from decentral import RunError, UserError
from decentral.analysis.sweeps import driver, job
from decentral.analysis.sweeps.observer import Observer
from decentral.records.progress import Watcher
from decentral.records.signals import Interruptible
from tests.helpers.command_line import call
from tests.helpers.runs import summary_of
from tests.helpers.sharing import CPUS

pytestmark = pytest.mark.slow
TOKEN = "made-up-token-1234567890"
PROGRAM = """
import pathlib, torch, decentral
from torch.utils.data import DataLoader, TensorDataset

def task(workers, seed, folder: str, hf_token: str):
    def before_step(model, now):
        if now.steps > 1000:  # the probe of a race
            return
        with open(f"{folder}/../steps", "a") as file:
            print(now.step, file=file)
        if now.step == 13 and pathlib.Path(folder, "../broken").exists():
            raise ConnectionError(f"the server has refused {hf_token}")

    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    loader = DataLoader(TensorDataset(x, (x[:, 0] > 0).long()), 4, shuffle=True)
    loss = torch.nn.functional.cross_entropy
    return decentral.Task(torch.nn.Linear(4, 2), loss, loader, before_step=before_step)
"""


@pytest.fixture
def config(tmp_path, monkeypatch):
    """A sweep of one run that fails after the checkpoint of step 10, while `broken` exists."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "with_token", raising=False)
    Path("with_token.py").write_text(PROGRAM)
    Path("broken").touch()
    Path("data").mkdir()
    return {
        "workers": 2,
        "steps": 20,
        "task": {"name": "with_token:task", "folder": str(tmp_path / "data"), "hf_token": TOKEN},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 5},
        "network": {"compute_ms": 2},
        "record": {"every": 5},
        "checkpoint": {"every": 5},
        "compare": {"processes": 1},
    }


def check_resume(config):
    """Verify that the failed run of `config` continues, with the result of an intact one."""
    assert len(decentral.compare(config, out="sweep").failed) == 1
    Path("broken").unlink()
    Path("steps").unlink()
    resumed = decentral.compare(config, out="sweep", resume=True)
    steps = {*map(int, Path("steps").read_text().split())}
    assert 15 in steps
    assert 7 not in steps
    assert not [*Path("sweep/points").rglob("error.txt")]
    whole = decentral.compare(config, out="whole")
    columns = ["status", "step", "loss", "sim_time_s"]
    assert resumed.table[columns].equals(whole.table[columns])


@pytest.mark.parametrize("limit", [None, {"seconds": 0.06}])
def test_a_failed_run_with_a_loader_continues_from_its_checkpoint(config, limit, runner):
    config["compare"]["budget"] = limit
    check_resume(config)


@pytest.mark.system
def test_a_failed_run_on_ray_continues_from_its_checkpoint(config, cluster):
    config["compare"]["on"] = "ray"
    check_resume(config)
    assert not Path("sweep/.outdated").exists()


@pytest.mark.system
def test_a_stop_on_ray_saves_the_running_run_and_does_not_wait_for_the_queued_one(config, cluster):
    def stop_once_training(*progress):
        if "50" in Path("steps").read_text().split():
            raise KeyboardInterrupt

    Path("broken").unlink()
    Path("endless.py").write_text(PROGRAM.replace("> 1000", "> 10**6"))
    config["task"]["name"] = "endless:task"
    config |= {"steps": 10**6, "checkpoint": {}}
    config["compare"] = {"on": "ray", "processes": 2, "threads": CPUS, "seeds": 2}
    observer = Observer()
    observer.advance = stop_once_training
    with pytest.raises(KeyboardInterrupt):
        decentral.compare(config, out="sweep", observer=observer)
    (run,) = Path("sweep/points").iterdir()
    summary = summary_of(run)
    assert summary["status"] == "stopped"
    assert (run / f"checkpoints/step-{summary['final']['step']:08}").is_dir()


def test_a_secret_is_masked_in_errors_and_required_before_any_run(config, runner):
    told = []
    observer = Observer()
    observer.failure = lambda point, error: told.append(error)
    decentral.compare(config, out="sweep", observer=observer)
    (details,) = Path("sweep").rglob("error.txt")
    assert "refused ***" in details.read_text()
    assert "refused ***" in told[0]
    files = [path for path in Path("sweep").rglob("*") if path.is_file()]
    assert not [path for path in files if TOKEN.encode() in path.read_bytes()]
    with pytest.raises(UserError, match=r"Pass the value again: task.hf_token="):
        decentral.compare("sweep/compare.yaml", out="sweep", resume=True)
    assert len(runner.jobs) == 1


def test_a_full_disk_ends_a_sweep_with_a_message_and_keeps_its_checkpoints(config, runner):
    def write(path, content):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    with pytest.MonkeyPatch.context() as full:
        full.setattr(job, "write_atomically", write)
        full.setattr(driver, "write_points", write)
        with pytest.raises(RunError, match="No space left on device; make room"):
            decentral.compare(config, out="sweep")
    Path("broken").unlink()
    assert decentral.compare(config, out="sweep").failed.empty
    assert runner.jobs[-1].resumes


def test_the_end_of_one_attempt_in_a_race_does_not_stop_the_next():
    with Interruptible(Watcher()) as watcher:
        watcher.begin(10, 0)
        watcher.end()
        watcher.begin(12, 0)
        assert not watcher.wants_stop()


def test_names_may_have_spaces_and_accents(quick, runner, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    methods = {"très rapide": {"optimizer.lr": 0.3}, "très-rapide": {"optimizer.lr": 0.01}}
    sweep = quick | {"name": "été 1", "compare": {"methods": methods}}
    Path("sweep.yaml").write_text(yaml.safe_dump(sweep))
    said = call(capsys, "compare", "sweep.yaml", "--no-figures")
    (out,) = Path("runs").glob("été 1-*")
    assert [*pandas.read_csv(out / "table.csv").method] == [*methods]
    assert "très rapide" in (out / "report/report.html").read_text()
    commands = [shlex.split(line) for line in said.splitlines() if line.startswith("  decentral")]
    assert commands
    assert all(any(word.startswith(str(out)) for word in words) for words in commands)
    call(capsys, "compare", "--resume", str(out), "--no-figures")
    assert len(runner.jobs) == 2
    call(capsys, "run", str(out / "winner.yaml"))
    assert any(Path("runs").glob("été 1-winner-*/summary.json"))
