"""Reorders the operations of stacked layers, which shortens a step of an MLP by about 15%.

A CNN gains more. The results are the same up to rounding. Only the simulator uses this module.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from decentral.engines.simulator.fast.recurrent_layers import CELLS, is_stackable, recurrent

MIN_CHANNELS_LAST = 4  # from this number of channels, a CPU pools faster in channels-last layout
RELUS = (nn.functional.relu, torch.relu, Tensor.relu)
PRODUCTS = (torch.matmul, Tensor.matmul, Tensor.__matmul__)
VIEWS = (Tensor.view, Tensor.view_as, torch.view_as_complex)
SET_REQUIRES_GRAD = getattr(Tensor.requires_grad, "__set__", None)
IGNORE_INDEX = -100  # torch's default
FEW_CLASSES = 16  # fewer classes do not fill a SIMD register


class StackedLayers(TorchFunctionMode):
    """A context in which stacked layers compute the same results in a faster order.

    - A linear layer computes (W X' + b)' instead of X W' + b. The gradient of W then has the memory
      layout of W. Otherwise it is transposed, and copying it takes longer than computing it.
    - A matrix times a vector is computed as (w' X')', which is up to four times as fast on a CPU.
    - A convolution whose channels do not fill a CPU's registers runs in channels-last layout.
    - Max pooling comes before a ReLU instead of after it, so the ReLU has fewer elements.
    - The softmax of a cross entropy with few classes is vectorized over samples, not classes.

    Results may have a different memory layout, so a view that is no longer possible becomes a copy.
    The context also corrects embeddings: vmap trains the padding row of all workers but the first,
    and does not support sparse gradients.

    Args:
        least_target: A lower bound of the targets. If it is above `ignore_index`, a cross entropy
            skips the search for ignored targets.
    """

    def __init__(self, least_target: float = -math.inf) -> None:
        super().__init__()
        self._least_target = least_target
        self._rectified: tuple[Tensor, Tensor] | None = None  # input and output of the last ReLU

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func`, or an equivalent that is faster or more correct under vmap.

        This affects linear layers, convolutions, matrix-vector products, cross entropy, max
        pooling, views, embeddings and recurrent layers.
        """
        options = kwargs or {}
        if func == SET_REQUIRES_GRAD:  # vmap would ignore it, unlike `requires_grad_`
            raise RuntimeError("a stacked pass cannot freeze a parameter")
        rectified, self._rectified = self._rectified, None  # a later function may overwrite it
        if func is nn.functional.linear and not options and args[0].dim() == 2:
            return _linear(*args)
        if func is torch.conv2d and args[1:] and _has_odd_channels(args[1]):
            return func(args[0], _channels_last(args[1]), *args[2:], **options)
        if func in PRODUCTS and not options and _is_matrix_and_vector(*args):
            matrix, vector = args
            return torch.mm(vector.unsqueeze(0), matrix.T).squeeze(0)
        if func is nn.functional.cross_entropy and _is_plain_with_few_classes(args, options):
            scores, target = args
            logs = scores.T.log_softmax(0)
            ignored = options.get("ignore_index", IGNORE_INDEX)
            if ignored < self._least_target:
                return logs.gather(0, target.unsqueeze(0)).sum() / -len(target)
            return nn.functional.nll_loss(logs.T, target, ignore_index=ignored)
        if (
            func in RELUS
            and not any(options.values())
            and len(args) == 1
            and _prefers_channels_last(*args)
        ):
            (x,) = args
            self._rectified = x, func(x)
            return self._rectified[1]
        if func is nn.functional.max_pool2d and not options.get("return_indices"):
            x, *window = args
            if rectified is not None and rectified[1] is x:
                return torch.relu(_max_pool2d(rectified[0], *window, **options))
            if _prefers_channels_last(x):
                # This threshold changes no value: see `_max_pool2d`.
                pooled = _max_pool2d(x, *window, **options)
                return nn.functional.threshold(pooled, -math.inf, -math.inf)
        if func in VIEWS:
            try:
                return func(*args, **options)
            except RuntimeError:
                return func(args[0].contiguous(), *args[1:], **options)
        if func is nn.functional.embedding:
            return _embedding(*args, **options)
        if func in CELLS and is_stackable(func, *args):
            return recurrent(CELLS[func], *args)
        return func(*args, **options)


def _linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    result = torch.mm(weight, x.T)
    return (result if bias is None else result + bias.unsqueeze(1)).T


def _embedding(
    indices: Tensor, weight: Tensor, padding_idx: int | None = None, **options: Any
) -> Tensor:
    """Compute an embedding with dense gradients and no gradient for the padding row."""
    rows = nn.functional.embedding(indices, weight, **options | {"sparse": False})
    if padding_idx is None:
        return rows
    is_padding = indices == padding_idx % len(weight)
    return torch.where(is_padding.unsqueeze(-1), rows.detach(), rows)


def _is_matrix_and_vector(a: Tensor, b: Any) -> bool:
    return a.is_cpu and a.dim() == 2 and isinstance(b, Tensor) and b.dim() == 1


def _is_plain_with_few_classes(args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether a cross entropy is an unweighted mean on a CPU, with few classes.

    The scores must be [batch, classes], and the targets must be class indices.
    """
    others = (options.get(name) for name in ("weight", "size_average", "reduce"))
    if len(args) != 2 or any(option is not None for option in others):
        return False
    if options.get("label_smoothing") or options.get("reduction", "mean") != "mean":
        return False
    scores, target = args
    few = scores.is_cpu and scores.dim() == 2 and scores.shape[1] < FEW_CLASSES
    return few and target.dtype == torch.int64 and target.shape == scores.shape[:1]


def _prefers_channels_last(x: Tensor) -> bool:
    """Return whether `x` is a batch of images that pools faster in channels-last layout."""
    return x.is_cpu and x.dim() == 4 and x.shape[1] >= MIN_CHANNELS_LAST


def _max_pool2d(x: Tensor, *window: Any, **options: Any) -> Tensor:
    """Apply max pooling in channels-last layout, which takes a tenth of the time on a CPU.

    The caller should apply a ReLU or a threshold to the result, so that its gradient is
    channels-last too. Otherwise the backward pass of the pooling takes five times as long.
    """
    return nn.functional.max_pool2d(_channels_last(x), *window, **options)


def _has_odd_channels(weight: Tensor) -> bool:
    """Return whether a grouped convolution with `weight` lacks oneDNN's kernel for blocks of 8."""
    outputs, inputs = weight.shape[:2]
    is_odd = outputs % 8 or (inputs % 8 and inputs > MIN_CHANNELS_LAST)
    return bool(is_odd) and weight.is_cpu and weight.dtype == torch.float32


def _channels_last(x: Tensor) -> Tensor:
    """Copy `x` to channels-last layout. vmap does not support `memory_format`."""
    return x.movedim(1, -1).contiguous().movedim(-1, 1)
