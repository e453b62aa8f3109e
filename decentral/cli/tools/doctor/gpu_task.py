"""The code that `decentral doctor --gpus` runs on the workers."""

import os
import signal
import time
from itertools import count

import torch
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook
from torch.nn.functional import cross_entropy
from torch.nn.parallel import DistributedDataParallel

from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.tasks import Task
from decentral.utils.messages import warn

INPUTS, SAMPLES = 32, 64  # features, and samples per worker
MARK = 3.0  # the first feature of the samples of worker 1
WARM_UP_STEPS, TIMED_STEPS = 8, 32
COMPILE_DISABLED = "a worker has TORCH_COMPILE_DISABLE=1"


def mlp(width: int) -> nn.Sequential:
    """Return a model that has several gradient buckets."""
    hidden = [layer for _ in range(4) for layer in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(nn.Linear(INPUTS, width), *hidden, nn.Linear(width, 4))


def task(workers: int, seed: int, width: int = 192, kill_at: int = 0) -> Task:
    """Return a classification task. Worker 1 dies in its backward pass number `kill_at`."""
    is_worker = torch.distributed.is_initialized()  # its environment may differ from the driver's
    if is_worker and os.environ.get("TORCH_COMPILE_DISABLE") == "1":
        warn(COMPILE_DISABLED)
    torch.manual_seed(seed)
    model, x, passes = mlp(width), torch.randn(workers * SAMPLES, INPUTS), count(1)
    x[SAMPLES : 2 * SAMPLES, 0] = MARK

    def die(gradient: Tensor) -> None:
        time.sleep(1)  # the peers receive the first buckets, and wait for the last
        os.kill(os.getpid(), signal.SIGKILL)

    def count_pass(layer: nn.Module, inputs: tuple[Tensor], output: Tensor) -> None:
        if output.requires_grad and inputs[0][0, 0] == MARK and next(passes) == kill_at:
            output.register_hook(die)

    if kill_at:
        model[0].register_forward_hook(count_pass)
    data = x, x[:, 1:5].argmax(1)
    return Task(model, cross_entropy, data, data, shards=[*torch.arange(len(x)).split(SAMPLES)])


def ddp_step_seconds(process: ProcessActor, width: int, batch_size: int, fp16: bool) -> float:
    """Train the model with DDP on all processes of a worker, and return the seconds of a step.

    With `fp16`, torch's hook sends the gradients in half precision.
    """
    process.connect()
    model = DistributedDataParallel(mlp(width).to(process.device))
    if fp16:
        model.register_comm_hook(None, fp16_compress_hook)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    x = torch.randn(batch_size, INPUTS, device=process.device)
    ends = []
    for steps in WARM_UP_STEPS, TIMED_STEPS:
        for _ in range(steps):
            optimizer.zero_grad()
            cross_entropy(model(x), x[:, 1:5].argmax(1)).backward()
            optimizer.step()
        if x.is_cuda:
            torch.cuda.synchronize()
        ends.append(time.perf_counter())
    return (ends[1] - ends[0]) / TIMED_STEPS
