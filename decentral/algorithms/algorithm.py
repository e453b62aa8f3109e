"""`Algorithm`, the object that `algorithm.name` in a config selects."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch

from decentral.algorithms.rules.parallel import Parallel, QuantizedParallel
from decentral.algorithms.schedules import Adaptive
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.averaging.models import ModelAverage
from decentral.core.comm import Averaging, Comm
from decentral.core.extensions import Extension
from decentral.core.keys import Keys
from decentral.core.method import Method
from decentral.core.mixing import Mixing
from decentral.core.replica import AveragingOptions
from decentral.core.rule import RuleState, StepRule
from decentral.core.schedules import Every, Never, Schedule
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError
from decentral.network.averaging.encoded import start_change
from decentral.network.averaging.models import (
    Exact,
    ExactGossip,
    QuantizedGossip,
    QuantizedMean,
    WireGossip,
)
from decentral.network.codecs.compression import Rotated
from decentral.network.codecs.encoding import Compressor
from decentral.network.codecs.quantization import (
    BFLOAT16_BITS,
    MessageBits,
    compile_codec,
    is_worth_compiling,
)
from decentral.network.faults import Faults
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.ddp_recipe import AveragingPattern, DdpRecipe
from decentral.training.interfaces import Outer
from decentral.training.recovery import Repair
from decentral.training.rule_attributes import RuleAttributes
from decentral.training.worker_optimizer import WorkerOptimizer

DDP_WARMUP = 0.1  # the default share of a run


@dataclass(frozen=True)
class Algorithm(Method):
    """A training method: a step rule, a schedule of global averages, and optional parts.

    Attributes:
        rule: Defines what a worker does in one step.
        between: Whom a worker averages with between global averages: `Averaging.NEIGHBOURS` or
            `Averaging.NOBODY`.
        schedule: Decides which steps end in a global average. By default, none does.
        outer: The outer optimizer, which steps towards each global average. If None, workers
            adopt the average itself.
        wire: The codec with which neighbours send their models. If None, they are not encoded.
        gossip_period: Number of steps between two averages with neighbours.
        source: The paper of the method, if it differs from the step rule's.
        name: The name of the method, for messages.
        clip_changes: Limits a worker's change since the last global average, tensor by tensor. A
            change whose norm exceeds this multiple of the median over all workers is scaled down
            to the median. If None, nothing is clipped.
        bits: Quantizes each worker's difference from the last global average to this number of
            bits, for gossip and for global averages. If None, whole models are sent.
        overlap: Whether an average travels while the following gradients are computed.
        ddp_warmup: The warm-up of `ddp_recipe`, in steps, or as a share of the run if it is below
            1. If None, the method does not follow that recipe.
    """

    rule: StepRule | AsynchronousRule
    outer: Outer | None = None
    wire: Compressor | None = None
    gossip_period: int = 1
    source: str = ""
    name: str = ""
    clip_changes: float | None = None
    bits: MessageBits | None = None
    # Not False: stored runs name an object by its attributes that are not None.
    overlap: bool | None = None
    ddp_warmup: int | float | None = None

    def __post_init__(self) -> None:
        """Refuse a rule that sets a field of `keeps` on itself, where nothing would read it."""
        for name in RuleState._fields:
            if isinstance(getattr(self.rule, name, None), tuple | list | bool):
                raise UserError(
                    f"the rule {type(self.rule).__name__} has the attribute {name}; move it into"
                    f" keeps = decentral.algorithms.RuleState({name}=...), or rename it"
                )

    @property
    def warmup_method(self) -> Algorithm:
        """The method whose steps the warm-up of `ddp_recipe` takes."""
        return replace(parallel(self.bits), name="parallel_sgd", clip_changes=self.clip_changes)

    @property
    def averaging_pattern(self) -> AveragingPattern:
        """When workers average, for `ddp_recipe`. An adaptive schedule uses its first period."""
        schedule = self.schedule
        period = schedule.initial_period if isinstance(schedule, Adaptive) else schedule.period
        return AveragingPattern(period, self.gossip_period if self.needs_topology else None)

    def warmup_steps(self, steps: int) -> int:
        """Return how many of a run's `steps` are the warm-up of `ddp_recipe`, or 0 without it."""
        return steps_of_warmup(self.ddp_warmup or 0, steps)

    def recipe(
        self,
        steps: int,
        optimizer: torch.optim.Optimizer,
        nested: Sequence[torch.optim.Optimizer] = (),
        prints: bool = True,
    ) -> DdpRecipe | None:
        """Return the `DdpRecipe` of a replica in a run of `steps`, or None without `ddp_recipe`."""
        if self.ddp_warmup is None:
            return None
        rule = self.warmup_method.rule
        assert isinstance(rule, StepRule), "parallel_sgd is synchronous"
        warmup = self.warmup_steps(steps)
        return DdpRecipe(warmup, rule, self.averaging_pattern, optimizer, nested, prints)

    def averaging_options(self, **others: Any) -> AveragingOptions:
        """Return the options for a replica with this method's codecs and overlap, and `others`."""
        averages: dict[Averaging, ModelAverage] = {}
        if self.overlap:
            averages = {kind: Exact(kind) for kind in Averaging if kind.is_exact}
            gossip = ExactGossip() if self.wire is None else WireGossip(self.wire)
            averages[Averaging.NEIGHBOURS] = gossip
        if self.bits is not None:
            averages[Averaging.NEIGHBOURS] = QuantizedGossip(self.bits)
            averages[Averaging.EVERYONE] = QuantizedMean(self.bits, is_late=bool(self.overlap))
        if self.rule.custom_gossip is not None:
            averages[Averaging.NEIGHBOURS] = self.rule.custom_gossip
        return AveragingOptions(
            wire=self.wire,
            start_change=start_change,
            averages=averages,
            overlap=bool(self.overlap),
            quantizes=self.bits is not None,
            **others,
        )

    def replica(
        self,
        optimizer: WorkerOptimizer,
        comm: Comm,
        keys: Keys,
        options: AveragingOptions,
        repair: Repair,
        recipe: DdpRecipe | None = None,
        extensions: Sequence[Extension] = (),
    ) -> SynchronousReplica:
        """Build the replica of a run or of a wrapped loop. See `SynchronousReplica`."""
        rule = self.rule
        # A tracker or a correction is no reason for weight decay. The direction of other rules may
        # be a mean gradient, with which all workers must take the same step.
        optimizer.decays_unused = not rule.plain_sgd and rule.requires is None
        extensions = *extensions, RuleAttributes(rule, optimizer.passes.gradient.parameters.device)
        return SynchronousReplica(self, optimizer, comm, keys, options, repair, recipe, extensions)

    def compiles_codec(self, size: int, steps: int | None = None) -> bool:
        """Return whether `compile_codec` pays for `size` parameters, in `steps` steps if known."""
        if steps is not None and not self.needs_topology:
            period = self.rule.period or self.schedule.period or 1
            steps = self.warmup_steps(steps) + steps // period
        return self.quantized_bits not in (None, BFLOAT16_BITS) and is_worth_compiling(size, steps)

    def compile_codec(self, device: torch.device | str) -> None:
        """Compile the codec of `quantized_bits`. Call this while no other worker is waiting."""
        bits = self.quantized_bits
        assert bits is not None, "`compiles_codec` comes first"
        assert bits != BFLOAT16_BITS, "`compiles_codec` comes first"
        compile_codec(bits, device, contracting=not self.rule.averages_gradients)

    @property
    def codec(self) -> Compressor | None:
        """The codec of the rule or of `wire`, or None."""
        return getattr(self.rule, "wire", None) or getattr(self.rule, "compressor", self.wire)

    @property
    def quantized_bits(self) -> MessageBits | None:
        """The option `bits`, whether it applies to models, to their changes or to gradients."""
        if isinstance(self.codec, Rotated):
            return self.codec.quantizer.bits
        return self.rule.bits if isinstance(self.rule, QuantizedParallel) else self.bits

    def mixing(
        self,
        topology: Topology | None,
        faults: Faults | None = None,
        members: Sequence[int] | None = None,
    ) -> Mixing | None:
        """Build the mixing matrices of each step, or return None if there is no topology.

        `topology` connects the `members`: the sorted ids of the present workers, by default all.
        """
        if topology is None:
            return None
        return Mixing(
            topology,
            faults,
            members,
            turn_steps=self.gossip_period,
            sender_keeps=self.rule.requires == "column-stochastic",
            # Other rules must conserve sums in their state, or take a gradient before averaging.
            masks_non_finite=self.rule.plain_average,
        )

    @property
    def evaluations(self) -> int:
        """Number of loss evaluations per step of a gradient-free method. 0 for other methods."""
        return self.rule.evaluations

    @property
    def takes_weights(self) -> bool:
        """Whether the method's averages can weight each worker by its number of samples."""
        rule = self.rule
        return not self.needs_topology and (rule.plain_average or rule.takes_weights)

    @property
    def may_idle(self) -> bool:
        """Whether the method supports partial participation, which requires a fixed period."""
        has_rounds = not self.needs_topology and type(self.schedule) is Every
        return has_rounds and (self.rule.plain_average or self.rule.may_idle)

    @property
    def needs_one_lr(self) -> bool:
        """Whether all parameters must have the same learning rate."""
        return (
            self.rule.plain_sgd
            or self.rule.uses_lr
            or (self.outer is not None and self.outer.uses_lr)
        )


