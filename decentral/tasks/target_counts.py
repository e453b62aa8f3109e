"""Finds the number of targets over which a loss is a mean, for training and for evaluations.

The count is the denominator that the loss itself uses, so shifted labels, `ignore_index` and class
weights need no special treatment.
"""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from decentral.errors import UserError
from decentral.tasks.weights import Compared, mean_over_targets, total_weight
from decentral.utils.tensors import nonzero

CROSS_ENTROPIES = (functional.cross_entropy, functional.nll_loss)
SUMS = (torch.sum, Tensor.sum)
QUOTIENTS = (torch.div, Tensor.div, Tensor.div_, Tensor.__truediv__)
ADDITIONS = (torch.add, Tensor.add, Tensor.add_, torch.sub, Tensor.sub, Tensor.sub_)
# A scalar stays a mean over the same targets if these functions get no second tensor.
CONVERSIONS = (
    *(torch.mul, Tensor.mul, Tensor.mul_, Tensor.neg, torch.mean, Tensor.mean, *SUMS, *QUOTIENTS),
    *(Tensor.float, Tensor.double, Tensor.to, Tensor.clone),
)
# Functions that guard a count against zero, with the largest constant that does no more than that.
GUARDS: dict[Callable[..., Any], float] = {
    **dict.fromkeys((torch.clamp, Tensor.clamp, torch.clip, Tensor.clip), 1),
    **dict.fromkeys((torch.clamp_min, Tensor.clamp_min), 1),
    **dict.fromkeys((torch.add, Tensor.add), 1e-3),
}
UNKNOWN = (
    "requires a loss whose number of targets is known: one cross_entropy or nll_loss with"
    " reduction='mean', or a quotient such as (losses * mask).sum() / mask.sum(). Constant factors"
    " and added terms are allowed, but not a second such mean. For any other loss, return"
    " decentral.mean_over_targets(total, count), or set gradient.mean_over=batches"
)


