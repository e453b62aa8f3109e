"""An error in the first batch describes the form of the samples."""

from typing import Any

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import decentral

pytestmark = pytest.mark.slow

ROW = torch.ones(4)


class Graph:
    nodes, label = ROW, 1


def of_graphs(model, batch):
    return cross_entropy(model(batch.nodes), batch.label)


def with_typo(model, batch):
    return model.wieght


def with_wrong_call(output, target):
    return cross_entropy(output, target, smoothing=0.1)  # pyright: ignore[reportCallIssue]


@pytest.mark.parametrize(
    ("sample", "loss", "hint"),
    [
        ((ROW, 1, "a.png"), cross_entropy, "(a tensor [3, 4], a tensor [3], a list of 3 str"),
        ((ROW, 1, 7), cross_entropy, "Its last element is the target"),
        ((ROW, "cat"), cross_entropy, "(a tensor [3, 4], a list of 3 str objects)"),
        (Graph(), of_graphs, "3 Graph objects"),
        (Graph(), cross_entropy, "got a Graph"),
        ((Graph(), 1), cross_entropy, "a list of 3 Graph objects"),
        ({"x": ROW, "y": 1}, with_typo, "{x: a tensor [3, 4], y: a tensor [3]}"),
        ({"input": ROW, "index": 7, "y": 1}, cross_entropy, "Remove the entry that forward"),
        ((ROW, 1), with_typo, None),
        ((ROW, 1), with_wrong_call, None),
        ((torch.ones(5), 1), cross_entropy, None),
    ],
)
def test_an_error_of_types_describes_a_batch_that_is_no_pair_of_tensors(sample, loss, hint):
    config = {
        "workers": 2,
        "steps": 1,
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "local_sgd", "period": 1},
    }
    model = nn.Linear(4, 4)
    samples: Any = [sample] * 12
    with pytest.raises(decentral.UserError) as error:
        decentral.run(config, task={"name": decentral.Task(model, loss, samples), "batch_size": 3})
    assert ("`collate`" in str(error.value)) == (hint is not None and "Remove" not in hint)
    assert hint is None or hint in str(error.value)
