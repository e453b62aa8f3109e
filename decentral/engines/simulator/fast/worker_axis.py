"""Lets code within vmap see the tensors of all workers, for what vmap cannot do itself."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor


def with_worker_axis(function: Callable[..., Sequence[Tensor]], *tensors: Tensor) -> list[Tensor]:
    """Return `function(*tensors)`, where arguments and results have the workers as first axis.

    Call it within vmap, with at least one tensor in which the workers may differ.
    """
    return [*_WorkerAxis.apply(function, *tensors)]  # pyright: ignore[reportOptionalIterable]


class _WorkerAxis(torch.autograd.Function):
    """Only the rule for vmap runs. Autograd records what the rule computes."""

    @staticmethod
    def forward(*arguments: Any) -> Any:
        raise NotImplementedError("no argument has a worker axis")

    @staticmethod
    def setup_context(ctx: Any, inputs: Any, output: Any) -> None:
        """Save nothing. torch.func requires this method."""

    @staticmethod
    def vmap(info: Any, in_dims: Sequence[int | None], *args: Any) -> tuple[Any, int]:
        function, *tensors = args
        stacked = (
            tensor.expand(info.batch_size, *tensor.shape)
            if axis is None
            else tensor.movedim(axis, 0)
            for tensor, axis in zip(tensors, in_dims[1:], strict=True)
        )
        return tuple(function(*stacked)), 0
