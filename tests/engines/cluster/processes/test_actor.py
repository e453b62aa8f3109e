"""The environment of a worker's process."""

import os

import pytest

import decentral


def visible_gpus(worker):
    return os.environ.get("CUDA_VISIBLE_DEVICES")


@pytest.mark.slow
def test_a_worker_without_a_gpu_sees_none(cluster):
    """Otherwise Adam would start CUDA on the node's first GPU, in each worker."""
    assert decentral.launch(visible_gpus, workers=1) == [""]
