"""Takes one step of an element-wise optimizer in several ranges of the flat parameters."""

import math
from collections import defaultdict
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np
from torch import Tensor
from torch.optim import Optimizer

from decentral.training.parameter_steps import ParameterSteps, Part, offset_in, step_parts

# A first step creates the state of at most this share of x at a time, which is then copied.
FIRST_STEP_SHARE = 1 / 64
ALIGNMENT = 2**14  # numbers; kernels may round the unaligned end of a range differently


class _Piece(NamedTuple):
    """The range of x that a step covers of the parameter `whole`, in the group number `group`."""

    group: int
    whole: Tensor
    start: int
    stop: int


class RangeStep:
    """One optimizer step. Call it with ranges that cover x exactly once, and then call `finish`.

    The optimizer's state ends as after a single `step()`, so checkpoints do not depend on ranges.

    Args:
        optimizer: An element-wise optimizer of x, or of contiguous views of x. Its step may change
            only the parameters and `optimizer.state`.
        x: The flat parameters, [D].
        gradient: Their gradient, [D].
        is_first: Whether the step may create the optimizer's state.
    """

    def __init__(self, optimizer: Optimizer, x: Tensor, gradient: Tensor, is_first: bool = False):
        self._optimizer = optimizer
        self._x = x
        self._gradient = gradient
        self._is_first = is_first
        # Counters, and tensors that this step creates. Later ranges must not see them yet.
        self._new_state: dict[Tensor, dict[str, Any]] = defaultdict(dict)

    def step_without(self, unused: np.ndarray, steps: ParameterSteps, place: slice) -> None:
        """Step `x[place]` except the `unused` parameters, bool [P], and likewise all later ranges.

        Ranges must go from the end of x to its beginning. `steps` belongs to the optimizer.
        """
        if not steps.is_separate:
            steps.separate()
            self.finish()
            steps.copy_scalars(slice(place.stop, None))  # these ranges have taken their step
        steps.step(unused, place=place)

    def __call__(self, place: slice) -> None:
        """Step the parameters `x[place]`."""
        pieces = []
        for number, group in enumerate(self._optimizer.param_groups):
            for whole in group["params"]:
                offset = offset_in(self._x, whole)
                start, stop = max(place.start, offset), min(place.stop, offset + whole.numel())
                if start < stop or not whole.numel():  # an empty view needs its state too
                    pieces.append(_Piece(number, whole, start, stop))
        if not self._is_first:
            self._step(pieces)
            return
        size = ALIGNMENT * math.ceil(FIRST_STEP_SHARE * len(self._x) / ALIGNMENT)
        for piece in pieces:
            for start in range(piece.start, piece.stop, size) or [piece.start]:
                self._step([piece._replace(start=start, stop=min(start + size, piece.stop))])

    def _step(self, pieces: Sequence[_Piece]) -> None:
        """Step the optimizer with `pieces` in place of its parameters."""
        parts, places = [], []
        for group, whole, start, stop in pieces:
            offset = offset_in(self._x, whole)
            part, within = self._x[start:stop], slice(start - offset, stop - offset)
            part.grad = self._gradient[start:stop]
            state = self._optimizer.state.get(whole, {})
            given = {name: _part(value, within) for name, value in state.items()}
            parts.append(Part(group, part, dict(given)))
            places.append((whole, within, given))
        step_parts(self._optimizer, parts)
        for (whole, within, given), stepped in zip(places, parts, strict=True):
            for name, value in stepped.state.items():
                new = self._new_state[whole]
                if not (isinstance(value, Tensor) and value.dim()):
                    new[name] = value
                elif value is not given.get(name):
                    if name not in new:
                        new[name] = value.new_zeros(whole.shape)
                    new[name][within] = value

    def finish(self) -> None:
        """Store the step counters and the newly created tensors in the optimizer's state."""
        # Workers pair their states by order, which must be the same as after a plain step.
        for whole in (each for group in self._optimizer.param_groups for each in group["params"]):
            if whole in self._new_state:
                self._optimizer.state[whole].update(self._new_state.pop(whole))


def _part(value: Any, within: slice) -> Any:
    """Return a view of a state tensor, or a copy of a scalar, which each range advances."""
    if not isinstance(value, Tensor):
        return value
    return value[within] if value.dim() else value.clone()
