"""A plain forward pass of one worker's module, with values that come from flat tensors."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.tasks import Task
from decentral.tasks.generators import seed_generators
from decentral.training.flat_model import FlatModel, Tensors, copy_tensors
from decentral.training.gradients import lower_precision


class ModulePass:
    """Calls a module as a plain training loop does. Workers of a cluster and simulated ones use it.

    The module keeps its own tensors. `load` and `store` take values for them in this order:
    the parameters that train, the float buffers and, optionally, the other buffers.

    forward: what is called in place of the module, such as its compiled form.
    """

    def __init__(
        self,
        model: FlatModel,
        task: Task,
        autocast: str | None = None,
        forward: Callable[..., Any] | None = None,
    ):
        self.model, self._task, self._autocast = model, task, autocast
        self._forward = model.module if forward is None else forward
        self.parameters = [model.module.get_parameter(name) for name in model.parameters.shapes]
        names = *model.buffers.shapes, *model.counters()
        self._buffers = {name: model.module.get_buffer(name) for name in names}
        self._shapes = {name: buffer.shape for name, buffer in self._buffers.items()}
        self.tensors: list[Tensor] = [*self.parameters, *self._buffers.values()]

    def load(self, values: Sequence[Tensor]) -> None:
        """Copy values into the module, and discard its gradients."""
        copy_tensors(values, self.tensors[: len(values)])
        for parameter in self.parameters:
            parameter.grad = None

    def loss(self, batch: Sequence[Tensor], seed: int) -> Tensor:
        """The loss of a batch. All random numbers follow from `seed`."""
        seed_generators(seed, self.model.device)
        with lower_precision(self._autocast, self.model.device):
            return self._task.compute(self._forward, batch)[0]

    def store(self, places: Sequence[Tensor]) -> None:
        """Copy the module's values to `places`. A forward pass may change parameters too.

        Raises UserError if a buffer of the module's state_dict has another shape now.
        """
        model = self.model
        # Copies, because one buffer may have been assigned to another.
        assigned = {
            name: value if value is None else value.detach().clone()
            for name, value in model.assigned_buffers(self._buffers).items()
        }
        for name, own in self._buffers.items():
            value = assigned.get(name, own)
            if value is None or value.shape != self._shapes[name]:
                self._note_reshaped(name, is_assigned=name in assigned)
            elif name in assigned:
                own.detach().copy_(value)
                layer, _, attribute = name.rpartition(".")
                setattr(model.module.get_submodule(layer), attribute, own)
        copy_tensors(self.tensors[: len(places)], places)

    def of_row(self, models: Tensors, batch: Tensors, seed: int, differentiates: bool) -> Tensors:
        """A whole pass with arguments and results like those of `StackedPass`, for one worker.

        It changes `models` in place.
        """
        own = [tensor[0] for tensor in models]
        self.load(own)
        with torch.set_grad_enabled(differentiates):
            loss = self.loss([tensor[0] for tensor in batch], seed)
            if differentiates:
                loss.backward()
        self.store(own)
        gradients = map(_gradient, self.parameters if differentiates else ())
        return loss.detach().unsqueeze(0), *models[len(self.parameters) :], *gradients

    def _note_reshaped(self, name: str, is_assigned: bool) -> None:
        """Leave a cache to the module. Raises UserError for a buffer that must be averaged."""
        if name not in self.model.reshaped:
            if not is_assigned or name in self.model.module.state_dict():
                raise UserError(
                    f"a buffer must keep its shape to be averaged, and a pass changes that of"
                    f" {name}; give it its final shape first, or make it a plain attribute",
                    "task.name",
                )
            self.model.reshaped.add(name)


def _gradient(parameter: Tensor) -> Tensor:
    """The dense gradient with a first axis for one worker; zero if there is none."""
    found = parameter.grad
    return (torch.zeros_like(parameter) if found is None else found.to_dense()).unsqueeze(0)
