"""Runs an optimizer that needs the shapes of the parameters, such as LAMB, on flat parameters.

Each worker has its own instance, whose parameters are views of that worker's row of x. So the
instance sees what a plain training loop would give it, and its state may have any structure.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils._pytree import tree_leaves, tree_map_only

from decentral.training.group_options import options_of, set_options

State = dict[str, Any]
Create = Callable[[Mapping[str, Tensor]], Optimizer]
"""Creates an optimizer for parameters that are given by name."""

WORKERS = "workers"  # the key of the list of the workers' states in a state_dict


class ShapedOptimizer(Optimizer):
    """Steps one optimizer instance for each worker, with the gradient in `x.grad`.

    `param_groups` holds the options that all workers share, and which a schedule changes. `state`
    is empty, because each instance keeps its own.

    Args:
        x: The flat parameters, [D] or [n, D]. With any other D than the size of `shapes`, the
            optimizer has no workers, and serves only to read options and to try a schedule.
        shapes: The shapes of the parameters in x, by name.
        create: Creates one worker's instance.
    """

    def __init__(self, x: Tensor, shapes: Mapping[str, torch.Size], create: Create):
        self._x = x
        self._skipped = np.zeros((len(torch.atleast_2d(x)), len(shapes)), dtype=bool)
        fits = x.shape[-1] == sum(shape.numel() for shape in shapes.values())
        self._workers = [_Worker(row, shapes, create) for row in torch.atleast_2d(x) if fits]
        if self._workers:
            first = self._workers[0].instance
        else:
            first = create({name: placeholder(len(shape)) for name, shape in shapes.items()})
        groups = [group | {"params": []} for group in _copied(options_of(first), x.device)]
        super().__init__(groups, first.defaults)
        self._applied = options_of(self)

    def step(self) -> None:  # type: ignore[override]
        """Step each worker, unless `step_without` leaves it out."""
        if self._x.grad is None or not self._workers:
            return
        self._apply_options()
        for row, gradient in enumerate(torch.atleast_2d(self._x.grad)):
            if not self._skipped[row].all():
                self._workers[row].step(gradient, self._skipped[row].tolist())

    def step_without(self, skipped: np.ndarray) -> None:
        """Step all but the `skipped` workers, bool [..., 1], or parameters, bool [..., P]."""
        self._skipped[:] = skipped
        try:
            self.step()
        finally:
            self._skipped[:] = False

    def state_dict(self) -> State:
        """Return the shared options, and each worker's state. Tensors are not copied."""
        self._apply_options()
        return {"param_groups": options_of(self), WORKERS: [w.state_dict() for w in self._workers]}

    def load_state_dict(self, state_dict: State) -> None:
        """Load a copy of a `state_dict` that has the same number of workers."""
        set_options(self, _copied(state_dict["param_groups"], self._x.device))
        self._applied = options_of(self)
        for worker, saved in zip(self._workers, state_dict[WORKERS], strict=True):
            worker.load_state_dict(saved)

    def states_of_group(self, index: int) -> list[State]:
        """Return all workers' states of the parameters in the group number `index`."""
        instances = [worker.instance for worker in self._workers]
        pairs = [(each, p) for each in instances for p in each.param_groups[index]["params"]]
        return [each.state[p] for each, p in pairs if p in each.state]

    def restart_not_finite(self) -> None:
        """Give a new instance to each worker whose state is not finite.

        Zeros cannot replace single values here: a preconditioner of zeros would stop training.
        """
        for worker in self._workers:
            if not all(map(_is_finite, tree_leaves(worker.state_dict()["state"]))):
                worker.restart()
                set_options(worker.instance, _copied(self._applied, self._x.device))

    def _apply_options(self) -> None:
        """Pass the options that have changed to all instances.

        The other options are left alone, because an instance may count its steps in its groups.
        """
        for index, applied in enumerate(self._applied):
            changed = {
                name: value
                for name, value in self.param_groups[index].items()
                if name != "params" and not (name in applied and _are_equal(applied[name], value))
            }
            applied.update(changed)
            for worker in self._workers:
                worker.instance.param_groups[index].update(changed)


class _Worker:
    """One worker's optimizer `instance`, for views of the flat parameters `x`, [D]."""

    def __init__(self, x: Tensor, shapes: Mapping[str, torch.Size], create: Create):
        self._x, self._create = x, create
        self._sizes = [shape.numel() for shape in shapes.values()]
        self._parameters = {
            name: nn.Parameter(part.view(shape))
            for (name, shape), part in zip(shapes.items(), x.split(self._sizes), strict=True)
        }
        self.restart()

    def restart(self) -> None:
        """Create the instance in its initial state."""
        self.instance = self._create(self._parameters)

    def step(self, gradient: Tensor, skipped: Sequence[bool]) -> None:
        """Step the instance with the flat `gradient`, [D], except for the `skipped` parameters."""
        parameters = self._parameters.values()
        parts = gradient.split(self._sizes)
        for parameter, part, is_skipped in zip(parameters, parts, skipped, strict=True):
            parameter.grad = None if is_skipped else part.view_as(parameter)
        try:
            with torch.no_grad():
                self.instance.step()
        except torch.linalg.LinAlgError:
            if gradient.isfinite().all():
                raise
            self._x.fill_(math.nan)  # as with other optimizers, so that the worker is repaired
        for parameter in parameters:
            parameter.grad = None

    def state_dict(self) -> State:
        """Return the options, the state of each parameter by name, and any other state."""
        state = self.instance.state
        return {
            "param_groups": options_of(self.instance),
            "state": {name: dict(state[p]) for name, p in self._parameters.items() if p in state},
            "other": {key: value for key, value in state.items() if not isinstance(key, Tensor)},
        }

    def load_state_dict(self, saved: State) -> None:
        """Load a copy of `saved`. Unlike torch's method, this keeps the dtype of each tensor."""
        saved, instance = _copied(saved, self._x.device), self.instance
        for group, options in zip(instance.param_groups, saved["param_groups"], strict=True):
            parameters = group["params"]
            group.clear()
            group.update(options, params=parameters)
        instance.state.clear()
        instance.state.update({self._parameters[n]: state for n, state in saved["state"].items()})
        instance.state.update(saved["other"])


def placeholder(dimensions: int = 2) -> Tensor:
    """Return a small parameter, for an optimizer that is created only to read its options."""
    return nn.Parameter(torch.zeros((2,) * dimensions))


def with_workers(state_dict: State, rows: Sequence[int]) -> State:
    """Return the state_dict of a `ShapedOptimizer` whose worker i has the state of `rows[i]`."""
    return state_dict | {WORKERS: [state_dict[WORKERS][row] for row in rows]}


def _copied(state: Any, device: torch.device) -> Any:
    """Return a copy of `state` on `device`. Scalars stay where they are, as torch's counters do."""
    return tree_map_only(
        Tensor, lambda t: t.detach().to(device if t.dim() else t.device, copy=True), state
    )


def _are_equal(a: Any, b: Any) -> bool:
    if a is b or not (isinstance(a, Tensor) and isinstance(b, Tensor)):
        return a is b or a == b
    return torch.equal(a.cpu(), b.cpu())


def _is_finite(value: Any) -> bool:
    if isinstance(value, Tensor):
        return bool(value.isfinite().all())
    return not isinstance(value, float) or math.isfinite(value)
