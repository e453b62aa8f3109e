"""Lets workers be stacked although their model keeps activations in attributes, for its loss.

An *activation* is a tensor with a gradient function. It is no state of a worker if each pass writes
it before reading it. stacking_check.py verifies that: it replaces the activations of one pass with
NaN, which must not reach any result of the next pass.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor

from decentral.inspection.snapshot import Snapshot
from decentral.tasks import Task
from decentral.tasks.batches.nests import is_container, nodes
from decentral.training.model.flat_model import FlatModel

Activations = dict[str, list[Tensor]]  # by the name that a `Snapshot` gives their attribute


def new_activations(snapshot: Snapshot) -> Activations:
    """Return the attributes and lists that have changed, and hold only activations without NaN."""
    found = {}
    for name, value in snapshot.changed_values().items():
        leaves = [node for node in nodes(value) if node is not None and not is_container(node)]
        if leaves and all(map(_is_activation, leaves)):
            found[name] = leaves
    return found


def _is_activation(value: object) -> bool:
    if not isinstance(value, Tensor) or value.layout is not torch.strided:
        return False
    return value.grad_fn is not None and not value.isnan().any()


def replace_with_nan(activations: Activations) -> None:
    """Give each tensor new memory that is filled with NaN. It may be a view of a parameter."""
    for tensors in activations.values():
        for tensor in tensors:
            tensor.data = torch.full_like(tensor, torch.nan)


class KeptActivations:
    """Removes the activations `names` after a stacked pass. They are unusable outside of vmap."""

    def __init__(self, model: FlatModel, task: Task, names: Collection[str]):
        self._names = names
        roots = {"model": model.module, "loss": task.loss_for(model.module)} if names else {}
        self._initial = Snapshot(model.module.parameters(), (), **roots)

    @contextmanager
    def removing(self) -> Iterator[None]:
        """Give the attributes their initial values on exit."""
        try:
            yield
        finally:
            if self._names:
                self._initial.restore(self._names)
