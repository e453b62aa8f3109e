"""A worker's device holds the weights, the gradient and AdamW's two moments, and little else."""

import gc

import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.core import measurements
from decentral.core.comm import Averaging
from decentral.core.segment import Segment
from decentral.engines.cluster.calls import training
from decentral.network import gossip
from decentral.network.codecs import chunks
from decentral.training import ema
from tests.helpers import pretended_gpu
from tests.helpers.rendezvous import OneProcess, hosting, joined_worker

# In this group, the tests share their processes with the other tests on a pretended GPU.
pytestmark = [pytest.mark.slow, pretended_gpu.needs_compiler, pytest.mark.xdist_group("ranks")]

WIDTH, LAYERS, WORKERS = 384, 24, 4
MODEL_BYTES = 4 * LAYERS * WIDTH * (WIDTH + 1)
CONFIG = {
    "engine": "ray",
    "workers": WORKERS,
    "steps": 3,
    "task": {"name": f"{__name__}:task", "batch_size": 2},
    "optimizer": {"name": "adamw", "lr": 1e-4, "weight_decay": 0.1},
    "algorithm": {"name": "gossip_pga", "period": 3},
    "topology": "complete",
    "ray": {"gpus_per_worker": 1},
}
RECIPE = {"algorithm.ddp_recipe": True, "gradient.clip_norm": 1.0}


def squared_error(output, target):
    return (output - target).square().mean()


def task(workers, seed):
    x = torch.randn(2 * workers, WIDTH)
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(LAYERS)))
    return decentral.Task(model, squared_error, (x, x), (x, x))


def peaks_by_phase(rank, config, port):
    """Return the peak of the tensors on the device in each phase, in models."""
    peaks = {}

    def note(phase):
        peaks[phase] = (pretended_gpu.peak_bytes() - before) / MODEL_BYTES

    with pytest.MonkeyPatch.context() as patch:
        # Temporary tensors of a fixed size are as small beside this model as beside a real one.
        for module, name in [
            (chunks, "MODEL_CHUNK_SIZE"),
            (chunks, "GPU_CHUNK_SIZE"),
            (gossip, "MIN_BLOCK_BYTES"),
            (gossip, "MIN_SMALL_PIECE_BYTES"),
            (measurements, "MAX_TEMPORARY_SIZE"),
        ]:
            patch.setattr(module, name, 2**15)
        patch.setattr(ema, "BLOCK_BYTES", {"cuda": 2**17})
        gc.collect()
        before = pretended_gpu.held_bytes()
        pretended_gpu.peak_bytes()
        worker = joined_worker(config, port, rank, "cuda")
        note("start")
        worker.step_seconds()
        note("timing")
        training.run_segments(worker, [Segment(0, 2, Averaging.NEIGHBOURS, False, record=True)])
        note("gossip")
        OneProcess(worker, WORKERS).evaluate()
        note("evaluation")
        training.run_segments(worker, [Segment(2, 3, Averaging.NEIGHBOURS, True, record=True)])
        note("global average")
        worker.close()
    return peaks


# Besides these copies, there are a layer's gradient and the buffers of a few pieces.
@pytest.mark.parametrize(
    ("changes", "limit"),
    [
        ({"ray.send_early": False}, 4.4),
        ({}, 4.4),
        ({"ray.backend": "gloo"}, 4.2),
        ({"algorithm.bits": 4, "ray.send_early": False}, 5.3),
        ({"algorithm.bits": 4}, 5.3),
        (RECIPE | {"algorithm.ddp_warmup": 1}, 4.4),
        (RECIPE | {"algorithm.ddp_warmup": 2, "algorithm.bits": 4}, 5.5),  # with the anchor
        ({"ema": 0.9}, 5.4),
    ],
    ids=["whole", "in parts", "gloo", "bits", "bits in parts", "recipe", "warm-up, bits", "ema"],
)
@pytest.mark.nightly_except("in parts")
def test_no_phase_needs_another_copy_of_the_model(changes, limit):
    with hosting(WORKERS) as (port,):
        config = load(CONFIG, changes)
        seen = pretended_gpu.run_on_gpus(WORKERS, peaks_by_phase, config, port, backend="gloo")
    for peaks in seen:
        print(peaks)
        assert peaks["gossip"] >= 4
        assert max(peaks.values()) < limit, peaks


# The model that is in flight needs one more copy, and so does the message of each neighbour.
@pytest.mark.parametrize(("topology", "limit"), [("one_peer_exponential", 6.3), ("ring", 7.3)])
@pytest.mark.nightly_except("one_peer_exponential-6.3")
def test_overlap_needs_no_copy_of_the_model_besides_the_messages(topology, limit):
    with hosting(WORKERS) as (port,):
        config = load(CONFIG, {"algorithm.overlap": True, "topology": topology})
        seen = pretended_gpu.run_on_gpus(WORKERS, peaks_by_phase, config, port, backend="gloo")
    for peaks in seen:
        assert peaks["gossip"] >= 6
        assert max(peaks.values()) < limit, peaks