class TargetCounts(TorchFunctionMode):
    """A context manager that follows means over targets through the computation of a loss.

    Args:
        allows_empty: Whether a mean over no targets becomes 0, with zero gradient, instead of NaN.
        evaluates: Whether to fill `compared`, and to count only for the unchanged results of a
            cross entropy or `mean_over_targets`.

    Attributes:
        positions: The size of the last cross entropy's target, with ignored entries, or None.
        ignore_index: The `ignore_index` of the last cross entropy.
        compared: The arguments of each cross entropy.
    """

    def __init__(self, *, allows_empty: bool = False, evaluates: bool = False):
        super().__init__()
        self._allows_empty = allows_empty
        self._evaluates = evaluates
        self.positions: int | None = None
        self.ignore_index = -100
        self.compared: list[Compared] = []
        self._sums: list[Tensor] = []
        self._unguarded: dict[int, Tensor] = {}  # the original of each guarded sum, by id
        self._guarded_means: set[int] = set()  # by id
        # Each mean and its count, the latest last. The count is None if it is ambiguous.
        self._means: list[tuple[Tensor, Tensor | None]] = []

    def count_of(self, value: Tensor) -> Tensor | None:
        """Return the number of targets over which `value` is a mean, float64, or None."""
        return next((count for mean, count in reversed(self._means) if mean is value), None)

    def required_count(self, loss: Tensor) -> Tensor:
        """Return `count_of(loss)`. Raise UserError if it is unknown."""
        if (count := self.count_of(loss)) is None:
            raise UserError(UNKNOWN, "gradient.mean_over")
        return count

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func`, and record the count of its result if that is a mean over targets."""
        options = kwargs or {}
        if func in CROSS_ENTROPIES and not args[1].is_floating_point():
            return self._cross_entropy(func, args, options)
        if func in QUOTIENTS and not options and self._is_sum_over_count(*args):
            return self._mean(func, *args)
        result = func(*args, **options)
        if not isinstance(result, Tensor) or result.dim():
            return result
        if func is mean_over_targets:
            self._means.append((result, args[1].detach().to(result.device, torch.float64)))
        if func is mean_over_targets or self._evaluates:
            return result
        tensors = [value for value in args if isinstance(value, Tensor)]
        means = [t for t in tensors if any(t is mean for mean, _ in self._means)]
        # Beside another mean, a mean with a guarded count is only an added term.
        plain = [mean for mean in means if id(mean) not in self._guarded_means]
        counts = [*map(self.count_of, plain or means)]
        if counts:
            keeps = func in ADDITIONS or (func in CONVERSIONS and len(tensors) == 1)
            self._means.append((result, counts[0] if keeps and len(counts) == 1 else None))
            if plain:
                self._guarded_means.discard(id(result))  # an in-place result keeps its id
            else:
                self._guarded_means.add(id(result))
        elif func in SUMS or (func in CONVERSIONS and len(tensors) == 1 and self._is_sum(args[0])):
            self._sums.append(result)
            if args and (count := self._unguarded.get(id(args[0]))) is not None:
                self._unguarded[id(result)] = func(count, *args[1:], **options)
        elif _is_guard(func, args, options) and self._is_sum(args[0]) and not result.requires_grad:
            self._sums.append(result)
            self._unguarded[id(result)] = self._unguarded.get(id(tensors[0]), tensors[0])
        return result

    def _cross_entropy(
        self, func: Callable[..., Tensor], args: tuple[Any, ...], options: dict[str, Any]
    ) -> Tensor:
        """Call `cross_entropy` or `nll_loss`, and record its result as a mean or a sum."""
        self.positions, self.ignore_index = args[1].numel(), options["ignore_index"]
        is_deprecated = options["size_average"] is not None or options["reduce"] is not None
        if self._evaluates:
            scores = args[0].movedim(1, -1) if args[0].ndim > 2 else args[0]
            self.compared.append(Compared(scores, args[1], self.ignore_index))
            is_deprecated = False  # an evaluation cannot refuse a loss
        if is_deprecated or options["reduction"] != "mean":
            result = func(*args, **options)
            if not is_deprecated and options["reduction"] == "sum":
                self._sums.append(result)
            return result
        count = total_weight(args[1], options["ignore_index"], options["weight"])
        if self._allows_empty:
            total = func(*args, **options | {"reduction": "sum"})
            mean = total / nonzero(count).to(total.dtype)
        else:
            mean = func(*args, **options)
        self._means.append((mean, count))
        return mean

    def _mean(self, divide: Callable[..., Tensor], total: Tensor, divisor: Tensor) -> Tensor:
        """Divide a sum by a count, and record the result as a mean.

        A guard stays in effect, because soft weights may sum to less than a clamp's minimum.
        """
        mean = divide(total, nonzero(divisor) if self._allows_empty else divisor)
        count = divisor
        if id(divisor) in self._unguarded:
            self._guarded_means.add(id(mean))
            count = divisor * (self._unguarded[id(divisor)] != 0)
        self._means.append((mean, count.to(mean.device, torch.float64)))
        return mean

    def _is_sum(self, value: object) -> bool:
        return not self._evaluates and any(value is each for each in self._sums)

    def _is_sum_over_count(self, total: object, count: Any) -> bool:
        return self._is_sum(total) and self._is_sum(count) and not count.requires_grad


def _is_guard(func: Callable[..., Any], args: tuple[Any, ...], options: dict[str, Any]) -> bool:
    """Return whether a call only keeps its first argument, a count, from being zero."""
    constants = [*args[1:], *options.values()]
    if func not in GUARDS or len(constants) != 1 or "max" in options:
        return False
    return isinstance(constants[0], int | float) and 0 < constants[0] <= GUARDS[func]


def loss_and_count(compute: Callable[[], Tensor]) -> Tensor:
    """Return the loss that `compute` returns, and its number of targets, as float64 [2].

    Raises:
        UserError: If the number is unknown.
    """
    with TargetCounts(allows_empty=True) as counts:
        loss = compute()
    return torch.stack([loss.double(), counts.required_count(loss)])


def loss_factors(compute: Callable[[], Tensor]) -> list[float]:
    """Return the factor of each cross entropy in the loss that `compute` returns, in call order."""
    with torch.enable_grad(), _Terms() as terms:
        loss = compute()
    gradients = torch.autograd.grad(loss, terms.leaves, materialize_grads=True)
    return [gradient.sum().item() for gradient in gradients]


class _Terms(TargetCounts):
    """Replaces the result of each cross entropy by one of `leaves`, for `loss_factors`."""

    def __init__(self) -> None:
        super().__init__(evaluates=True)
        self.leaves: list[Tensor] = []

    def _cross_entropy(self, func: Any, args: Any, options: Any) -> Tensor:
        self.leaves.append(func(*args, **options).detach().requires_grad_())
        return self.leaves[-1].clone()  # the loss may add to it in place
