"""The local optimizer of a replica, including workers that skip steps.

They do so with `participation` or `pace`, and when their gradient overflows in float16.
Each worker must step as its own optimizer would. Adam's bias correction depends on the number of
steps that this worker has taken, but the optimizer of stacked workers has one counter for all.
A `ShapedOptimizer` has an instance for each worker, so it simply leaves out those that skip.
Once a parameter has had no gradient, parameter_steps.py takes all steps.
"""

import warnings
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.config.scaling import Rescale
from decentral.network.comm import Comm
from decentral.training.interfaces import Gradient
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.parameter_steps import ParameterSteps, has_counter, nonzero_parameters
from decentral.training.passes import Passes
from decentral.training.segment import Segment
from decentral.training.shaped_optimizer import ShapedOptimizer

# The options that a schedule may change. A parameter group may also hold an optimizer's counters.
SCHEDULED = "lr", "momentum", "betas", "weight_decay"


class LocalOptimizer:
    """Computes gradients and applies a torch optimizer to the flat parameters.

    Args:
        gradient: The parameters and the function that computes their gradient.
        make_optimizer: Creates the torch optimizer for a list of tensors.
        make_scheduler: Creates the learning rate scheduler for that optimizer.
        counted: The part of the parameters that counts in norms. See `Passes`.
        scaling: The loss scaling of `gradient`, if it has one.
        rescale: Adapts the options to the number of present workers, in an elastic run.

    Attributes:
        steps: Steps the optimizer if parameters have no gradient.
        decays_unused: Whether a parameter without a gradient gets weight decay, in a step that it
            takes because the direction of a step rule is nonzero for it.
        steps_taken: Number of steps of each worker, int64 [...], or None while none has skipped.
        schedule_lead: The position of the schedule minus the number of finished steps.
    """

    def __init__(
        self,
        gradient: Gradient,
        make_optimizer: Callable[[list[Tensor]], Optimizer],
        make_scheduler: Callable[[Optimizer], Any] | None = None,
        counted: slice = slice(None),
        scaling: LossScaling | None = None,
        rescale: Rescale | None = None,
    ):
        self.scaling = scaling
        self.passes = Passes(gradient, counted)
        self.optimizer = make_optimizer([gradient.parameters])
        self._initial_options = [
            {key: group[key] for key in SCHEDULED if key in group}
            for group in self.optimizer.param_groups
        ]
        self.schedule_lead = 0
        self.scheduler = make_scheduler(self.optimizer) if make_scheduler else None
        self.steps_taken: Tensor | None = None
        self.steps = ParameterSteps(self.optimizer, gradient.parameters, gradient.layout)
        self.decays_unused = True
        self._x = gradient.parameters
        self._buffers = [gradient.buffers, *gradient.counters.values()]
        self._make_optimizer = make_optimizer
        self._make_scheduler = make_scheduler
        self._rescale = rescale
        self._has_applied_new_lr = False
        self._unscaled: list[dict[str, Any]] = []  # the options that `_scale` has replaced

    def descend(self, direction: Tensor, is_gradient: bool = False) -> None:
        """Step the optimizer with `direction` as the gradient, unless that has overflowed.

        `is_gradient` says that `direction` is the computed gradient, to which nothing was added.
        """
        unused = self.skipped_parameters()
        if self.scaling is None:
            if unused is None:
                self._step(direction)
            else:
                self._step_separately(direction, is_gradient, unused)
            return
        skips, taken, x = self.scaling.overflowed, self._step_counts(), self._x
        if unused is not None:
            self._step_separately(direction, is_gradient, unused, skips)
        elif isinstance(self.optimizer, ShapedOptimizer):
            self._step_without(skips, direction)
        elif not any(self.optimizer.state.values()) and skips.any():
            self._create_state(skips, direction)
        elif x.dim() > 1 and any(self.optimizer.state.values()):
            _step_each(self.optimizer, self._make_optimizer, x, direction, taken, ~skips)
        elif not skips.any():
            if not taken.any():
                _forget_blank_state(self.optimizer)
            self._step(direction)
        taken.add_(~skips)
        self.scaling.update()

    def skipped_parameters(self) -> np.ndarray | None:
        """Return the parameters without a gradient, bool [..., P], or None for a plain step."""
        gradient = self.passes.gradient
        unused = gradient.reduction.unused
        if unused is not None and unused.any():
            return unused
        if self.steps.is_separate:
            return np.zeros((*self._x.shape[:-1], len(gradient.layout.shapes)), dtype=bool)
        return None

    def _step_separately(
        self, direction: Tensor, is_gradient: bool, unused: np.ndarray, skips: Tensor | None = None
    ) -> None:
        """Step without the workers in `skips`, and the `unused` parameters whose direction is 0."""
        gradient = self.passes.gradient
        moved = np.zeros_like(unused)
        # A worker's other processes may step their gradient in ranges, without this collective.
        if not is_gradient and unused.any():
            moved = nonzero_parameters(direction, gradient.layout, unused)
            moved = gradient.reduction.on_any_process(moved)
        skipped = unused & ~moved
        if skips is not None:
            skipped |= skips.unsqueeze(-1).cpu().numpy()
        self._x.grad = direction.contiguous()
        self.steps.separate(self.steps_taken)
        self.steps.step(skipped, None if self.decays_unused else moved)

    def _step(self, direction: Tensor) -> None:
        self._x.grad = direction.contiguous()
        self.optimizer.step()

    def _step_without(self, skips: Tensor, direction: Tensor) -> None:
        assert isinstance(self.optimizer, ShapedOptimizer), "others step all workers at once"
        self._x.grad = direction.contiguous()
        self.optimizer.step_without(skips.unsqueeze(-1).cpu().numpy())

    def _create_state(self, skips: Tensor, direction: Tensor) -> None:
        """Take the first step, after which all workers need a state, and undo it for `skips`."""
        undo = _prepare_undo(skips, [self._x], self.optimizer.state)
        self._step(direction)
        undo()
        for state in self.optimizer.state.values():
            if isinstance(count := state.get("step"), Tensor) and skips.all():
                count -= 1

    @contextmanager
    def following(self, segment: Segment) -> Iterator[None]:
        """Within the context, use the options for the progress and the workers of `segment`."""
        if segment.has_new_lr and not self._has_applied_new_lr:
            self._restart_schedule(segment.start)
            self._has_applied_new_lr = True
        self._move_schedule(segment, segment.start)
        self._scale(segment)
        try:
            yield
        finally:
            self._unscale()

    def step_schedule(self, segment: Segment, step: int) -> None:
        """Advance the learning-rate schedule past `step`, also if the optimizer has skipped it."""
        if self.scheduler is None:
            return
        self._unscale()  # many schedulers compute the next rate from the current one
        self.schedule_lead -= 1
        self._move_schedule(segment, step + 1)
        self._scale(segment)

    def _restart_schedule(self, finished: int) -> None:
        """Return to the configured rates and the schedule's start, after `finished` steps."""
        self._set_options(self._initial_options)
        if self._make_scheduler is None:
            return
        for group in self.optimizer.param_groups:
            group.pop("initial_lr", None)  # a scheduler would prefer it to `lr`
        self.scheduler = self._make_scheduler(self.optimizer)
        self.schedule_lead = -finished

    def _move_schedule(self, segment: Segment, finished: int) -> None:
        """Move the schedule to its position after `finished` steps."""
        if self.scheduler is None:
            return
        target = segment.schedule_position(finished)
        if target < finished + self.schedule_lead:
            # A resume has replaced `epochs` by `steps`, or the reverse.
            self._restart_schedule(finished)
        position = finished + self.schedule_lead
        self.schedule_lead = target - finished
        if target == position:
            return
        has_stepped = finished > segment.start and self.passes.weights is None
        if target == position + 1 and has_stepped and self.scaling is None:
            self.scheduler.step()
            return
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of")
            for _ in range(position, target):
                self.scheduler.step()

    def _scale(self, segment: Segment) -> None:
        """Adapt the options to the workers of `segment`, until `_unscale`."""
        if self._rescale is None or segment.order is None:
            return
        for group in self.optimizer.param_groups:
            scaled = self._rescale(group, len(segment.order.members))
            self._unscaled.append({key: group[key] for key in scaled})
            group.update(scaled)

    def _unscale(self) -> None:
        if self._unscaled:
            self._set_options(self._unscaled)
            self._unscaled = []

    def _set_options(self, options: Sequence[Mapping[str, Any]]) -> None:
        for group, values in zip(self.optimizer.param_groups, options, strict=True):
            group.update(values)

    def start_step(
        self, step: int, comm: Comm, correction: Tensor | None, counts_steps: bool
    ) -> Callable[[], None]:
        """Compute the gradient, and return a function that steps the workers that train in `step`.

        Args:
            step: The step whose batch is used.
            comm: Counts the computation for the simulated clock.
            correction: A term to add to the gradient, [..., D].
            counts_steps: Whether a single worker maintains `steps_taken`. Stacked ones always do.
        """
        if self.passes.weights is None:
            return self._start_plain_step(step, comm, correction)
        skips = self.passes.weights == 0
        if self._x.dim() > 1:
            return self._start_stacked_step(step, comm, correction, skips)
        taken = self._step_counts() if counts_steps else None
        if skips:
            return self._start_skipped_step(step, comm, skips)
        if taken is None:
            return self._start_plain_step(step, comm, correction)
        if not taken:
            _forget_blank_state(self.optimizer)
        apply = self._start_plain_step(step, comm, correction)

        def finish() -> None:
            apply()
            taken.add_(1)

        return finish

    def _start_plain_step(
        self, step: int, comm: Comm, correction: Tensor | None
    ) -> Callable[[], None]:
        """Compute the gradient, and return a function that takes the optimizer step.

        `correction`, if given, is added to the gradient.
        """
        self.passes.compute_gradient(step, comm)
        if correction is None and self.scaling is None and self.skipped_parameters() is None:
            return self.optimizer.step
        gradient = self.passes.gradient.value
        direction = gradient if correction is None else gradient + correction
        return partial(self.descend, direction, is_gradient=correction is None)

    def _start_stacked_step(
        self, step: int, comm: Comm, correction: Tensor | None, skips: Tensor
    ) -> Callable[[], None]:
        """Compute all simulated workers' gradients, and return a function that steps them.

        Workers marked in `skips`, bool [n], stay unchanged. `correction` is added to the gradient.
        """
        taken = self._step_counts()
        trains = ~skips
        is_shaped = isinstance(self.optimizer, ShapedOptimizer)
        is_together = not is_shaped and _can_step_together(self.optimizer, taken, trains)
        if is_together:
            state = {} if self.steps.is_separate else self.optimizer.state
            undo = _prepare_undo(skips, [self._x, *self._buffers], state)
        else:
            undo = _prepare_undo(skips, self._buffers, {})
        self.passes.compute_gradient(step, comm)
        gradient = self.passes.gradient.value
        direction = gradient if correction is None else gradient + correction
        if (unused := self.skipped_parameters()) is not None:
            apply = partial(self._step_separately, direction, correction is None, unused, skips)
        elif is_together:
            apply = partial(self.descend, direction)
        elif is_shaped:
            apply = partial(self._step_without, skips, direction)
        else:
            parts = self.optimizer, self._make_optimizer, self._x
            apply = partial(_step_each, *parts, direction, taken, trains)

        def finish() -> None:
            apply()
            undo()
            taken.add_(trains)

        return finish

    def _start_skipped_step(self, step: int, comm: Comm, skips: Tensor) -> Callable[[], None]:
        """Record a zero loss for a worker that skips `step`, and return a stand-in for its step.

        The returned function does nothing, except that it creates the optimizer's state in step 0.
        """
        self.passes.count(torch.zeros_like(skips, dtype=self._x.dtype), step, comm)
        if step > 0 or isinstance(self.optimizer, ShapedOptimizer):
            return lambda: None
        return partial(self._create_state, skips, torch.zeros_like(self._x))

    def _step_counts(self) -> Tensor:
        """Return the number of optimizer steps that each worker has taken, int64 [...]."""
        if self.steps_taken is None:
            taken = _steps_taken(self.optimizer)
            self.steps_taken = torch.full(self._x.shape[:-1], taken, device=self._x.device)
        return self.steps_taken


