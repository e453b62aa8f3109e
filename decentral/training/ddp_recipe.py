"""Converts the settings of DDP for workers that take their own steps: `algorithm.ddp_recipe`.

The workers first average their gradients, as DDP does. After this warm-up, each of the n workers
steps with its own gradient g, whose square is about n times that of the mean gradient. Longer steps
are safe only if their noise is averaged soon, so the recipe counts the k workers that mix:

    k = min(n, 1.5 n_W(0.95)), with the effective number of neighbours n_W of the method's steps

    Adam:       v <- beta v + (1 - beta) g^2 / k,    beta = min(beta2^(1/n), max(beta2, 0.999))
                v <- v n / k at the end of the warm-up
    clipping:   g <- c g, and then each parameter's gradient is clipped to clip_norm
                c <- min(1, sqrt(k) clip_norm / ||g||) for the next step, with the unscaled g

The exponent of beta2 has n, because k was worse for a transformer and hardly better for an MLP.
If k < n and the optimizer is not Adam, c has clip_norm in place of sqrt(k) clip_norm.
This is a heuristic of this project; benchmarks/methods/ddp_recipe.py measures it on small models.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.core.comm import Comm, accumulation_dtype
from decentral.core.mixing import Mixing
from decentral.core.norms import norm
from decentral.core.reduction import Reduction, clip_coefficient
from decentral.core.replica import Replica
from decentral.core.rule import StepRule
from decentral.topology.theory import effective_neighbours_of_method
from decentral.training.parameter_steps import ParameterSteps
from decentral.training.shaped_optimizer import ShapedOptimizer
from decentral.training.worker_optimizer import steps_of
from decentral.utils.messages import say_once

# A key of each parameter group, so that it is saved and copied with the optimizer's state. Its
# value is the pair (n, k) of the last step, or (0, 0) during the warm-up.
CONVERTED_FOR = "decentral_converted_for"
COEFFICIENT = "clip_coefficient"  # the key of c in the replica's state, [..., 1]
MAX_BETA2 = 0.999  # to which the conversion raises a lower beta2
GAMMA, MARGIN = 0.95, 1.5  # k = min(n, MARGIN n_W(GAMMA)); chosen with two small tasks


class AveragingPattern(NamedTuple):
    """When the workers of a method average.

    Attributes:
        period: The number of steps between global averages, or None if there are none.
        gossip_period: The same for averages with neighbours.
    """

    period: int | None
    gossip_period: int | None

    def mixing_workers(self, workers: int, mixing: Mixing | None) -> float:
        """Return k for a number of present `workers`, who gossip with the matrices of `mixing`."""
        matrices = () if mixing is None or self.gossip_period is None else mixing.matrices
        neighbours = effective_neighbours_of_method(
            workers, matrices, GAMMA, self.period, self.gossip_period or 1
        )
        return min(workers, MARGIN * neighbours)


class DdpRecipe:
    """The warm-up of one replica, and the conversion of its optimizer.

    Args:
        warmup_steps: The number of steps of the warm-up.
        warmup_rule: The step rule of the warm-up, which averages gradients.
        pattern: When workers average after the warm-up.
        optimizer: The local optimizer.
        nested: Optimizers inside `optimizer` that hold its state.
        prints: Whether this process tells the user about k.
    """

    def __init__(
        self,
        warmup_steps: int,
        warmup_rule: StepRule,
        pattern: AveragingPattern,
        optimizer: Optimizer,
        nested: Sequence[Optimizer] = (),
        prints: bool = True,
    ):
        self.warmup_steps = warmup_steps
        self.warmup_rule = warmup_rule
        self._pattern = pattern
        self._last_count: tuple[int, Mixing | None, float] | None = None  # n, its matrices, and k
        self._optimizer = optimizer
        self._nested = nested
        self._prints = prints
        for group in optimizer.param_groups:  # torch.distributed.checkpoint loads only known keys
            group.setdefault(CONVERTED_FOR, (0, 0))

    @property
    def has_switched(self) -> bool:
        """Whether a step after the warm-up has begun. A longer run does not return to it."""
        return self._optimizer.param_groups[0].get(CONVERTED_FOR, (0, 0))[0] > 0

    def is_warmup(self, step: int) -> bool:
        """Return whether the current or a later `step` averages gradients."""
        return step < self.warmup_steps and not self.has_switched

    def start(self, replica: Replica) -> None:
        """Add the clipping coefficient to `replica.state`, if the run clips."""
        if replica.passes.gradient.reduction.clip_norm is not None:
            x = replica.x
            dtype = accumulation_dtype(x.dtype)
            replica.state[COEFFICIENT] = x.new_ones(*x.shape[:-1], 1, dtype=dtype)

    @contextmanager
    def following(self, replica: Replica, step: int) -> Iterator[None]:
        """Within the context, `replica` clips and steps as the recipe prescribes for `step`."""
        reduction = replica.passes.gradient.reduction
        if self.is_warmup(step):
            yield
            if reduction.clip_norm is not None and reduction.length is not None:
                update_coefficient_(
                    replica.state[COEFFICIENT], reduction.length, reduction.clip_norm
                )
            return
        if not self.has_switched:
            replica.comm.free_buffers()  # later exchanges cannot reuse the warm-up's buffers
        clipping = None
        if reduction.clip_norm is not None:
            clipping = DelayedClipping(reduction, replica.state[COEFFICIENT], replica.shapes)
        steps = steps_of(replica) if steps_of(replica).is_separate else None
        k = self.mixing_workers(replica.comm)
        reduction.delayed_clipping = clipping
        try:
            with self.converted(replica.comm.n, k, steps):
                yield
        finally:
            reduction.delayed_clipping = None
        if clipping is not None:
            clipping.finish(self.clipping_factor(replica.comm.n, k))

    def mixing_workers(self, comm: Comm) -> float:
        """Return k for the workers that `comm` connects, and print a new k below n."""
        workers = comm.n
        if workers == 1:
            return workers
        mixing = None if self._pattern.gossip_period is None else comm.mixing
        if self._last_count is None or self._last_count[:2] != (workers, mixing):
            k = self._pattern.mixing_workers(workers, mixing)
            self._last_count = workers, mixing, k
            if k < workers and self._prints:
                say_once(f"ddp_recipe: counts k = {k:.3g} of {workers} workers, who mix slowly")
        return self._last_count[2]

    def clipping_factor(self, workers: int, k: float) -> float:
        """Return the multiple of `clip_norm` to which a worker's whole gradient is scaled."""
        # Without Adam's normalization, the limit sets the length of a step.
        if k < workers and not all(map(is_adam, self._optimizer.param_groups)):
            return 1.0
        return math.sqrt(k)

    @contextmanager
    def converted(
        self, workers: int, k: float, separate: ParameterSteps | None = None
    ) -> Iterator[None]:
        """Let Adam take a step after the warm-up. Outside the context it has the user's options.

        Adam keeps k v as its second moment, so a fused kernel needs only other options.

        Args:
            workers: The number of present workers, n.
            k: The result of `mixing_workers`.
            separate: Has the step counts, if they differ between workers or parameters.
        """
        originals = []
        for index, group in enumerate(self._optimizer.param_groups):
            before = group.get(CONVERTED_FOR, (0, 0))[0] or 1
            group[CONVERTED_FOR] = workers, k
            if not is_adam(group):
                continue
            if before != workers:
                states_of = self._states if separate is None else separate.states_of_group
                for state in states_of(index):
                    _convert_state(state, float(group["betas"][1]), before, workers)
            options = _converted_options(group, workers, k)
            originals.append((group, {key: group[key] for key in options}))
            group.update(options)
        try:
            yield
        finally:
            for group, options in originals:
                group.update(options)

    def _states(self, index: int) -> list[dict[str, Any]]:
        """Return the state of each parameter in the group number `index`."""
        if isinstance(self._optimizer, ShapedOptimizer):
            return self._optimizer.states_of_group(index)
        parameters = self._optimizer.param_groups[index]["params"]
        states = [each.state for each in (self._optimizer, *self._nested)]
        return [state[p] for state in states for p in parameters if p in state]


