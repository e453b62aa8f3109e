"""The local optimizer of a run or a wrapped loop: with a schedule, and with skipped steps.

Workers skip steps with `participation` or `pace`, and when their gradient overflows in float16.
Each worker must step as its own optimizer would, so from the first skipped worker or parameter on,
parameter_steps.py takes all steps.
"""

import warnings
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.config.scaling import Rescale
from decentral.core.comm import Comm
from decentral.core.gradient import Gradient
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.replica import Replica
from decentral.core.segment import Segment
from decentral.training.group_options import scheduled_options, set_options
from decentral.training.model.loss_scaling import LossScaling
from decentral.training.parameter_steps import ParameterSteps, nonzero_parameters
from decentral.training.shaped_optimizer import ShapedOptimizer
from decentral.training.unused_by_all import UnusedByAll


class WorkerOptimizer(LocalOptimizer):
    """Computes gradients and applies a torch optimizer to the flat parameters.

    Args:
        gradient: The parameters and the function that computes their gradient.
        make_optimizer: Creates the torch optimizer for a list of tensors.
        make_scheduler: Creates the learning rate scheduler for that optimizer.
        counted: The part of the parameters that counts in norms. See `Passes`.
        scaling: The loss scaling of `gradient`, if it has one.
        rescale: Adapts the options to the number of present workers, in an elastic run.

    Attributes:
        steps: Steps the optimizer if workers or parameters are skipped.
        decays_unused: Whether a parameter without a gradient gets weight decay, in a step that it
            takes because the direction of a step rule is nonzero for it.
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
        super().__init__(gradient, make_optimizer, counted)
        self.scaling = scaling
        self._initial_options = scheduled_options(self.optimizer)
        self.schedule_lead = 0
        self.scheduler = make_scheduler(self.optimizer) if make_scheduler else None
        self.steps = ParameterSteps(self.optimizer, gradient.parameters, gradient.layout)
        self.decays_unused = True
        self._unused_by_all = UnusedByAll(gradient) if gradient.reduction.finds_unused else None
        self._make_scheduler = make_scheduler
        self._rescale = rescale
        self._has_applied_new_lr = False
        self._unscaled: list[dict[str, Any]] = []  # the options that `_scale` has replaced

    @property
    def overflowed(self) -> Tensor | None:
        return None if self.scaling is None else self.scaling.overflowed

    def prepare_common_step(self, mean: Tensor, comm: Comm, step: int) -> None:
        """Skip only the parameters that no worker has used."""
        if self._unused_by_all is not None:
            self._unused_by_all(mean, comm, step)

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        state["scheduler"] = self.scheduler.state_dict() if self.scheduler else None
        if self.steps.is_separate:
            state["parameter_steps"] = self.steps.state_dict()
        if self.schedule_lead:
            state["schedule_lead"] = self.schedule_lead
        if self.scaling is not None:
            state["loss_scaling"] = self.scaling.state_dict()
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        load_optimizer(self.optimizer, state["optimizer"])
        self.steps.load_state_dict(state.get("parameter_steps", {}))
        if self.scaling is not None:
            self.scaling.load_state_dict(state["loss_scaling"])
        if self.scheduler is not None:
            self.scheduler.load_state_dict(state["scheduler"])
        self.schedule_lead = state.get("schedule_lead", 0)

    def descend(
        self, direction: Tensor, is_gradient: bool = False, skips: Tensor | None = None
    ) -> None:
        """Step the optimizer with `direction` as the gradient, unless that has overflowed.

        Args:
            direction: The direction of the step, [..., D].
            is_gradient: Whether `direction` is the computed gradient, to which nothing was added.
            skips: The workers that stay as they are, bool [...].
        """
        self._x.grad = direction.contiguous()
        if self.scaling is not None:
            skips = self.scaling.overflowed if skips is None else skips | self.scaling.overflowed
        idle = np.zeros(1, dtype=bool) if skips is None else skips.unsqueeze(-1).cpu().numpy()
        if (unused := self.skipped_parameters()) is not None:
            self._step_without(unused, idle, is_gradient)
        elif idle.any():
            self._step_without(self._no_parameters(), idle, is_gradient)
        else:
            self.optimizer.step()
        if self.scaling is not None:
            self.scaling.update()

    def skipped_parameters(self) -> np.ndarray | None:
        """Return the parameters without a gradient, bool [..., P], or None for a plain step."""
        unused = self.passes.gradient.reduction.unused
        if unused is not None and unused.any():
            return unused
        return self._no_parameters() if self.steps.is_separate else None

    def _no_parameters(self) -> np.ndarray:
        return np.zeros((*self._x.shape[:-1], len(self.passes.gradient.layout.shapes)), dtype=bool)

    def _step_without(self, unused: np.ndarray, idle: np.ndarray, is_gradient: bool) -> None:
        """Step without the `idle` workers, and the `unused` parameters whose direction is 0."""
        gradient = self.passes.gradient
        moved = np.zeros_like(unused)
        # A worker's other processes may step their gradient in ranges, without this collective.
        if not is_gradient and unused.any():
            assert self._x.grad is not None, "`descend` sets it"
            moved = nonzero_parameters(self._x.grad, gradient.layout, unused)
            moved = gradient.reduction.on_any_process(moved)
        self.steps.separate()
        self.steps.step(unused & ~moved | idle, None if self.decays_unused else moved)

    @contextmanager
    def following(self, segment: Segment) -> Iterator[None]:
        """Within the context, use the options for the progress and the workers of `segment`."""
        if segment.has_new_lr and not self._has_applied_new_lr:
            self._restart_schedule(segment.start)
            self._has_applied_new_lr = True
        self._move_schedule(segment, segment.start)
        if (reduce := segment.reduce_lr) is not None:
            set_options(
                self.optimizer, [{"lr": reduce(each["lr"])} for each in self._initial_options]
            )
        self._scale(segment)
        try:
            yield
        finally:
            self._unscale()

    def step_schedule(self, segment: Segment, step: int) -> None:
        if self.scheduler is None:
            return
        self._unscale()  # many schedulers compute the next rate from the current one
        self.schedule_lead -= 1
        self._move_schedule(segment, step + 1)
        self._scale(segment)

    def _restart_schedule(self, finished: int) -> None:
        """Return to the configured rates and the schedule's start, after `finished` steps."""
        set_options(self.optimizer, self._initial_options)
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
            set_options(self.optimizer, self._unscaled)
            self._unscaled = []

    def start_step(self, step: int, comm: Comm, correction: Tensor | None) -> Callable[[], None]:
        skips = None if self.passes.weights is None else self.passes.weights == 0
        if skips is not None and skips.all():
            self.passes.count(self._x.new_zeros(skips.shape), step, comm)
            return self._create_state if step == 0 else lambda: None
        if skips is None or not skips.any():
            skips = None
            self.passes.compute_gradient(step, comm)
        else:
            self.passes.compute_gradient(step, comm, (~skips).nonzero().flatten().tolist())
        is_plain = correction is None and skips is None and self.scaling is None
        if is_plain and self.skipped_parameters() is None:
            return self.optimizer.step
        gradient = self.passes.gradient.value
        direction = gradient if correction is None else gradient + correction
        return partial(self.descend, direction, correction is None, skips)

    def _create_state(self) -> None:
        """Give the optimizer a state without a step, because joining workers average the states."""
        if self.passes.gradient.reduction.finds_unused:  # otherwise it is a user's own optimizer
            self._step_without(self._no_parameters(), np.ones(1, dtype=bool), is_gradient=True)


def steps_of(replica: Replica) -> ParameterSteps:
    """Return the step counts of a replica that has a `WorkerOptimizer`."""
    return cast(WorkerOptimizer, replica.local_optimizer).steps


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
