"""Holds the tensors of all simulated workers, and stores the results of passes in them."""

import threading
from collections.abc import Callable, Sequence
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from decentral.core.measurements import squared_norm
from decentral.core.reduction import Reduction
from decentral.engines.simulator.stacked_batches import Selection
from decentral.training.model.flat_model import FlatModel, Tensors, copy_tensors
from decentral.training.model.module_pass import PassResults
from decentral.utils.tensors import nonzero

Mode = Literal["set", "add", "none"]  # what to do with the gradient of a micro-batch


class StackedWorkers:
    """The models and gradients of `n` workers, each of which is a row and starts as `model`.

    Attributes:
        parameters: The trained parameters, [n, D].
        value: Their gradients, [n, D].
        buffers: The floating-point buffers, [n, B].
        counters: The other buffers by name, each [n, ...].
        buffers_by_name: Views of both kinds of buffers.
        models: Views of all parameters and buffers, as `StackedPass` takes them.
        gradients: Views of `value`, one for each parameter.
        squared_norms: The squared norms of a step's gradients, summed over micro-batches, [n].
        measures: Whether passes add to `squared_norms`.
    """

    def __init__(
        self,
        model: FlatModel,
        n: int,
        clip_norm: float | None,
        clip_before_average: bool,
        mean_over: str,
    ):
        self.parameters = model.x.repeat(n, 1)
        self.reduction = Reduction(self.parameters, clip_norm, clip_before_average, mean_over)
        self.value = torch.zeros_like(self.parameters)
        self.buffers = model.b.repeat(n, 1)
        self.counters = {
            name: counter.expand(n, *counter.shape).clone()
            for name, counter in model.counters().items()
        }
        self.buffers_by_name = model.buffers.views(self.buffers) | self.counters
        parameters = model.parameters.views(self.parameters)
        self.models = *parameters.values(), *self.buffers_by_name.values()
        self.gradients = tuple(model.parameters.views(self.value).values())
        self.squared_norms = torch.zeros(n, dtype=torch.float64, device=model.device)
        self.measures = False
        self._lock = threading.Lock()  # of `reduction`, for parallel passes

    def store(
        self,
        results: PassResults,
        where: slice | Sequence[int],
        mode: Mode,
        has_gradients: bool = False,
    ) -> Tensor:
        """Store a pass's buffers and gradients for the workers in `where`; return the losses.

        `has_gradients` means that the pass has already set the gradients.
        """
        loss, first = results.tensors[0], 1 + len(self.buffers_by_name)
        after, parts = results.tensors[1:first], results.tensors[first:]
        if results.loss_parts:
            self.reduction.add_loss_parts(results.loss_parts, loss, where)
        if mode != "none" and (results.unused or self.reduction.unused is not None):
            self._store_unused(results.unused, where, mode)
        targets = self.reduction.targets
        if targets is not None and mode != "none":
            targets[where] = loss[:, 1] if mode == "set" else targets[where] + loss[:, 1]
        if targets is not None and mode == "add":
            share = (loss[:, 1] / nonzero(targets[where])).to(self.value.dtype)
            for view, part in zip(self.gradients, parts, strict=True):
                view[where] = view[where].lerp(part, share.view(-1, *[1] * (part.dim() - 1)))
        elif mode != "none" and not has_gradients:
            for view, part in zip(self.gradients, parts, strict=True):
                view[where] = part if mode == "set" else view[where] + part
        if self.measures:
            for part in parts:
                self.squared_norms[where] += squared_norm(part.reshape(len(part), -1))
        for view, buffer in zip(self.buffers_by_name.values(), after, strict=True):
            view[where] = buffer
        return loss.clone()

    def _store_unused(
        self, indices: Sequence[int], where: slice | Sequence[int], mode: Mode
    ) -> None:
        """Mark the parameters that no micro-batch has used so far, for the workers in `where`."""
        flags = np.zeros(len(self.gradients), dtype=bool)
        flags[[*indices]] = True
        with self._lock:
            if self.reduction.unused is None:
                self.reduction.unused = np.zeros((len(self.parameters), len(flags)), dtype=bool)
        unused = self.reduction.unused
        unused[where] = flags if mode == "set" else unused[where] & flags

    def save_results(self, selection: Selection, mode: Mode) -> Callable[[], None]:
        """Save the values that a pass of `selection` changes. Return a function to restore them."""
        changing = [self.buffers, self.squared_norms, *self.counters.values()]
        if self.reduction.targets is not None:
            changing.append(self.reduction.targets)
        if mode == "add" and selection.is_everyone:
            changing.append(self.value)
        elif mode == "add":
            changing += [self.value[row] for row in selection.rows]
        before = [tensor.clone() for tensor in changing]
        loss_parts = {name: sums.clone() for name, sums in self.reduction.loss_parts.items()}

        def restore() -> None:
            copy_tensors(before, changing)
            self.reduction.loss_parts = loss_parts

        return restore


def rows_of(tensors: Tensors, where: slice | Sequence[int]) -> Tensors:
    """Return the rows `where` of each tensor."""
    return tuple(tensor[where] for tensor in tensors)