def load_optimizer(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Load a state dict, without casting scalars such as NAdam's to the parameters' dtype."""
    groups = saved["param_groups"]
    if not any(group.get("fused") for group in optimizer.param_groups):
        # The groups of a single worker were fused, but with more workers they are views with gaps.
        groups = [group | {"fused": None} if group.get("fused") else group for group in groups]
    with torch.optim.preserve_state_dtype_on_load(False):
        optimizer.load_state_dict(saved | {"param_groups": groups})
    if isinstance(optimizer, ShapedOptimizer):
        return
    parameters = [each for group in optimizer.param_groups for each in group["params"]]
    for index, values in saved["state"].items():
        state = optimizer.state[parameters[index]]
        for name, value in values.items():
            if name != "step" and isinstance(value, Tensor) and not value.dim():
                state[name] = value.to(state[name].device, copy=True)


def _prepare_undo(
    skips: Tensor, tensors: Sequence[Tensor], state: Mapping[Any, Mapping[str, Any]]
) -> Callable[[], None]:
    """Return a function that undoes the next step for the workers in `skips`, bool [...].

    The function restores their rows of `tensors` and of the optimizer's `state`. Their rows of any
    state that the step creates become 0.
    """

    def per_worker_tensors() -> dict[Any, Tensor]:
        entries = {(id(p), name): v for p, values in state.items() for name, v in values.items()}
        named = [*enumerate(tensors), *entries.items()]
        return {key: value for key, value in named if isinstance(value, Tensor) and value.dim()}

    before = {key: tensor[skips] for key, tensor in per_worker_tensors().items()}

    def undo() -> None:
        for key, tensor in per_worker_tensors().items():
            tensor[skips] = before.get(key, 0)

    return undo


def _steps_taken(optimizer: Optimizer) -> int:
    """Return the optimizer's step counter. Without one, return 1 if it has state, and else 0."""
    states = [state for state in optimizer.state.values() if state]
    return max((int(state.get("step", 1)) for state in states), default=0)


def _step_each(
    optimizer: Optimizer,
    make_optimizer: Callable[[list[Tensor]], Optimizer],
    x: Tensor,
    direction: Tensor,
    counts: Tensor,
    trains: Tensor,
) -> None:
    """Step the stacked workers that train, each with its own step count.

    Workers with equal counts step together, with a temporary optimizer for their rows.

    Args:
        optimizer: the optimizer of `x`. It supplies the options and holds the state.
        make_optimizer: the function that made it.
        x: the parameters, [n, D].
        direction: their gradient, [n, D].
        counts: the steps that each worker has taken before this one, int64 [n].
        trains: which workers take this step, bool [n].
    """
    if not has_counter(optimizer):
        counts = counts.clamp(max=1)
    for count in counts[trains].unique().tolist():
        rows = (trains & (counts == count)).nonzero().flatten()
        part = x[rows]
        part.grad = direction[rows]
        stepper = make_optimizer([part])
        pairs: list[tuple[Tensor, Tensor]] = []
        for group, row_group in zip(optimizer.param_groups, stepper.param_groups, strict=True):
            row_group.update({name: value for name, value in group.items() if name != "params"})
            pairs += zip(group["params"], row_group["params"], strict=True)
        for whole, selected in pairs:
            state = optimizer.state.get(whole, {})
            if count or "step" in state:  # see `_forget_blank_state`
                stepper.state[selected] = {
                    name: torch.full_like(value, count) if name == "step" else value[rows]
                    for name, value in state.items()
                }
        stepper.step()
        x[rows] = part
        for whole, selected in pairs:
            for name, value in stepper.state[selected].items():
                if name != "step":
                    optimizer.state[whole][name][rows] = value


def _can_step_together(optimizer: Optimizer, counts: Tensor, trains: Tensor) -> bool:
    """Return whether a single `optimizer.step()` is correct for all simulated workers that train.

    `counts` holds the number of steps that each worker has taken, which matters for Adam's bias
    correction, for example. `trains`, bool [n], marks the workers that take this step.
    """
    if not counts.any() or not any(optimizer.state.values()):
        return True
    return not has_counter(optimizer) and bool(counts[trains].all())


def _forget_blank_state(optimizer: Optimizer) -> None:
    """Clear the placeholder optimizer state of a worker that is about to take its first step.

    Only states without a step counter are cleared. SGD, for example, recognizes its first step by
    the missing state, and then applies no dampening.
    """
    for state in optimizer.state.values():
        if "step" not in state:
            state.clear()