def is_adam(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has the options of torch's Adam or AdamW."""
    return "amsgrad" in group and "decoupled_weight_decay" in group


def unconverted_note(groups: Sequence[Mapping[str, Any]], clips: bool = False) -> str | None:
    """Return a message if some of the parameter `groups` keep their settings, or else None.

    `clips` says whether the recipe clips the gradients.
    """
    if all(map(is_adam, groups)):
        return None
    note = "ddp_recipe converts only torch's Adam and AdamW; other optimizers keep their settings"
    if not clips:
        return note
    return (
        f"{note}. After the warm-up, each of the n workers clips its gradient to sqrt(n) times"
        " clip_norm, which allows longer steps, or to clip_norm if the recipe counts k < n workers"
    )


def longer_beta2(beta2: float, workers: int) -> float:
    """Return the beta2 with which a worker averages as many samples as DDP, up to a limit."""
    return min(beta2 ** (1 / workers), max(beta2, MAX_BETA2))


def _converted_options(group: Mapping[str, Any], workers: int, k: float) -> dict[str, Any]:
    """Return the options with which Adam steps as if its second moment took g^2 / `k`."""
    root = math.sqrt(k)
    beta1, beta2 = group["betas"]
    options = {
        "lr": group["lr"] * root,
        "eps": group["eps"] * root,
        "betas": (beta1, longer_beta2(beta2, workers)),
    }
    if group["decoupled_weight_decay"]:  # AdamW multiplies it by the rate
        options["weight_decay"] = group["weight_decay"] / root
    return options


def _convert_state(state: Mapping[str, Any], beta2: float, before: int, workers: int) -> None:
    """Rescale Adam's `state` from `before` to `workers`, to keep its bias-corrected v k / n."""
    if "exp_avg_sq" not in state:
        return
    steps = max(1, int(state["step"]))
    old, new = (n * (1 - longer_beta2(beta2, n) ** steps) for n in (before, workers))
    for name in state.keys() & {"exp_avg_sq", "max_exp_avg_sq"}:
        state[name].mul_(new / old)


def update_coefficient_(coefficient: Tensor, length: Tensor, max_norm: float) -> None:
    """Set `coefficient` for a gradient of the norm `length`, [..., 1], if that is finite."""
    coefficient.copy_(
        torch.where(length.isfinite(), clip_coefficient(length, max_norm), coefficient)
    )


class DelayedClipping:
    """Clips the gradient of one step after the warm-up, in any number of parts.

    Args:
        reduction: Provides `clip_norm`, and sums over the shards of a worker.
        coefficient: The coefficient c of the previous step, [..., 1]. `finish` updates it.
        shapes: The shapes of the parameters, or of this process's shards.
    """

    def __init__(self, reduction: Reduction, coefficient: Tensor, shapes: Sequence[torch.Size]):
        assert reduction.clip_norm is not None, "the run clips"
        self._clip_norm = reduction.clip_norm
        self._sum_shards = reduction.sum_shards
        self._coefficient = coefficient
        self._sizes = [shape.numel() for shape in shapes]
        self._norms = coefficient.new_zeros(*coefficient.shape[:-1], len(shapes))

    def __call__(self, part: Tensor, parameters: slice) -> Tensor:
        """Clip `part`, the gradient of the `parameters` with these indices, in place.

        Returns:
            The squared norm of `part` before clipping, float64 [...].
        """
        gradients = part.split(self._sizes[parameters], dim=-1)
        norms = local = torch.stack([norm(gradient) for gradient in gradients], dim=-1)
        if self._sum_shards is not None:
            norms = self._sum_shards(local.square()).sqrt()
        self._norms[..., parameters] = norms
        factors = self._coefficient * clip_coefficient(self._coefficient * norms, self._clip_norm)
        if not (factors.is_cpu and (factors == 1).all()):  # a GPU would have to wait
            for gradient, factor in zip(gradients, factors.split(1, dim=-1), strict=True):
                gradient.mul_(factor)
        return local.double().square().sum(dim=-1)

    def finish(self, factor: float) -> None:
        """Set the next step's coefficient for the limit `factor` * `clip_norm`, after all parts."""
        length = norm(self._norms).unsqueeze(-1) / factor
        update_coefficient_(self._coefficient, length, self._clip_norm)
