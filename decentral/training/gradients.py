"""Code shared by the gradient of one worker and the stacked gradient of all workers.

Both classes (module_gradient.py, simulator/stacked_gradient.py) take these options:

- `accumulate`: micro-batches per step. Loss and gradient are means over them. Micro-batch m of
  step k is the sampler's batch k * accumulate + m.
- `clip_norm`: the maximum norm of a gradient, see `clip_`.
- `autocast`: a lower precision for the forward pass and the loss. Parameters, gradients and the
  optimizer's state keep the precision of the run.
"""

from collections.abc import Callable, Iterable

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from decentral.network.comm import accumulation_dtype
from decentral.training.measurements import squared_norm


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
    dtype = accumulation_dtype(gradient.dtype)
    norm = torch.linalg.vector_norm(gradient, dim=-1, keepdim=True, dtype=dtype)
    if sum_shards is not None:
        norm = sum_shards(norm.square()).sqrt()
    gradient.mul_((max_norm / (norm + 1e-6)).clamp_(max=1.0))


def gradient_variance(square: Tensor | float, total: Tensor, batches: int) -> Tensor:
    """Return the sample variance 1/(M-1) sum_m ||g_m - gbar||^2 of M gradients.

    Args:
        square: sum_m ||g_m||^2.
        total: sum_m g_m, [..., D].
        batches: The number of gradients, M.
    """
    return (square - squared_norm(total) / batches) / (batches - 1)


def average_and_clip(
    losses: list[Tensor],
    gradient: Tensor,
    clip_norm: float | None,
    sum_shards: Callable[[Tensor], Tensor] | None = None,
) -> Tensor:
    """Average and clip an accumulated `gradient` in place, and return the mean of `losses`.

    `losses` has one entry per micro-batch. `clip_norm` is the maximum norm, or None. `sum_shards`
    sums a value over all processes, if the gradient is sharded.
    """
    if len(losses) > 1:
        gradient.div_(len(losses))
    if clip_norm is not None:
        clip_(gradient, clip_norm, sum_shards)
    return losses[0] if len(losses) == 1 else torch.stack(losses).mean(0)