def gossip(rule: StepRule | AsynchronousRule, schedule: Schedule | None = None) -> Algorithm:
    """Build a method whose workers average with their neighbours."""
    return Algorithm(rule, Averaging.NEIGHBOURS, schedule or Never())


def local(schedule: Schedule, source: str, outer: Outer | None = None) -> Algorithm:
    """Build a method whose workers train alone between global averages.

    `source` cites the method's paper. `outer` is the optional outer optimizer.
    """
    return Algorithm(AdaptThenCombine(), Averaging.NOBODY, schedule, outer, source=source)


def parallel(bits: MessageBits | None) -> Algorithm:
    """Build the method whose workers average their gradients, optionally in `bits` bits."""
    rule = Parallel() if bits is None else QuantizedParallel(bits)
    return Algorithm(rule, Averaging.NOBODY)


def steps_of_warmup(warmup: int | float, steps: int) -> int:
    """Return the length of a `ddp_warmup`, which may be a share, in a run of `steps`."""
    return int(warmup) if warmup >= 1 else math.floor(round(warmup * steps, 6))


def with_ddp_recipe(
    method: Algorithm, is_set: bool | None, warmup: int | float | None
) -> Algorithm:
    """Return `method` with the options `ddp_recipe` (`is_set`) and `ddp_warmup`."""
    if is_set is None and warmup is not None:
        raise UserError(
            "is the warm-up of ddp_recipe; set ddp_recipe to true, or remove ddp_warmup",
            "algorithm.ddp_warmup",
        )
    if not is_set:
        return method
    return replace(method, ddp_warmup=DDP_WARMUP if warmup is None else warmup)
