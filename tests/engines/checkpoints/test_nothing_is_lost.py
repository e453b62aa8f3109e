"""A run replaces only its own files, and a resume reads whatever the run has written."""

import errno
import json
import tempfile
import textwrap
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import decentral
from decentral import RunError, UserError
from decentral.config import own_code
from decentral.config.reading import load
from decentral.records import data_files, run_directory
from tests.helpers.runs import contents, crash, rows_of, stop_at

CONFIG = {
    "engine": "sim",
    "workers": 2,
    "steps": 40,
    "algorithm": "parallel_sgd",
    "optimizer": {"name": "sgd", "lr": 1.0},
    "task": f"{__name__}:counting",
}
BEST = {"evaluate_every": 10, "metric_for_best_model": "error", "greater_is_better": False}


def loss(model, batch):
    return -model.weight.sum()


def error(model, batch):
    """Falls with the steps, but is lowest at step 15."""
    step = model.weight.sum()
    return torch.where(step == 15, 0.0, 100 - step)


def counting(workers, seed, option=None, batch_size_of_loader=None):
    """With the learning rate 1, the weight counts the steps."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    train = data = TensorDataset(torch.arange(64.0)[:, None])
    if batch_size_of_loader is not None:
        train = DataLoader(data, batch_size_of_loader, shuffle=True)
    return decentral.Task(model, loss, train, validation=data, metrics={"error": error})


@pytest.mark.parametrize("name", ["model.pt", "best_model.pt", "summary.json", "code.json"])
@pytest.mark.parametrize("auto_resume", [False, True])
def test_a_new_run_refuses_to_replace_a_file(name, auto_resume, tmp_path):
    (tmp_path / name).write_text("mine")
    with pytest.raises(UserError, match=f"would write its own {name} in"):
        decentral.run(CONFIG, record=BEST, out=tmp_path, auto_resume=auto_resume)
    assert contents(tmp_path) == {tmp_path / name: b"mine"}


def test_a_run_leaves_files_alone_that_only_other_runs_write(tmp_path):
    for name in "best_model.pt", "best.json", "ema.pt", "loss.pt", "timeline.json", ".my.partial":
        (tmp_path / name).write_text("mine")
    before = contents(tmp_path)
    decentral.run(CONFIG, out=tmp_path)
    assert before.items() <= contents(tmp_path).items()


def test_a_resume_keeps_wide_records(tmp_path):
    def per_class(progress):
        return {f"recall_of_class_{c}": 1 / (c + 3) for c in range(10_000)}

    decentral.run(CONFIG, out=tmp_path, callbacks=[per_class, *stop_at(20)])
    decentral.resume(tmp_path, callbacks=[per_class])
    assert [row["step"] for row in rows_of(tmp_path)] == [10, 20, 30, 40]


def test_a_record_beyond_the_limit_is_not_deleted(tmp_path, monkeypatch):
    decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(20))
    before = (tmp_path / "metrics.jsonl").read_bytes()
    monkeypatch.setattr(run_directory, "MAX_BYTES", 100)
    with pytest.raises(UserError, match="A line has more than 100 bytes"):
        decentral.resume(tmp_path)
    assert (tmp_path / "metrics.jsonl").read_bytes() == before


@dataclass
class Prompt:
    text: str


@pytest.mark.slow
@pytest.mark.parametrize(
    "option",
    [{f"class_{i}": i for i in range(1203)}, ["x" * 4000] * 70, Prompt("x" * 5000)],
    ids=["keys", "bytes", "dataclass"],
)
def test_a_run_with_a_large_option_resumes(option, tmp_path):
    given = {"task.option": option}
    decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(20), **given)
    assert decentral.resume(tmp_path, **given).model.weight.item() == 40


def test_a_run_with_a_loader_restarts_before_its_first_checkpoint(tmp_path):
    config = CONFIG | {"task": {"name": CONFIG["task"], "batch_size_of_loader": 8}}
    crash(config, tmp_path, 10)
    result = decentral.run(config, out=tmp_path, auto_resume=True)
    assert (result.config.task.batch_size, result.model.weight.item()) == (8, 40)


def test_an_interruption_does_not_change_the_best_model(tmp_path):
    record = BEST | {"every": 5, "early_stopping_patience": 2}
    decentral.run(CONFIG, record=record, out=tmp_path, callbacks=stop_at(15))
    result = decentral.resume(tmp_path)
    assert (result.summary["best"]["step"], result.best_model.weight.item()) == (40, 40)


def test_a_best_model_that_does_not_fit_is_rescued(tmp_path, monkeypatch):
    out, atomic = tmp_path / "run", run_directory.atomic

    def full(path):
        if path.parent == out and "best" in path.name:
            raise OSError(errno.ENOSPC, "No space left on device")
        return atomic(path)

    monkeypatch.setattr(run_directory, "atomic", full)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with pytest.raises(RunError, match="cannot write the best model"):
        decentral.run(CONFIG, record=BEST, out=out)
    (rescued,) = tmp_path.glob("decentral-model-*/best_model.pt")
    assert torch.load(rescued)["weight"].item() == 40
    assert json.loads((out / "summary.json").read_text())["status"] == "failed"


def decay_of_40(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: max(0, 1 - step / 40))


def test_a_resume_adds_no_steps_with_the_learning_rate_0(tmp_path):
    decentral.run(CONFIG, lr_schedule=f"{__name__}:decay_of_40", out=tmp_path, auto_resume=True)
    before = contents(tmp_path)
    with pytest.raises(UserError, match="added steps would have the learning rate 0"):
        decentral.run(
            CONFIG, lr_schedule=f"{__name__}:decay_of_40", out=tmp_path, auto_resume=True, steps=60
        )
    assert contents(tmp_path) == before


def test_a_resume_may_add_the_rest_of_a_decay(tmp_path):
    config = CONFIG | {"lr_schedule": f"{__name__}:decay_of_40", "steps": 20}
    decentral.run(config, out=tmp_path, auto_resume=True)
    assert decentral.resume(tmp_path, steps=41).model.weight.item() == pytest.approx(20.5)


@pytest.mark.parametrize(
    ("old", "new", "is_changed"), [("print(", "plot(", False), ("Linear", "Bilinear", True)]
)
@pytest.mark.parametrize("has_main", [False, True])
def test_only_a_scripts_code_up_to_its_run_counts(old, new, is_changed, has_main):
    script = "task = Task(Linear())\nresult = run(task=task, auto_resume=True)\nprint(result)\n"
    if has_main:
        script = f"def main():\n{textwrap.indent(script, '    ')}main()\n"
    texts = [own_code.until_run({"__main__.py": s}) for s in (script, script.replace(old, new))]
    assert (
        bool(own_code.changed(*(own_code.hashes(["__main__:Task"], each) for each in texts)))
        == is_changed
    )


def test_large_data_are_compared_by_samples(tmp_path, monkeypatch):
    monkeypatch.setattr(data_files, "MAX_READ", 10)
    file = Path(tmp_path, "data.bin")
    file.write_bytes(bytes(200_000))
    config = load(CONFIG, {"task.option": str(file)})
    before = data_files.contents(config)
    of_0_14 = {path: digest.rpartition(":")[0] for path, digest in before.items()}
    assert data_files.check_unchanged(of_0_14, config) == {str(file): str(file)}
    file.write_bytes(bytes(199_999) + b"1")
    with pytest.raises(UserError, match="has changed since this run began"):
        data_files.check_unchanged(before, config)
