"""How many workers one pass of the simulator computes, for stacked_gradient.py."""

import math

from torch import nn

from decentral.training.flat_model import FlatModel

# How many workers one pass takes is limited by the bytes that autograd keeps for all of them, and
# by the largest tensor among these. With more workers a pass would hardly get cheaper per worker,
# and would no longer fit the processor's caches. The limits are constants, not timed at the start
# of a run: who shares a pass changes dropout and rounding, so two runs with one seed would differ.
# benchmarks/simulator/simulator_rate.py compares with half and twice as many workers.
PASS_BYTES = {"cpu": 2**27, "cuda": 2**33}
TENSOR_BYTES = {"cpu": 5 * 2**22, "cuda": 2**33}
# A recorded pass starts fast, so there may be more of them: each takes as many workers as fit into
# the processor's caches, but at least MIN_RECORDED.
RECORDED_BYTES, MIN_RECORDED = 2**23, 16
# Memory that a pass needs for each thread. With less work, threads mostly wait for each other. If
# another program needs a core, the run then takes three times as long.
THREAD_BYTES = 2**22
# Stacked convolutions become one grouped convolution, which is slow with many groups: on an H200,
# 64 at once take a third of the time of four times 16 (benchmarks/simulator/gpu_rate.py). On a CPU,
# smaller passes run side by side: threads share them evenly, also if another program needs a core.
CHUNK_WORKERS_WITH_CONVOLUTIONS = {"cpu": 16, "cuda": 64}


def workers_at_once(model: FlatModel, n: int, records: bool = False) -> int:
    """How many of n workers one pass computes; it depends on the task and the batch size only.

    As many as fit into PASS_BYTES and TENSOR_BYTES, but at most CHUNK_WORKERS_WITH_CONVOLUTIONS
    for a model with convolutions, and at least one. The n workers are divided evenly.

    records: whether passes are recorded.
    """
    device = model.device
    most = min(
        PASS_BYTES[device] // max(1, model.pass_bytes),
        TENSOR_BYTES[device] // max(1, model.tensor_bytes),
    )
    if has_convolutions(model):
        most = min(most, CHUNK_WORKERS_WITH_CONVOLUTIONS[device])
    if records:
        most = min(most, max(MIN_RECORDED, RECORDED_BYTES // max(1, model.pass_bytes)))
    return math.ceil(n / math.ceil(n / max(1, most)))


def has_convolutions(model: FlatModel) -> bool:
    return any(isinstance(m, nn.modules.conv._ConvNd) for m in model.module.modules())
