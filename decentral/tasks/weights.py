"""Determines the weight of a batch when a loss is averaged over a whole test set.

A cross entropy is a mean over the targets that it does not ignore, weighted by class. The plain
mean of its values on several batches therefore differs from its value on all samples.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode, handle_torch_function, has_torch_function

WEIGHTED_MEANS = (functional.cross_entropy, functional.nll_loss)


class Compared(NamedTuple):
    """The arguments of a cross entropy: `scores` [..., classes] and `target` [...]."""

    scores: Tensor
    target: Tensor
    ignore_index: int


class Alignment(NamedTuple):
    """The loss compares the scores at position t with the target at position t + `shift`."""

    shift: int
    ignore_index: int

    def of(self, scores: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Return the scores and the targets that belong together."""
        return scores[:, : scores.shape[1] - self.shift], target[:, self.shift :]


def find_alignment(scores: Tensor, target: Tensor, calls: Sequence[Compared]) -> Alignment | None:
    """Return how one of `calls` pairs `scores`, [batch, length, ..., classes], with `target`."""
    predicted = scores.argmax(-1)
    for call in calls:
        # transformers pads the shifted labels, instead of cutting the logits.
        end = torch.full_like(target[:, :1], call.ignore_index, dtype=torch.int64)
        for shift, *pair in (
            (0, predicted, target),
            (1, predicted[:, :-1], target[:, 1:]),
            (1, predicted, torch.cat([target[:, 1:], end], dim=1)),
        ):
            seen = zip(pair, (call.scores.argmax(-1), call.target), strict=True)
            if all(a.flatten().long().equal(b.flatten().long()) for a, b in seen):
                return Alignment(shift, call.ignore_index)
    return None


def loss_factors(compute: Callable[[], Tensor]) -> list[float]:
    """Return the factor of each cross entropy in the loss that `compute` returns, in call order."""
    with torch.enable_grad(), _Terms() as terms:
        loss = compute()
    gradients = torch.autograd.grad(loss, terms.leaves, materialize_grads=True)
    return [gradient.sum().item() for gradient in gradients]


def mean_over_targets(total: Tensor, count: Tensor | float) -> Tensor:
    """Return `total / count`, and declare `count` as the number of targets of a loss.

    Evaluations, and training with `gradient.mean_over=targets`, weight the batch by `count`.

    Args:
        total: The sum of the losses of all targets in a batch, a scalar.
        count: The number of these targets, or their total weight.

    Returns:
        The mean loss. If `count` is 0, this is `total` instead of NaN.

    Examples:
        >>> import decentral, torch
        >>> losses, mask = torch.tensor([1.0, 2.0, 9.0]), torch.tensor([True, True, False])
        >>> decentral.mean_over_targets((losses * mask).sum(), mask.sum())
        tensor(1.5000)
    """
    count = count if isinstance(count, Tensor) else torch.tensor(count, dtype=torch.float64)
    if has_torch_function((total,)):
        return handle_torch_function(mean_over_targets, (total,), total, count)
    return total / nonzero(count).to(torch.promote_types(total.dtype, torch.float32))


def nonzero(count: Tensor) -> Tensor:
    """Return `count` with 1 in place of 0, as the divisor of a sum that is then 0 too."""
    return count + (count == 0)


def total_weight(target: Tensor, ignore_index: int, class_weights: Tensor | None) -> Tensor:
    """Return the denominator of a cross entropy with reduction="mean", float64."""
    weights = counts = target != ignore_index
    if class_weights is not None:
        weights = counts * class_weights[target.long() * counts]
    return weights.sum(dtype=torch.float64)


class WeightedMeans(TorchFunctionMode):
    """A context manager that records the denominator of each `cross_entropy` or `nll_loss` call.

    Attributes:
        ignore_index: the `ignore_index` of the most recent call.
        compared: the arguments of each call.
    """

    def __init__(self) -> None:
        super().__init__()
        self.ignore_index = -100
        self.compared: list[Compared] = []
        self._totals: list[tuple[Tensor, Tensor]] = []  # each mean and its denominator

    def weight_of(self, value: Tensor) -> Tensor | None:
        """Return the total weight of the targets over which the loss `value` was averaged.

        Returns None unless `value` came from an observed cross entropy or `mean_over_targets`.
        """
        return next((total for mean, total in self._totals if mean is value), None)

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func`, and record the mean's denominator for `cross_entropy` and `nll_loss`."""
        options = kwargs or {}
        result = func(*args, **options)
        if func in WEIGHTED_MEANS and not args[1].is_floating_point():
            target, self.ignore_index = args[1], options["ignore_index"]
            scores = args[0].movedim(1, -1) if args[0].ndim > 2 else args[0]
            self.compared.append(Compared(scores, target, self.ignore_index))
            if options["reduction"] == "mean":
                total = total_weight(target, self.ignore_index, options["weight"])
                self._totals.append((result, total))
        elif func is mean_over_targets:
            self._totals.append((result, args[1]))
        return result


class _Terms(WeightedMeans):
    """Replaces the result of each cross entropy by one of `leaves`, for `loss_factors`."""

    def __init__(self) -> None:
        super().__init__()
        self.leaves: list[Tensor] = []

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = super().__torch_function__(func, types, args, kwargs)
        if len(self.compared) == len(self.leaves):
            return result
        self.leaves.append(result.detach().requires_grad_())
        return self.leaves[-1].clone()  # the loss may add to it in place
