"""Chooses the number of workers in one forward and backward pass, for choice_of_path.py."""

import math
import sys
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from decentral.training.model.flat_model import FlatModel

# The number of workers per pass is limited by the total bytes that autograd saves for them, and by
# the size of the largest saved tensor. A larger pass would hardly be cheaper per worker, and would
# no longer fit the processor's caches. The limits are constants instead of being measured at the
# start of a run, because the grouping of workers affects dropout and rounding: two runs with the
# same seed would differ.
PASS_BYTES = {"cpu": 2**27, "cuda": 2**33}
# A GPU's limit is lower if it has little free memory. The peak of a pass may be 2.7 times the saved
# bytes, and the optimizer's state is allocated later.
FREE_MEMORY_FACTOR = 4
TENSOR_BYTES = {"cpu": 5 * 2**22, "cuda": 2**33}
# A recorded pass has little overhead, so it can be smaller: it takes as many workers as fit into
# RECORDED_BYTES (the processor's caches), but at least MIN_RECORDED.
RECORDED_BYTES = 2**23
MIN_RECORDED = 16
MAX_REPLAYED_BYTES = 2**25  # of a pass of a user's model; a larger one gains nothing from a replay
# Bytes of a pass that justify one thread. With less work, threads mostly wait for each other, and
# the run takes three times as long if another program needs a core.
THREAD_BYTES = 2**22
# Stacked convolutions become one grouped convolution, which is slow with many groups. On an H200,
# one pass of 64 workers takes a third of the time of four passes of 16
# (benchmarks/simulator/gpu_rate.py). On a CPU, smaller passes run in parallel, which balances the
# threads even if a core is busy.
CHUNK_WORKERS_WITH_CONVOLUTIONS = {"cpu": 8, "cuda": 64}
# If fewer workers with convolutions fit into a pass on a CPU, the grouped convolution costs more
# than stacking saves: ResNet-20 with batches of 16 is a quarter faster one worker at a time.
MIN_STACKED_WITH_CONVOLUTIONS = 4


def workers_at_once(model: FlatModel, n: int, records: bool = False) -> int:
    """Return how many workers to compute together in one vmapped forward and backward pass.

    The maximum is the number of workers whose saved tensors fit into PASS_BYTES and TENSOR_BYTES,
    and at least 1. It is lower for convolutions and for recorded passes. The workers are then
    divided evenly among the passes.

    `model` holds the measured memory of one worker's pass, and `n` is the total number of workers.
    """
    device = model.device
    limit = min(
        min(PASS_BYTES[device], model.free_bytes // FREE_MEMORY_FACTOR) // max(1, model.pass_bytes),
        TENSOR_BYTES[device] // max(1, model.tensor_bytes),
    )
    if has_convolutions(model):
        if device == "cpu" and limit < MIN_STACKED_WITH_CONVOLUTIONS:
            return 1
        limit = min(limit, CHUNK_WORKERS_WITH_CONVOLUTIONS[device])
    if records:
        limit = min(limit, max(MIN_RECORDED, RECORDED_BYTES // max(1, model.pass_bytes)))
    return math.ceil(n / math.ceil(n / max(1, limit)))


def free_bytes(device: str) -> int:
    """Return the free memory of a GPU, including torch's cache, rounded down to a power of two.

    The rounding gives most runs on one GPU the same passes, and so the same results.
    """
    if device == "cpu":
        return sys.maxsize
    free = (
        torch.cuda.mem_get_info()[0] + torch.cuda.memory_reserved() - torch.cuda.memory_allocated()
    )
    return 2 ** (max(1, free).bit_length() - 1)


def storage_bytes(tensors: Iterable[Tensor | None]) -> list[int]:
    """Return the size of each distinct storage of the dense `tensors`."""
    blocks = [t.untyped_storage() for t in tensors if t is not None and t.layout is torch.strided]
    return [*{block.data_ptr(): block.nbytes() for block in blocks}.values()]


def has_convolutions(model: FlatModel) -> bool:
    return any(isinstance(m, nn.modules.conv._ConvNd) for m in model.module.modules())
