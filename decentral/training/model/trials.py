"""Runs the trials of a task before its training, so that they never harm a correct program.

Every trial runs `isolated`. A run is refused only if an ordinary forward and backward pass fails,
or if its result is shown to be wrong. Other trials use `optional`, which ignores their errors.
"""

import math
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.modules.module import register_module_forward_hook

from decentral.config.schema import Config
from decentral.errors import is_device_fault
from decentral.inspection.snapshot import DataSnapshot, restoring
from decentral.tasks import Task, fetch
from decentral.tasks.batches.nests import tensors_in
from decentral.training.model.changed_tensors import untrained_tensors, without_large_base
from decentral.training.model.flat_model import FlatModel, copy_tensors, local
from decentral.training.model.gradients import autograd_nodes, parameters_of
from decentral.training.model.module_copies import copy_module
from decentral.utils.generators import forked_generators, seed_generators
from decentral.utils.messages import muted

MIN_SAMPLES = 2  # BatchNorm needs two
STEP = 0.01  # added to the trained parameters, in place of a step of the optimizer
MAX_PART_BYTES = 2**30  # of the activations of `first_losses` on the host of a GPU


class Pass(NamedTuple):
    """The `loss`, the gradient `norms` by parameter, and the parameters `outside` of the model."""

    loss: Tensor
    norms: dict[Tensor, Tensor]
    outside: set[Tensor]


@contextmanager
def isolated(task: Task, data: DataSnapshot | None = None) -> Iterator[None]:
    """On exit, restore the generators, the task's model and loss, and the state `data` of its data.

    Trials use a copy of the model, but a loss may refer to the original.
    """
    data = data or task.data_snapshot()
    parameters = [*task.model.parameters()]
    untrained = untrained_tensors(task.model, task.loss)
    of_loss = {name: tensor for name, tensor in untrained.items() if name.startswith("loss.")}
    with (
        forked_generators(),
        restoring(copied=without_large_base(of_loss, task.model).values(), loss=task.loss),
        restoring(parameters, model=task.model),
        _without_gradients(parameters),
    ):
        try:
            yield
        finally:
            data.restore()


@contextmanager
def optional(task: Task, data: DataSnapshot | None = None) -> Iterator[None]:
    """Run the context `isolated`, and discard its messages and errors, except for a GPU's fault."""
    try:
        with isolated(task, data), muted():
            yield
    except Exception as error:
        if is_device_fault(error):
            raise


@contextmanager
def restoring_module(model: FlatModel, task: Task) -> Iterator[None]:
    """On exit, restore the state of the module, and of the loss that `task` calls with it.

    Trained parameters are not restored, because each pass gets their values from a flat vector.
    Nor is a large frozen base.
    """
    loss = task.loss_for(model.module)
    small = without_large_base(untrained_tensors(model.module, loss), model.module).values()
    # `restoring` skips integer buffers on a GPU, and the shards of FSDP.
    shards = [local(t) for t in small if type(t) not in (Tensor, nn.Parameter)]
    others = [*model.counters().values(), *shards]
    before = [tensor.clone() for tensor in others]
    trained = [p for p in model.module.parameters() if p.requires_grad]
    try:
        with restoring(trained, small, model=model.module, loss=loss, caches=model.caches):
            yield
    finally:
        copy_tensors(before, others)


@contextmanager
def as_if_trained(module: nn.Module) -> Iterator[None]:
    """Add STEP to the trained parameters of `module` within the context."""
    initial = {p: p.data for p in module.parameters() if p.requires_grad}
    for parameter, values in initial.items():
        parameter.data = values + STEP
    try:
        yield
    finally:
        for parameter, values in initial.items():
            parameter.data = values


@contextmanager
def _bounded(max_bytes: float) -> Iterator[None]:
    """Abort an optional pass once layers have returned `max_bytes`."""
    thread = threading.get_ident()
    total = 0

    def check(module: nn.Module, inputs: object, output: object) -> None:
        nonlocal total
        if threading.get_ident() == thread:  # the hook applies to all modules of the process
            total += sum(tensor.numel() * tensor.element_size() for tensor in tensors_in(output))
            if total > max_bytes:
                raise RuntimeError("the trial needs too much memory")

    with register_module_forward_hook(check):
        yield


def cpu_copy(module: nn.Module, autocast: str | None = None) -> FlatModel:
    """Return a float32 copy of `module` for `first_losses`."""
    return FlatModel(copy_module(module), torch.float32, autocast=autocast, with_x=False)


def first_losses(
    task: Task, model: FlatModel, shard: Tensor, count: int, config: Config
) -> list[Callable[[], Tensor]]:
    """Return forward passes that cover the first `count` samples of `shard`, or of a stream.

    A GPU's batch may not fit into its host, so it is split into parts with bounded memory.
    """
    indices = torch.arange(count)
    if len(shard):
        indices = shard[indices % len(shard)]

    def forward(part: Tensor) -> Tensor:
        seed_generators(0)
        with _bounded(MAX_PART_BYTES if config.has_gpu_actors else math.inf):
            batch = model.cast(fetch(task.train, part))
            with torch.enable_grad(), model.precision():
                return task.compute(model.module, batch)[0]

    parts = max(1, count // MIN_SAMPLES) if config.has_gpu_actors else 1
    return [partial(forward, part) for part in indices.tensor_split(parts)]


@torch.enable_grad()
def run_pass(model: FlatModel, forward: Callable[[], Tensor], is_plain: bool = False) -> Pass:
    """Differentiate the loss `forward()` of `model`, and leave no gradient behind.

    Unless the pass `is_plain`, each gradient is freed at once, to save memory. If that fails, as
    when a hook reads a gradient, the pass is repeated as a plain one.
    """
    loss = forward()
    if model.has_collective_passes:  # FSDP computes with temporary parameters, which it frees
        loss.backward()
        of_shards: dict[Tensor, Tensor] = {
            p: local(p.grad).norm() for p in model.module.parameters() if p.grad is not None
        }
        model.module.zero_grad()
        return Pass(loss, of_shards, set())
    trained = [parameter for parameter in model.module.parameters() if parameter.requires_grad]
    outside = parameters_of(autograd_nodes(loss)) - {*trained}
    norms: dict[Tensor, Tensor] = {}

    def free(parameter: Tensor) -> None:
        if parameter.grad is not None:
            norms[parameter] = parameter.grad.detach().to_dense().norm()
        parameter.grad = None

    try:
        with _without_gradients(outside), ExitStack() as stack:
            for parameter in trained:
                stack.callback(free, parameter)
                if not is_plain:
                    stack.enter_context(parameter.register_post_accumulate_grad_hook(free))
            loss.backward()
        return Pass(loss, norms, outside)
    except Exception as error:
        if is_plain or is_device_fault(error):
            raise
    del loss  # its graph holds activations
    return run_pass(model, forward, is_plain=True)


@contextmanager
def _without_gradients(parameters: Iterable[Tensor]) -> Iterator[None]:
    """Remove the gradients of `parameters`, and put them back on exit."""
    before = {parameter: parameter.grad for parameter in parameters}
    for parameter in before:
        parameter.grad = None
    try:
        yield
    finally:
        for parameter, gradient in before.items():
            parameter.grad = gradient
