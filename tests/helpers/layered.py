"""A run whose model is large enough for sketches and for several gradient buckets."""

import json
from itertools import pairwise

import torch
from torch import nn

import decentral
from tests.helpers.runs import sign

WIDTHS = [170, 200, 190, 210]  # in float64, each of the three matrices fills a bucket


def task(workers, seed, widths: list[int] = WIDTHS):
    model = nn.Sequential(*(nn.Linear(a, b, bias=False) for a, b in pairwise(widths)))
    data = torch.randn(31, widths[0]), torch.randn(31, widths[-1])
    return decentral.Task(model, nn.functional.mse_loss, data)


LAYERED = {
    "workers": 3,
    "steps": 6,
    "dtype": "float64",
    "task": {"name": "tests.helpers.layered:task", "batch_size": 2},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 4},
    "network": {"compute_ms": 30},
    "record": {"every": 1},
}


def as_format(run, number):
    """Rewrite the checkpoints of a run in an earlier format, except for their version."""
    for file in run.glob("checkpoints/*/coordinator.json"):
        state = json.loads(file.read_text()) | {"format": number}
        state |= {"serial_exchanges": False, "sends_early": True}
        state["order"]["has_sorted_queue"] = False
        added = {8: "sends_early", 9: "before_average", 10: "order", 11: "progress"}
        for first, key in added.items():
            if number < first:
                del state[key]
        file.write_text(json.dumps(state))
        sign(file.parent)
