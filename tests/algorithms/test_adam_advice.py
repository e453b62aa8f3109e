"""A run warns if its workers train a large vocabulary locally, with a short second moment."""

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load

pytestmark = pytest.mark.slow


def task(workers, seed, words: int = 4096, is_frozen: bool = False):
    model = nn.Sequential(nn.Embedding(words, 2), nn.Linear(2, 3), nn.Linear(3, 2))
    model[0].requires_grad_(not is_frozen)
    return decentral.Task(model, nn.MSELoss(), (torch.arange(16), torch.ones(16, 2)))


ADAMW = {"name": "adamw", "lr": 0.01, "betas": [0.9, 0.95]}
CONFIG = {
    "workers": 2,
    "steps": 1,
    "task": {"name": task, "batch_size": 2},
    "optimizer": ADAMW,
    "algorithm": {"name": "local_sgd", "period": 2},
    "network": {"compute_ms": 1},
}
SQRT = {"rule": "sqrt", "reference_batch": 1}
MUON = {"name": "muon", "lr": 0.01}
DEFAULT_BETAS = {"optimizer.betas": None}


@pytest.mark.parametrize(
    ("keys", "beta2"),
    [
        ({}, 0.95),
        ({"algorithm": {"name": "gossip_pga", "period": 2}, "topology": "ring"}, 0.95),
        (DEFAULT_BETAS | {"task.batch_size": 8, "scale_lr": SQRT}, 0.984),  # 1 - 16 * 0.001
        ({"optimizer": None, "optimizer.matrices": MUON, "optimizer.others": ADAMW}, 0.95),
        (DEFAULT_BETAS, None),
        ({"optimizer.betas": [0.9, 0.999]}, None),
        ({"algorithm": "parallel_sgd"}, None),
        ({"algorithm": {"name": "diloco", "period": 2}}, None),
        ({"algorithm.ddp_recipe": True}, None),
        ({"workers": 1}, None),
        ({"task.words": 256}, None),
        ({"task.is_frozen": True}, None),
    ],
)
def test_only_the_measured_setting_is_warned_of(keys, beta2):
    warnings = decentral.run(load(CONFIG, keys)).summary.get("warnings", ())
    found = [text.partition(" in Adam")[0] for text in warnings if "rare tokens" in text]
    assert found == ([] if beta2 is None else [f"with beta2={beta2}"])
