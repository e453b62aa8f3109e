"""Shards, labels and buffers in their ordinary forms give the results of the plain form."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral
from decentral import Task, UserError
from decentral.config.reading import load
from decentral.engines.experiment import build
from tests.helpers.runs import Diary

X = torch.randn(40, 3, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()
PARTS = [[0, 3, 5], [1, 2, 4]]
CONFIG = {
    "workers": 2,
    "steps": 4,
    "dtype": "float64",
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 2},
    "network": {"compute_ms": 1},
    "record": {"every": 2},
}


def built(labels=Y, shards=None, **options):
    data = X, labels
    task = Task(nn.Linear(3, 2), cross_entropy, data, data, shards=shards, test_shards=shards)
    return build(load(CONFIG | {"task": {"name": task, "batch_size": 2} | options}))


@pytest.mark.parametrize(
    "shards", [PARTS, np.array(PARTS, np.uint8), {1: {*PARTS[1]}, 0: np.array(PARTS[0], float)}]
)
def test_shards_become_tensors(shards):
    experiment = built(shards=shards)
    for found in experiment.data.shards, experiment.evaluation_data.own_test:
        torch.testing.assert_close(found, [*torch.tensor(PARTS)])


@pytest.mark.parametrize("shards", [{1: [0], 2: [1]}, [Y == 0, Y == 1], [[0.5], [1]], [0, 1]])
def test_shards_that_are_no_indices_are_refused(shards):
    with pytest.raises(UserError, match="`shards` must"):
        built(shards=shards)


@pytest.mark.parametrize("labels", [Y.float(), Y[:, None], Y[:, None] * 2.0 - 1, Y.bool()])
def test_the_form_of_labels_does_not_change_a_split_by_class(labels):
    found, right = (built(each, partition={"kind": "dirichlet"}) for each in (labels, Y))
    torch.testing.assert_close(
        [found.data.shards, found.evaluation_data.own_test],
        [right.data.shards, right.evaluation_data.own_test],
    )


@pytest.mark.parametrize("targets", [X[:, 0], (100 * X[:, 0]).round()])
def test_the_targets_of_a_regression_are_no_classes(targets):
    with pytest.raises(UserError, match="by_target for regression"):
        built(targets, partition={"kind": "dirichlet"})


class GraphLayer(nn.Linear):
    def forward(self, x):
        return super().forward((self.links @ x.T).T)


def graph_task(workers, seed, layout: str = "to_sparse"):
    model = GraphLayer(3, 2)
    model.register_buffer("links", getattr(torch.ones(3, 3).tril(), layout)())
    return Task(model, cross_entropy, (X, Y), (X, Y))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Sparse")
@pytest.mark.parametrize("layout", ["to_sparse", "to_sparse_csr"])
@pytest.mark.parametrize("engine", ["sim", pytest.param("ray", marks=pytest.mark.nightly)])
def test_a_sparse_buffer_trains_and_resumes_like_a_dense_one(request, tmp_path, engine, layout):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = CONFIG | {"task": {"name": graph_task, "batch_size": 4, "layout": layout}}
    right = decentral.run(config, **{"task.layout": "to_dense"})
    decentral.run(config, engine=engine, out=tmp_path, watcher=Diary(stop_at=2))
    found = decentral.resume(tmp_path)
    torch.testing.assert_close(found.model(X.double()), right.model(X.double()))
    assert found.summary["final"]["eval_loss"] == pytest.approx(right.summary["final"]["eval_loss"])
