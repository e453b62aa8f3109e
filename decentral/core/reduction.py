"""`Reduction`, which turns the gradients of a step's batches into the gradient of the step."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import numpy as np
import torch
from torch import Tensor

from decentral.core.comm import accumulation_dtype
from decentral.core.norms import norm
from decentral.utils.tensors import nonzero


def clip_coefficient(length: Tensor, max_norm: float) -> Tensor:
    """Return the factor by which torch.nn.utils.clip_grad_norm_ scales a gradient of `length`."""
    return (max_norm / (length + 1e-6)).clamp_(max=1.0)


def clip_(
    gradient: Tensor, max_norm: float, sum_shards: Callable[[Tensor], Tensor] | None = None
) -> tuple[Tensor, Tensor]:
    """Scale each worker's gradient in place, so that its norm is at most `max_norm`.

    g_i <- g_i min(1, max_norm / (||g_i|| + 1e-6)), as in torch.nn.utils.clip_grad_norm_.

    Args:
        gradient: The gradients, [..., D].
        max_norm: The maximum Euclidean norm.
        sum_shards: Sums a value over all processes, if each holds a shard of the gradient.

    Returns:
        The norm of `gradient` before clipping, [...], and that of all shards together, [..., 1].
    """
    local = norm(gradient)
    length = local.unsqueeze(-1)
    if sum_shards is not None:
        length = sum_shards(length.square()).sqrt()
    factor = clip_coefficient(length, max_norm)
    if not (factor.is_cpu and factor.numel() == 1 and factor == 1):  # a GPU would have to wait
        gradient.mul_(factor)
    return local, length


class Reduction:
    """Turns the gradients of a step's micro-batches into the gradient of the step.

    With `mean_over="targets"`, the loss of a pass is the pair (loss, number of targets), [..., 2].
    The gradient then stays the mean over all targets so far, so that its magnitude suits float16.

    Args:
        x: The parameters, [..., D].
        clip_norm: The maximum norm of the gradient, or None.
        clip_before_average: Whether each worker clips its own gradient even if all workers then
            average their gradients.
        mean_over: Whether all "batches" or all "targets" have the same weight.
        sum_shards: Sums a value over the worker's processes, if each holds a shard of the gradient.

    Attributes:
        targets: Each worker's number of targets in its latest step, float64 [...]. None with
            `mean_over="batches"`.
        loss_parts: For each other scalar that the loss has returned, its weighted sum over the
            latest step's micro-batches and the sum of their weights, float64 [workers, 2].
        unused: Which of the P parameters got no gradient in each worker's latest step, bool
            [..., P], or None if all got one. Their gradient in the flat tensor is 0.
        finds_unused: Whether `unused` is maintained. A user's own loop steps its own optimizer.
        measures_norm: Whether to compute `square` even without clipping.
        square: The squared norm of this process's shard before clipping, float64 [...], if known.
        length: The norm of the whole gradient that was last clipped, [..., 1].
        delayed_clipping: Replaces the clipping of the whole gradient: see ddp_recipe.py.
    """

    def __init__(
        self,
        x: Tensor | None = None,
        clip_norm: float | None = None,
        clip_before_average: bool = False,
        mean_over: str = "batches",
        sum_shards: Callable[[Tensor], Tensor] | None = None,
    ):
        self.clip_norm = clip_norm
        self._clips_mean = clip_norm is None or not clip_before_average
        self.sum_shards = sum_shards
        self._device = None if x is None else x.device
        self._awaits_mean = False
        self.targets: Tensor | None = None
        if x is not None and mean_over == "targets":
            self.targets = x.new_zeros(x.shape[:-1], dtype=torch.float64)
        self.loss_parts: dict[str, Tensor] = {}
        self._workers = 1 if x is None else x.shape[:-1].numel()
        self.unused: np.ndarray | None = None
        self.finds_unused = x is not None
        self.measures_norm = False
        self.square: Tensor | None = None
        self.length: Tensor | None = None
        self.delayed_clipping: Callable[[Tensor, slice], Tensor] | None = None

    @contextmanager
    def awaiting_mean(self) -> Iterator[None]:
        """Prepare the gradients of the context for an average, which `finish_mean_` completes.

        They are not clipped yet, and are multiplied by `targets` if there are any.
        """
        self._awaits_mean = True
        try:
            yield
        finally:
            self._awaits_mean = False

    def on_any_process(self, flags: np.ndarray) -> np.ndarray:
        """Return the logical OR of `flags` over the worker's processes, which must all call it."""
        if self.sum_shards is None:
            return flags
        counts = torch.tensor(flags, dtype=torch.float32, device=self._device)
        return self.sum_shards(counts).cpu().numpy() > 0

    def clear_loss_parts(self, rows: Sequence[int] | None = None) -> None:
        """Zero the sums of the workers in `rows`, or of all. CUDA graphs keep their addresses."""
        for sums in self.loss_parts.values():
            sums[slice(None) if rows is None else rows] = 0

    def add_loss_parts(
        self, parts: Mapping[str, Tensor], loss: Tensor, rows: slice | Sequence[int] = slice(None)
    ) -> None:
        """Add the `parts` of one micro-batch of the workers in `rows`, weighted like its `loss`."""
        if not parts:
            return
        values = torch.stack([*parts.values()])
        if self.targets is None:
            weights = torch.ones_like(values)
        else:
            weights = loss.detach()[..., 1].expand_as(values)
            values = torch.where(weights > 0, values * weights, 0)
        for name, added in zip(parts, torch.stack([values, weights], dim=-1), strict=True):
            if name not in self.loss_parts:
                self.loss_parts[name] = values.new_zeros(self._workers, 2)
            self.loss_parts[name][rows] += added

    def mean_loss(self, losses: list[Tensor]) -> Tensor:
        """Return the mean of the micro-batches' `losses`."""
        if self.targets is None:
            return losses[0] if len(losses) == 1 else torch.stack(losses).mean(0)
        values, counts = torch.stack(losses).unbind(-1)
        return (values * counts).sum(0) / nonzero(counts.sum(0))

    def finish_(self, gradient: Tensor, batches: int) -> None:
        """Complete the `gradient` that has accumulated over a number of `batches`, in place."""
        if self.targets is None and batches > 1:
            gradient.div_(batches)
        if not (self._awaits_mean and self._clips_mean):
            self._measure_and_clip_(gradient)
        self._weigh_(gradient)

    def finish_range_(self, part: Tensor, batches: int, parameters: slice) -> None:
        """Apply `finish_` to `part`, the gradient of the `parameters` with these indices.

        Reset `square` before the first part.
        """
        if self.targets is None and batches > 1:
            part.div_(batches)
        square = None
        if self.delayed_clipping is not None:
            square = self.delayed_clipping(part, parameters)
        elif not (self._awaits_mean and self._clips_mean):
            assert self.clip_norm is None, "clipping needs the whole gradient"
            square = norm(part).double().square_() if self.measures_norm else None
        if self.measures_norm and square is not None:
            self.square = square if self.square is None else self.square + square
        self._weigh_(part)

    def finish_mean_(self, mean: Tensor, targets: Tensor | None) -> None:
        """Complete the `mean` of the gradients that were computed in `awaiting_mean`, in place.

        `targets` is the mean of the workers' `targets`, [..., 1], or None if there are none.
        """
        if targets is not None:
            mean.div_(nonzero(targets))
        if self._clips_mean:
            self._measure_and_clip_(mean)

    def _weigh_(self, gradient: Tensor) -> None:
        if self._awaits_mean and self.targets is not None:
            gradient.mul_(self.targets.to(accumulation_dtype(gradient.dtype)).unsqueeze(-1))

    def _measure_and_clip_(self, gradient: Tensor) -> None:
        if self.delayed_clipping is not None:
            square = self.delayed_clipping(gradient, slice(None))
            self.square = square if self.measures_norm else None
        elif self.clip_norm is not None:
            local, self.length = clip_(gradient, self.clip_norm, self.sum_shards)
            self.square = local.double().square() if self.measures_norm else None
        elif self.measures_norm:
            self.square = norm(gradient).double().square_()
