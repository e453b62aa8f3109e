"""Records have the gradient's norm and the throughput, which a report charts but does not rank."""

import math

import pytest
import torch

import decentral
from decentral.analysis.results import curves
from decentral.analysis.results.final_results import final_results
from decentral.analysis.results.groups import group
from decentral.analysis.results.runs import read_all
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.model.module_gradient import ModuleGradient

pytestmark = pytest.mark.slow

PLAIN = {"checkpoint": None, "record": {"every": 4}}
LOCAL = {"algorithm": {"name": "local_sgd", "period": 4}, "topology": None}
PARALLEL = {"algorithm": {"name": "parallel_sgd"}, "topology": None}


@pytest.mark.parametrize("clip_norm", [None, 0.01])
@pytest.mark.parametrize("method", [LOCAL, PARALLEL], ids=["own", "mean"])
def test_the_norm_is_that_of_the_gradient_before_clipping(small, method, clip_norm):
    config = load(small, PLAIN | method | {"steps": 1, "gradient.clip_norm": clip_norm})
    experiment, gradients = build(config), []
    for worker in range(config.workers):
        parts = experiment.flat_model(), experiment.task, experiment.data.sampler([worker])
        (gradient := ModuleGradient(*parts))(0)
        gradients.append(gradient.value)
    stacked = torch.stack(gradients)
    expected = stacked.mean(0).norm() if method is PARALLEL else stacked.norm(dim=1).mean()
    found = decentral.run(config).summary["final"]["gradient_norm"]
    assert found == pytest.approx(expected.item(), rel=1e-12)


@pytest.mark.parametrize(
    ("changes", "per_step"),
    [
        ({}, 4 * 4),
        ({"gradient.accumulate": 3}, 4 * 4 * 3),
        (LOCAL | {"participation": 0.5}, 2 * 4),
        ({"task.sampling": "full", "task.batch_size": None}, 4 * 10),
    ],
)
def test_a_simulated_run_divides_its_samples_by_simulated_time(small, changes, per_step):
    metrics = decentral.run(small, **PLAIN | changes).metrics
    seconds = metrics.sim_time_s.diff().fillna(metrics.sim_time_s[0])
    assert (metrics.sim_samples_per_s * seconds).tolist() == pytest.approx([4 * per_step] * 5)
    assert "samples_per_s" not in metrics


def test_a_report_has_their_charts_but_no_results_of_them(small, tmp_path):
    decentral.run(small, out=tmp_path / "a")
    decentral.run(small, out=tmp_path / "b", algorithm={"name": "zo_sgd"}, topology=None)
    groups = group(read_all([tmp_path]))
    charts = {chart.column: chart for chart in curves.charts(groups)}
    assert [curve.group for curve in charts["gradient_norm"].curves] == [0]
    assert all(map(math.isfinite, charts["sim_samples_per_s"].curves[1].mean))
    results = {column.name for column in final_results(groups, groups[0], ()).columns}
    assert not results & {"gradient_norm", "sim_samples_per_s"}
