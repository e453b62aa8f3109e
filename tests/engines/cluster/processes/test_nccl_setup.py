"""What a worker's process does before NCCL starts. test_gpu_workers.py runs it on Ray."""

import os
from types import SimpleNamespace

import pytest
import ray

import decentral
from decentral.engines.cluster.processes import nccl_setup
from decentral.errors import UserError


@pytest.mark.parametrize(
    ("at_start", "own", "before", "after"),
    [
        (None, [2], "2", "2,0,1"),
        (None, [1, 2], "2,1", "2,1,0"),
        (["7", "4", "5", "6"], ["4"], "4", "4,7,5"),  # Ray was told to use only three
        (["GPU-a", "GPU-b", "GPU-c"], ["GPU-c"], "GPU-c", "GPU-c,GPU-a,GPU-b"),
        (None, [2], "", ""),  # Ray uses another variable for GPUs of other makers
    ],
)
def test_a_process_sees_its_own_gpus_and_then_those_of_ray(
    at_start, own, before, after, monkeypatch
):
    nodes = [{"NodeID": "other", "Resources": {}}, {"NodeID": "here", "Resources": {"GPU": 3.0}}]
    monkeypatch.setattr(ray, "nodes", lambda: nodes)
    monkeypatch.setattr(ray, "get_gpu_ids", lambda: own)
    context = SimpleNamespace(get_node_id=lambda: "here")
    monkeypatch.setattr(ray, "get_runtime_context", lambda: context)
    monkeypatch.setitem(nccl_setup.global_worker.original_visible_accelerator_ids, "GPU", at_start)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", before)
    nccl_setup.show_gpus_of_node()
    assert os.environ["CUDA_VISIBLE_DEVICES"] == after


@pytest.mark.parametrize(
    "gpus", [{}, {"gpus_per_worker": 0.5}, {"gpus_per_worker": 1, "cpu_workers": 1}]
)
def test_nccl_is_refused_unless_each_process_has_its_own_gpu(quick, gpus):
    with pytest.raises(UserError, match="nccl requires a whole GPU for each process"):
        decentral.run(quick | {"engine": "ray", "ray": {"backend": "nccl", **gpus}})
