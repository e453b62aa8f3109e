"""Refuses distinct parameters that share memory, because the copies of a model would untie them."""

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor, nn

from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.tasks.task import Task, WithLoss
from decentral.training.model import trials


def check_shared_memory(task: Task, shard: Tensor, config: Config) -> None:
    """Raise UserError if a trainable parameter of the model overlaps with another parameter.

    A frozen parameter may overlap if the first pass, on samples of `shard`, gives it new memory.
    """
    both = WithLoss(task.model, task.loss) if isinstance(task.loss, nn.Module) else task.model
    parameters = dict(both.named_parameters())
    trained = {id(p) for p in task.model.parameters() if p.requires_grad}
    moved = None
    for pair in _overlapping(parameters):
        if not any(id(parameters[name]) in trained for name in pair):
            continue
        if frozen := [name for name in pair if not parameters[name].requires_grad]:
            moved = _moved_by_pass(task, both, shard, config) if moved is None else moved
            if frozen[0] in moved:
                continue
        raise UserError(
            f"distinct parameters must not share memory, but {pair[0]} and {pair[1]} do, and"
            " training would untie them. To tie them, use one Parameter in both places, as in"
            " `head.weight = embedding.weight`, and take views of it in forward. To separate them,"
            " clone one",
            "task.name",
        )


def _moved_by_pass(task: Task, module: nn.Module, shard: Tensor, config: Config) -> set[str]:
    """Return the parameters that a pass assigns, as in `teacher.data = mean`."""
    with trials.optional(task):
        model = trials.cpu_copy(module, config.gradient.autocast)
        before = {name: p.detach() for name, p in model.module.named_parameters()}
        trials.first_losses(task, model, shard, config.task.batch_size, config)[0]()
        return {n for n, p in model.module.named_parameters() if not p.is_set_to(before[n])}
    return set()


def _overlapping(parameters: Mapping[str, Tensor]) -> Iterator[tuple[str, str]]:
    """Yield the pairs of dense parameters of which one begins within the other.

    Only the first byte counts of a parameter that is not contiguous, such as a block of columns.
    """
    spans = sorted(
        (p.data_ptr(), p.data_ptr() + (p.nbytes if p.is_contiguous() else 1), name)
        for name, p in parameters.items()
        if type(p) is nn.Parameter and p.layout is torch.strided and p.numel() and not p.is_meta
    )
    for index, (_, stop, name) in enumerate(spans):
        for start, _, other in spans[index + 1 :]:
            if start >= stop:
                break
            yield name, other
