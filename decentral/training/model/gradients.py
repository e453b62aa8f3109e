"""Code shared by the gradient of one worker and the stacked gradient of all workers.

Both classes (module_gradient.py, simulator/stacked_gradient.py) take these options:

- `accumulate`: micro-batches per step. Loss and gradient are means over them. Micro-batch m of
  step k is the sampler's batch k * accumulate + m.
- `clip_norm`, `clip_before_average` and `mean_over`: see `Reduction`.
- `autocast`: a lower precision for the forward pass and the loss. Parameters, gradients and the
  optimizer's state keep the precision of the run.
"""

from collections.abc import Iterable

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node

from decentral.core.measurements import squared_norm


def lower_precision(autocast: str | None, device: str) -> torch.autocast:
    """Return an autocast context for the dtype named `autocast`, disabled if that is None."""
    dtype = None if autocast is None else getattr(torch, autocast)
    # The cache of converted weights would work only for a single worker. It also sums the gradients
    # of a shared weight in a different order, so the engines would round differently.
    return torch.autocast(device, dtype, enabled=dtype is not None, cache_enabled=False)


def autograd_nodes(loss: Tensor) -> set[Node]:
    """Return the nodes of the autograd graph that ends in `loss`."""
    return reachable_nodes([loss.grad_fn])


def reachable_nodes(nodes: Iterable[Node | None]) -> set[Node]:
    """Return `nodes`, and all autograd nodes that they are computed from."""
    pending, seen = [*nodes], set()
    while pending:
        if (node := pending.pop()) is not None and node not in seen:
            seen.add(node)
            pending += [following for following, _ in node.next_functions]
    return seen


def parameters_of(nodes: Iterable[Node]) -> set[Tensor]:
    """Return the parameters to which a backward pass through `nodes` gives a gradient."""
    leaves = (getattr(node, "variable", None) for node in nodes)
    return {leaf for leaf in leaves if isinstance(leaf, nn.Parameter)}


def gradient_variance(square: Tensor | float, total: Tensor, batches: int) -> Tensor:
    """Return the sample variance 1/(M-1) sum_m ||g_m - gbar||^2 of M gradients.

    Args:
        square: sum_m ||g_m||^2.
        total: sum_m g_m, [..., D].
        batches: The number of gradients, M.
    """
    return (square - squared_norm(total) / batches) / (batches - 1)
