"""A plain forward pass of one worker's module, with values that come from flat tensors."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.tasks.metrics import loss_parts, trained_loss
from decentral.tasks.target_counts import loss_and_count
from decentral.tasks.task import Task, using_variables
from decentral.training.model.buffer_caches import BufferCaches
from decentral.training.model.flat_model import FlatModel, Tensors, copy_tensors
from decentral.training.model.gradients import lower_precision
from decentral.utils.generators import seed_generators


class PassResults(NamedTuple):
    """The results of a pass of some simulated workers.

    Attributes:
        tensors: `(losses, *buffers, *gradients)`, each stacked over the workers.
        unused: The indices of the parameters that got no gradient. `tensors` has zeros for them.
        loss_parts: The other scalars that the loss has returned, by name, float64 [workers].
    """

    tensors: Tensors
    unused: Sequence[int]
    loss_parts: Mapping[str, Tensor]


def loss_and_parts(
    task: Task, module: Callable[..., Any], batch: Sequence[Tensor], counts_targets: bool
) -> tuple[Tensor, dict[str, Tensor]]:
    """Return a training loss and its `loss_parts`. `ModulePass` describes `counts_targets`."""
    result = None

    def compute() -> Tensor:
        nonlocal result
        result = task.call_loss(module, batch)
        return trained_loss(result)

    loss = loss_and_count(compute) if counts_targets else compute()
    return loss, loss_parts(result)


class ModulePass:
    """Calls a module as a plain training loop does, for cluster workers and simulated workers.

    The module keeps separate tensors. `load` and `store` take their values in this order: the
    trainable parameters, the float buffers and, optionally, the other buffers. They skip the
    tensors before the index `first`.

    Args:
        model: The model whose module is called.
        task: The task that computes the loss.
        autocast: The autocast dtype, or None.
        forward: A callable to use instead of the module, such as its compiled form.
        counts_targets: Whether a loss is the pair (loss, number of targets), float64 [2].

    Attributes:
        loss_parts: The other scalars that the latest loss has returned, by name.
    """

    def __init__(
        self,
        model: FlatModel,
        task: Task,
        autocast: str | None = None,
        forward: Callable[..., Any] | None = None,
        counts_targets: bool = False,
    ):
        self.model = model
        self._counts_targets = counts_targets
        self._task = task
        self._autocast = autocast
        self._forward = model.module if forward is None else forward
        self.parameters = [model.module.get_parameter(name) for name in model.parameters.shapes]
        names = *model.buffers.shapes, *model.counters()
        self._buffers = {name: model.module.get_buffer(name) for name in names}
        self._shapes = {name: buffer.shape for name, buffer in self._buffers.items()}
        self.tensors: list[Tensor] = [*self.parameters, *self._buffers.values()]
        self._caches = BufferCaches(model)
        self.loss_parts: dict[str, Tensor] = {}
        self._frozen: set[int] = set()  # the parameters that the model or the loss has frozen

    @property
    def frozen_names(self) -> set[str]:
        """The names of the trained parameters that the model or the loss has frozen."""
        names = list(self.model.parameters.shapes)
        return {names[index] for index in self._frozen}

    @contextmanager
    def freezing(self) -> Iterator[None]:
        """Enclose forward and backward passes, which get the worker's outer variables.

        The paused parameters are frozen in the context, and so are those that earlier passes left
        frozen. Outside of passes, `requires_grad` identifies the trained parameters.
        """
        paused = set()
        if self.model.paused:
            names = enumerate(self.model.parameters.shapes)
            paused = {k for k, name in names if name in self.model.paused} - self._frozen
        for k in paused | self._frozen:
            self.parameters[k].requires_grad_(False)
        try:
            with using_variables(self.model.module):
                yield
        finally:
            frozen = {k for k, each in enumerate(self.parameters) if not each.requires_grad}
            self._frozen = frozen - paused
            for k in frozen:
                self.parameters[k].requires_grad_(True)

    def load(self, values: Sequence[Tensor], first: int = 0) -> None:
        """Copy `values` into the module's parameters and then buffers, and clear its gradients."""
        copy_tensors(values[first:], self.tensors[first : len(values)])
        self._caches.before_passes()
        for parameter in self.parameters:
            parameter.grad = None

    def loss(self, batch: Sequence[Tensor], seed: int) -> Tensor:
        """Return the loss of `batch`, with all random number generators seeded by `seed`."""
        seed_generators(seed, self.model.device)
        with lower_precision(self._autocast, self.model.device):
            loss, self.loss_parts = loss_and_parts(
                self._task, self._forward, batch, self._counts_targets
            )
        self.model.frozen.check_pass(loss)
        if self.model.paused and not loss.requires_grad:  # the backward pass then does nothing
            loss = loss.detach().requires_grad_(torch.is_grad_enabled())
        return loss

    def store(self, places: Sequence[Tensor], first: int = 0) -> None:
        """Copy the module's parameters and then its buffers into the tensors `places`.

        Parameters are included because a forward pass may modify them.

        Raises:
            UserError: If a buffer in the module's state_dict has changed its shape.
        """
        model = self.model
        self._caches.after_passes()
        # Clone, because one buffer may have been assigned to another.
        assigned = {
            name: value if value is None else value.detach().clone()
            for name, value in model.assigned_buffers(self._buffers).items()
            if name not in model.caches
        }
        for name, original in self._buffers.items():
            value = assigned.get(name, original)
            if value is None or value.shape != self._shapes[name]:
                self._note_reshaped(name, is_assigned=name in assigned)
            elif name in assigned:
                original.detach().copy_(value)
                setattr(model.layer_of(name), name.rpartition(".")[2], original)
        copy_tensors(self.tensors[first : len(places)], places[first:])

    def start_row(
        self,
        models: Tensors,
        batch: Tensors,
        seed: int,
        differentiates: bool,
        scale: Tensor | None = None,
        backward: Callable[[Tensor], object] = Tensor.backward,
    ) -> Callable[[], PassResults]:
        """Run a forward pass for one simulated worker, and call `backward` if `differentiates`.

        `models` holds the worker's parameters and then its buffers. All input and output tensors
        have a leading axis of size 1. `scale` multiplies the gradients.

        Returns:
            A function to call after the backward pass. It updates `models` and returns the results.
        """
        values = [tensor[0] for tensor in models]
        self.load(values)
        with torch.set_grad_enabled(differentiates), self.freezing():
            loss = self.loss([tensor[0] for tensor in batch], seed)
            if differentiates:
                value = loss[0] if self._counts_targets else loss
                backward(value if scale is None else value * scale)

        def finish() -> PassResults:
            self.store(values)
            parameters = self.parameters if differentiates else ()
            buffers = models[len(self.parameters) :]
            unused = [k for k, parameter in enumerate(parameters) if parameter.grad is None]
            tensors = loss.detach().unsqueeze(0), *buffers, *map(_gradient, parameters)
            parts = {name: part.unsqueeze(0) for name, part in self.loss_parts.items()}
            return PassResults(tensors, unused, parts)

        return finish

    def _note_reshaped(self, name: str, is_assigned: bool) -> None:
        """Mark the buffer `name`, whose shape has changed, as a cache that is no longer tracked.

        `is_assigned` says whether the module has replaced the tensor, rather than resized it.

        Raises:
            UserError: If the buffer was resized in place, or is part of the state_dict.
        """
        if name not in self.model.caches:
            if not is_assigned or name in self.model.module.state_dict():
                raise UserError(
                    f"a buffer must keep its shape to be averaged, and a pass changes that of"
                    f" {name}; give it its final shape first, or make it a plain attribute",
                    "task.name",
                )
            self.model.caches.add(name)


def _gradient(parameter: Tensor) -> Tensor:
    """Return the dense gradient, or zeros if there is none, with a leading axis of size 1."""
    grad = parameter.grad
    return (torch.zeros_like(parameter) if grad is None else grad.to_dense()).unsqueeze(0)
