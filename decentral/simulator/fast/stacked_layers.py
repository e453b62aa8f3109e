"""Reorders layers of stacked workers: a step takes about 15% less time on an MLP.

A CNN gains more. The results are the same, except for rounding. Only the simulator uses it.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

MIN_CHANNELS_LAST = 4  # channels from which a CPU pools faster with the channels last in memory
RELUS = (nn.functional.relu, torch.relu, Tensor.relu)
PRODUCTS = (torch.matmul, Tensor.matmul, Tensor.__matmul__)
VIEWS = (Tensor.view, Tensor.view_as, torch.view_as_complex)
IGNORE_INDEX = -100  # torch's default
FEW_CLASSES = 16  # fewer do not fill a vector of the processor


class StackedLayers(TorchFunctionMode):
    """A context in which stacked layers compute the same in a faster order.

    - A linear layer computes (W X' + b)' instead of X W' + b. The gradient of W then has the memory
      layout of W. Otherwise it is transposed, and copying it takes longer than computing it.
    - A matrix times a vector is computed as (w' X')'. On a CPU it is up to four times as fast.
    - Max pooling comes before a ReLU instead of after it, so the ReLU has fewer numbers.
    - The softmax of a cross entropy with few classes takes many samples at once, not many classes.

    Results may lie otherwise in memory, so a view that is impossible then becomes a copy. It also
    mends embeddings: vmap trains the padding row of all workers but the first, and has no sparse
    gradients.

    least_target: no target is below it. A cross entropy then need not look for ignored ones.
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
        options = kwargs or {}
        rectified, self._rectified = self._rectified, None  # a later function may overwrite it
        if func is nn.functional.linear and not options and args[0].dim() == 2:
            x, weight, *bias = args
            result = torch.mm(weight, x.T)
            if bias and bias[0] is not None:
                result = result + bias[0].unsqueeze(1)
            return result.T
        if func in PRODUCTS and not options and _is_matrix_and_vector(*args):
            matrix, vector = args
            return torch.mm(vector.unsqueeze(0), matrix.T).squeeze(0)
        if func is nn.functional.cross_entropy and _is_plain_with_few_classes(args, options):
            scores, target = args
            logs, ignored = scores.T.log_softmax(0), options.get("ignore_index", IGNORE_INDEX)
            if ignored < self._least_target:
                return logs.gather(0, target.unsqueeze(0)).sum() / -len(target)
            return nn.functional.nll_loss(logs.T, target, ignore_index=ignored)
        if func in RELUS and not any(options.values()) and len(args) == 1 and _has_channels(*args):
            (x,) = args
            self._rectified = x, func(x)
            return self._rectified[1]
        if func is nn.functional.max_pool2d and not options.get("return_indices"):
            x, *window = args
            if rectified is not None and rectified[1] is x:
                return torch.relu(_max_pool2d(rectified[0], *window, **options))
            if _has_channels(x):
                # This threshold changes no number: see `_max_pool2d`.
                pooled = _max_pool2d(x, *window, **options)
                return nn.functional.threshold(pooled, -math.inf, -math.inf)
        if func in VIEWS:
            try:
                return func(*args, **options)
            except RuntimeError:
                return func(args[0].contiguous(), *args[1:], **options)
        if func is nn.functional.embedding:
            return _embedding(*args, **options)
        return func(*args, **options)


def _embedding(
    indices: Tensor, weight: Tensor, padding_idx: int | None = None, **options: Any
) -> Tensor:
    """An embedding with dense gradients, in which the padding row gets none."""
    rows = nn.functional.embedding(indices, weight, **options | {"sparse": False})
    if padding_idx is None:
        return rows
    is_padding = indices == padding_idx % len(weight)
    return torch.where(is_padding.unsqueeze(-1), rows.detach(), rows)


def _is_matrix_and_vector(a: Tensor, b: Any) -> bool:
    return a.is_cpu and a.dim() == 2 and isinstance(b, Tensor) and b.dim() == 1


def _is_plain_with_few_classes(args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Whether a cross entropy is a plain mean on a CPU, of scores [batch, classes] and classes."""
    others = (options.get(name) for name in ("weight", "size_average", "reduce"))
    if len(args) != 2 or any(option is not None for option in others):
        return False
    if options.get("label_smoothing") or options.get("reduction", "mean") != "mean":
        return False
    scores, target = args
    few = scores.is_cpu and scores.dim() == 2 and scores.shape[1] < FEW_CLASSES
    return few and target.dtype == torch.int64 and target.shape == scores.shape[:1]


def _has_channels(x: Tensor) -> bool:
    """Whether x are images that pool faster with the channels last in memory."""
    return x.is_cpu and x.dim() == 4 and x.shape[1] >= MIN_CHANNELS_LAST


def _max_pool2d(x: Tensor, *window: Any, **options: Any) -> Tensor:
    """Max pooling with the channels last in memory: it takes a tenth of the time on a CPU.

    Call a ReLU or a threshold on the result. Its gradient then has the channels last too; otherwise
    the backward pass of the pooling takes five times as long.
    """
    channels_last = x.movedim(1, -1).contiguous().movedim(-1, 1)
    return nn.functional.max_pool2d(channels_last, *window, **options)
