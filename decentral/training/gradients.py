"""Code shared by the gradient of one worker and the stacked gradient of all workers.

Both classes (module_gradient.py, simulator/stacked_gradient.py) take these options:

- `accumulate`: micro-batches per step. Loss and gradient are means over them. Micro-batch m of
  step k is the sampler's batch k * accumulate + m.
- `clip_norm` and `clip_before_average`: see `Reduction`.
- `autocast`: a lower precision for the forward pass and the loss. Parameters, gradients and the
  optimizer's state keep the precision of the run.
"""

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from decentral.training.measurements import squared_norm
from decentral.training.norms import norm


def lower_precision(autocast: str | None, device: str) -> torch.autocast:
    """Return an autocast context for the dtype named `autocast`, disabled if that is None."""
    dtype = None if autocast is None else getattr(torch, autocast)
    # The cache of converted weights would work only for a single worker. It also sums the gradients
    # of a shared weight in a different order, so the engines would round differently.
    return torch.autocast(device, dtype, enabled=dtype is not None, cache_enabled=False)


def autograd_nodes(loss: Tensor) -> set[Node]:
    """Return the nodes of the autograd graph that ends in `loss`."""
    pending, seen = [loss.grad_fn], set()
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
    return seen


def parameters_of(nodes: Iterable[Node]) -> set[Tensor]:
    """Return the parameters to which a backward pass through `nodes` gives a gradient."""
    leaves = (getattr(node, "variable", None) for node in nodes)
    return {leaf for leaf in leaves if isinstance(leaf, nn.Parameter)}


def clip_(
    gradient: Tensor, max_norm: float, sum_shards: Callable[[Tensor], Tensor] | None = None
) -> None:
    """Scale each worker's gradient in place, so that its norm is at most `max_norm`.

    g_i <- g_i min(1, max_norm / (||g_i|| + 1e-6)), as in torch.nn.utils.clip_grad_norm_.

    Args:
        gradient: The gradients, [..., D].
        max_norm: The maximum Euclidean norm.
        sum_shards: Sums a value over all processes, if each holds a shard of the gradient.
    """
    length = norm(gradient).unsqueeze(-1)
    if sum_shards is not None:
        length = sum_shards(length.square()).sqrt()
    gradient.mul_((max_norm / (length + 1e-6)).clamp_(max=1.0))


def gradient_variance(square: Tensor | float, total: Tensor, batches: int) -> Tensor:
    """Return the sample variance 1/(M-1) sum_m ||g_m - gbar||^2 of M gradients.

    Args:
        square: sum_m ||g_m||^2.
        total: sum_m g_m, [..., D].
        batches: The number of gradients, M.
    """
    return (square - squared_norm(total) / batches) / (batches - 1)


class Reduction:
    """Turns the accumulated gradients of a step's micro-batches into the gradient of the step.

    Args:
        clip_norm: The maximum norm of the gradient, or None.
        clip_before_average: Whether each worker clips its own gradient even if all workers then
            average their gradients.
        sum_shards: Sums a value over the worker's processes, if each holds a shard of the gradient.
    """

    def __init__(
        self,
        clip_norm: float | None = None,
        clip_before_average: bool = False,
        sum_shards: Callable[[Tensor], Tensor] | None = None,
    ):
        self._clip_norm = clip_norm
        self._clip_before_average = clip_before_average
        self._sum_shards = sum_shards
        self._awaits_mean = False

    @property
    def clips_own(self) -> bool:
        """Whether `finish_` clips the gradient, and therefore needs all of it."""
        clips_mean = self._awaits_mean and not self._clip_before_average
        return self._clip_norm is not None and not clips_mean

    @contextmanager
    def awaiting_mean(self) -> Iterator[None]:
        """Leave clipping to `finish_mean_`, for gradients that all workers are going to average."""
        self._awaits_mean = True
        try:
            yield
        finally:
            self._awaits_mean = False

    def finish_(self, gradient: Tensor, losses: list[Tensor]) -> Tensor:
        """Average and clip an accumulated `gradient` in place, and return the mean of `losses`.

        `losses` has one entry per micro-batch.
        """
        if len(losses) > 1:
            gradient.div_(len(losses))
        if self._clip_norm is not None and self.clips_own:
            clip_(gradient, self._clip_norm, self._sum_shards)
        return losses[0] if len(losses) == 1 else torch.stack(losses).mean(0)

    def finish_mean_(self, mean: Tensor) -> None:
        """Clip the `mean` of the gradients that were computed within `awaiting_mean`, in place."""
        if self._clip_norm is not None and not self._clip_before_average:
            clip_(mean, self._clip_norm, self._sum_shards)
