"""Takes one step of an element-wise optimizer in several ranges of the flat parameters."""

from collections import defaultdict
from typing import Any

from torch import Tensor
from torch.optim import Optimizer


class RangeStep:
    """One optimizer step. Call it with ranges that cover x exactly once, and then call `finish`.

    The optimizer's state ends as after a single `step()`, so checkpoints do not depend on ranges.

    Args:
        optimizer: An element-wise optimizer of x, or of contiguous views of x. Its step may change
            only the parameters and `optimizer.state`.
        x: The flat parameters, [D].
        gradient: Their gradient, [D].
    """

    def __init__(self, optimizer: Optimizer, x: Tensor, gradient: Tensor):
        self._optimizer = optimizer
        self._x = x
        self._gradient = gradient
        # Counters, and tensors that this step creates. Later ranges must not see them yet.
        self._new_state: dict[Tensor, dict[str, Any]] = defaultdict(dict)

    def __call__(self, place: slice) -> None:
        """Step the parameters `x[place]`."""
        optimizer = self._optimizer
        groups, state = optimizer.param_groups, optimizer.state
        part_groups = [group | {"params": []} for group in groups]
        part_state: Any = defaultdict(dict)
        parts = []
        for group, part_group in zip(groups, part_groups, strict=True):
            for whole in group["params"]:
                offset = whole.storage_offset() - self._x.storage_offset()
                start, stop = max(place.start, offset), min(place.stop, offset + whole.numel())
                if start < stop or not whole.numel():  # an empty view needs its state too
                    part, within = self._x[start:stop], slice(start - offset, stop - offset)
                    part.grad = self._gradient[start:stop]
                    given = {name: _part(v, within) for name, v in state.get(whole, {}).items()}
                    part_group["params"].append(part)
                    part_state[part] = dict(given)
                    parts.append((whole, within, given, part_state[part]))
        optimizer.param_groups, optimizer.state = part_groups, part_state
        try:
            optimizer.step()
        finally:
            optimizer.param_groups, optimizer.state = groups, state
        for whole, within, given, stepped in parts:
            for name, value in stepped.items():
                new = self._new_state[whole]
                if not (isinstance(value, Tensor) and value.dim()):
                    new[name] = value
                elif value is not given.get(name):
                    if name not in new:
                        new[name] = value.new_empty(whole.shape)
                    new[name][within] = value

    def finish(self) -> None:
        """Store the step counters and the newly created tensors in the optimizer's state."""
        # Workers pair their states by order, which must be the same as after a plain step.
        for whole in (each for group in self._optimizer.param_groups for each in group["params"]):
            if whole in self._new_state:
                self._optimizer.state[whole].update(self._new_state[whole])


def _part(value: Any, within: slice) -> Any:
    """Return a view of a state tensor, or a copy of a scalar, which each range advances."""
    if not isinstance(value, Tensor):
        return value
    return value[within] if value.dim() else value.clone()
