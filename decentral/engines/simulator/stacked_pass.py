"""A forward and backward pass of several workers at once, through one module."""

import math
import warnings
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks
from torch.func import vmap
from torch.nn.attention import SDPBackend, sdpa_kernel

from decentral.engines.simulator.collated_batches import stacked_tensors, with_tensors
from decentral.engines.simulator.fast.own_draws import OwnDraws
from decentral.engines.simulator.fast.stacked_layers import StackedLayers
from decentral.engines.simulator.pass_sizes import storage_bytes
from decentral.tasks.batches.collation import Batch
from decentral.tasks.task import Task, using_variables
from decentral.training.model.flat_model import FlatModel, Tensors
from decentral.training.model.gradients import lower_precision
from decentral.training.model.module_pass import PassResults, loss_and_parts

Named = dict[str, Tensor]
Forward = tuple[Tensor, Named, Named]  # the loss, its parts, and the buffers that were reassigned


@contextmanager
def quiet_fallbacks() -> Iterator[None]:
    """Hide torch's warning that vmap loops over an operation, which a user cannot act on.

    Unlike `warnings.catch_warnings`, this keeps the filters that other code adds meanwhile.
    """
    warnings.filterwarnings("ignore", "There is a performance drop .* batching rule")
    added = warnings.filters[0]
    try:
        yield
    finally:
        with suppress(ValueError):  # the user has reset the filters
            warnings.filters.remove(added)  # pyright: ignore


@dataclass
class StackedPass:
    """A pass over several workers with `torch.func.vmap`, or over a single worker without vmap.

    The first axis of every tensor indexes the workers. The argument `models` of the methods holds
    the trainable parameters, the floating-point buffers and the other buffers, in this order.

    Attributes:
        task: The task that computes the loss.
        buffers: The names of both kinds of buffers.
        autocast: The autocast dtype for passes without vmap, or None.
        least_target: A lower bound of the targets; see `StackedLayers`.
        randomness: Whether vmap draws "different" or the "same" random numbers for the workers.
        counts_targets: Whether a loss is the pair (loss, number of targets), float64 [2].
    """

    task: Task
    buffers: tuple[str, ...]
    autocast: str | None = None
    least_target: float = -math.inf
    randomness: Literal["different", "same", "error"] = "different"
    counts_targets: bool = False

    def __call__(
        self,
        model: FlatModel,
        models: Tensors,
        batch: Tensors,
        vmaps: bool,
        differentiates: bool,
        seeds: Sequence[int] = (),
    ) -> PassResults:
        """Run a forward pass, and optionally a backward pass, for several workers at once.

        `models` is `(*parameters, *buffers)`. All tensors are stacked over the workers. Without
        `vmaps`, there must be a single worker. With their `seeds`, the workers have `OwnDraws`.
        """
        parameters, buffers = self._split_by_name(model, models, differentiates)
        draws = OwnDraws(seeds, vmaps) if seeds else nullcontext()
        with torch.set_grad_enabled(differentiates), draws:
            losses = self.vmapped if vmaps else self._single
            loss, parts, assigned = losses(model, parameters, buffers, batch)
            total = (loss[:, 0] if self.counts_targets else loss).sum()
        model.frozen.check_pass(total)
        found: Mapping[str, Tensor | None] = {}
        if differentiates and (total.requires_grad or not model.paused):
            leaves = {name: leaf for name, leaf in parameters.items() if leaf.requires_grad}
            with using_variables(model.module):
                results = torch.autograd.grad(total, [*leaves.values()], allow_unused=True)
            found = dict(zip(leaves, results, strict=True))
        gradients, unused = [], []
        for index, (name, leaf) in enumerate(parameters.items() if differentiates else ()):
            if (gradient := found.get(name)) is None:
                gradient = torch.zeros_like(leaf)
                unused.append(index)
            gradients.append(gradient)
        after = map(Tensor.detach, (buffers | assigned).values())
        return PassResults((loss.detach(), *after, *gradients), unused, parts)

    def kept_bytes(self, model: FlatModel, models: Tensors, batch: Tensors) -> list[int]:
        """Run a vmapped forward pass, and return the bytes of each storage that autograd saves.

        `models` holds the parameters followed by the buffers, each stacked over the workers.
        """
        saved: list[weakref.ref[Tensor]] = []  # weak, because autograd frees some of them early

        def save(tensor: Tensor) -> Tensor:
            tensor = tensor.detach()  # an operation that saves its output would keep itself alive
            saved.append(weakref.ref(tensor))
            return tensor

        with torch.enable_grad(), saved_tensors_hooks(save, lambda tensor: tensor):
            results = self.vmapped(model, *self._split_by_name(model, models, True), batch)
        sizes = storage_bytes(ref() for ref in saved)
        del results  # kept the saved tensors alive until here
        return sizes

    def vmapped(self, model: FlatModel, parameters: Named, buffers: Named, batch: Batch) -> Forward:
        """Compute several workers' losses with vmap. Collated batches must have one form."""
        collated = batch[0] if isinstance(batch[0], list) else None

        def loss(parameters: Named, buffers: Named, tensors: Tensors) -> Forward:
            own = tensors if collated is None else (with_tensors(collated[0], tensors),)
            return self._loss(model, parameters, buffers, own)

        tensors = batch if collated is None else stacked_tensors(collated)
        # Under vmap, the fused attention kernels of CUDA omit what their backward pass needs.
        kernel = nullcontext() if model.device == "cpu" else sdpa_kernel(SDPBackend.MATH)
        with StackedLayers(self.least_target), kernel:
            return vmap(loss, randomness=self.randomness)(parameters, buffers, tensors)

    def _single(
        self, model: FlatModel, parameters: Named, buffers: Named, batch: Tensors
    ) -> Forward:
        """Compute the loss of a single worker without vmap.

        All inputs and results have a leading worker axis of size 1.
        """
        local = [{name: view[0] for name, view in views.items()} for views in (parameters, buffers)]
        with lower_precision(self.autocast, model.device):
            loss, *named = self._loss(model, local[0], local[1], tuple(t[0] for t in batch))
        parts, assigned = ({name: t.unsqueeze(0) for name, t in each.items()} for each in named)
        return loss.unsqueeze(0), parts, assigned

    def _loss(self, model: FlatModel, parameters: Named, buffers: Named, batch: Batch) -> Forward:
        """Compute the loss of one worker."""

        def compute(module: torch.nn.Module) -> Forward:
            loss, parts = loss_and_parts(self.task, module, batch, self.counts_targets)
            return loss, parts, model.assigned_buffers(buffers)

        return model(parameters, buffers, compute)

    def _split_by_name(
        self, model: FlatModel, models: Tensors, differentiates: bool
    ) -> tuple[Named, Named]:
        """Split the tuple `models` into a dict of parameters and a dict of cloned buffers.

        The parameters are detached, and require gradients if `differentiates` and not paused.
        """
        names = model.parameters.shapes
        leaves = (
            tensor.detach().requires_grad_(differentiates and name not in model.paused)
            for name, tensor in zip(names, models, strict=False)
        )
        # Copy, because under vmap BatchNorm does not update non-contiguous buffers.
        copies = (tensor.clone() for tensor in models[len(names) :])
        return dict(zip(names, leaves, strict=True)), dict(zip(self.buffers, copies, strict=True))
