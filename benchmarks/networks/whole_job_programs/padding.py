"""Pads a layer by sleep, so that a CPU takes as long to train it as a GPU takes for a large one."""

import time
from collections.abc import Callable

import torch
from torch import Tensor


def padded(layer: Callable[[Tensor], Tensor], weight: Tensor, seconds: float) -> Tensor:
    """Return `layer(weight)`. Training takes at least `seconds`, two thirds of them backward."""
    if not (seconds and torch.is_grad_enabled()):
        return layer(weight)
    deadline = time.monotonic() + seconds / 3

    def begin_backward(_: Tensor) -> None:
        nonlocal deadline
        deadline = time.monotonic() + 2 * seconds / 3

    def pad(_: Tensor | None = None) -> None:
        time.sleep(max(0, deadline - time.monotonic()))

    # The view's hook runs before the parameter's, so no gradient is sent before the deadline.
    view = weight.view_as(weight)
    view.register_hook(pad)
    y = layer(view)
    y.register_hook(begin_backward)
    pad()
    return y
