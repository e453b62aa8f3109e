"""The memory of a `ShardedModel` on the pretended GPU."""

import pytest
import torch
from torch import nn

from decentral.engines.cluster.sharded_model import ShardedModel
from tests.helpers import pretended_gpu


def peak_in_models(rank):
    module = nn.Sequential(nn.ModuleList(nn.Linear(96, 96) for _ in range(23)), nn.BatchNorm1d(7))
    size = sum(parameter.nbytes for parameter in module.parameters())
    before = pretended_gpu.held_bytes()
    pretended_gpu.peak_bytes()
    ShardedModel(module, torch.float32, "cuda")
    assert all(tensor.is_cuda for tensor in module.state_dict().values())
    return (pretended_gpu.peak_bytes() - before) / size


@pretended_gpu.needs_compiler
@pytest.mark.nightly
def test_the_whole_model_is_never_on_one_gpu():
    try:
        peaks = pretended_gpu.run_on_gpus(3, peak_in_models)
    finally:
        pretended_gpu.end_processes()
    assert max(peaks) < 0.75  # a third each for the shard and for x, and one block
