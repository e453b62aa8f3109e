"""The report of a user's task shows the averaged model's metrics first, under their own names."""

import re

import pytest
import torch
import torch.nn.functional as F
from torch import nn

import decentral
from decentral.analysis.results.verdicts import Answer

pytestmark = pytest.mark.slow


def task(workers, seed):
    x = torch.randn(200, 4)
    y = x[:, :3].argmax(1)
    metrics = {"macro_F1": lambda o, t: o.std(), "group_worst": lambda o, t: o.mean()}
    return decentral.Task(
        nn.Linear(4, 3), F.cross_entropy, (x[:150], y[:150]), (x[150:], y[150:]), metrics=metrics
    )


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("runs")
    record = {"evaluate_every": 10, "greater_is_better": {"macro_F1": True, "group_worst": True}}
    config = {"workers": 3, "steps": 30, "task": task, "ema": 0.5, "record": record}
    config |= {"optimizer": {"name": "sgd", "lr": 0.1}, "network": {"compute_ms": 1}}
    for period in 2, 7:
        algorithm = {"name": "local_sgd", "period": period}
        decentral.run(config, algorithm=algorithm, out=folder / f"period-{period}")
    return folder


def test_the_workers_variants_are_folded_away_and_explained_once(folder, tmp_path):
    page = decentral.write_report([folder], out=tmp_path, figures=False).read_text()
    shown, folded = page.split('<details id="workers">')
    titles = re.findall(r"<figcaption><div><h2>(.*?)</h2>", shown)
    metrics = "accuracy", "loss", "group_worst", "macro_F1"
    assert titles[:8] == [f"test {name}{end}" for name in metrics for end in ("", ", EMA")]
    assert not [title for title in titles if "worker" in title and title.startswith("test")]
    assert "<h2>test group_worst, worst worker, before averaging</h2>" in folded
    caption = (tmp_path / "table.md").read_text().splitlines()[0]
    assert caption.count("one step before the latest global average") == 1


@pytest.mark.parametrize(("best_s", "needs_race"), [(4.0, True), (1.2, False), (0.5, False)])
def test_only_the_best_methods_time_calls_for_a_race(best_s, needs_race):
    answer = Answer("", [2, 0, 1], [], {}, ("steps", 10), {2: best_s, 0: 9.0, 1: 1.0})
    assert answer.needs_race == needs_race
    assert not needs_race or answer.best_and_fastest == (2, 1)
