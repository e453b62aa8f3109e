"""A method: the object that a name in a config stands for."""

from collections.abc import Sequence
from dataclasses import dataclass

from decentral.algorithms.rules.adapt_then_combine import AdaptThenCombine
from decentral.algorithms.schedules import Every, Never, Schedule
from decentral.network.faults import Faults
from decentral.network.mixing import Mixing
from decentral.released.programs import make_step_rule
from decentral.topology import Topology
from decentral.training.asynchronous import AsynchronousRule
from decentral.training.interfaces import Compressor, Outer
from decentral.training.rule import StepRule
from decentral.training.segment import Averaging


@dataclass(frozen=True)
class Algorithm:
    """A method: a step rule, who averages between global averages, and a schedule for these.

    outer: takes a step along each global average, instead of taking over the average itself.
    wire: the format in which neighbours send their models.
    gossip_period: neighbours average at every so many steps.
    source: the paper, if it is another one than the step rule's.
    clip_changes: what a worker has changed since the last average of all is scaled down to the
        median of all workers if it is more than so many times as large, tensor by tensor.
    """

    rule: StepRule | AsynchronousRule
    between: Averaging
    schedule: Schedule
    outer: Outer | None = None
    wire: Compressor | None = None
    gossip_period: int = 1
    source: str = ""
    name: str = ""
    clip_changes: float | None = None

    def __post_init__(self) -> None:
        make_step_rule(self.rule, StepRule)

    @property
    def needs_topology(self) -> bool:
        return self.between is Averaging.NEIGHBOURS

    def mixing(
        self,
        topology: Topology | None,
        faults: Faults | None = None,
        members: Sequence[int] | None = None,
    ) -> Mixing | None:
        """Who of `members`, by default all, averages with whom at each step; None without a
        topology, which is that of the members."""
        if topology is None:
            return None
        return Mixing(
            topology,
            faults,
            members,
            turn_steps=self.gossip_period,
            sender_keeps=self.rule.requires == "column-stochastic",
            # Other rules remember sums that must be kept, or take a gradient at the broken model.
            masks_non_finite=self.rule.plain_average,
        )

    @property
    def evaluations(self) -> int:
        """Losses that a step computes in place of a gradient."""
        return self.rule.evaluations

    @property
    def takes_weights(self) -> bool:
        """Whether averages may weigh workers by their samples. If not, their losses are scaled."""
        rule = self.rule
        return not self.needs_topology and (rule.plain_average or rule.takes_weights)

    @property
    def may_idle(self) -> bool:
        """Whether only some workers may take part in a round. Rounds must have one length."""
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
    """A method whose workers average with their neighbours."""
    return Algorithm(rule, Averaging.NEIGHBOURS, schedule or Never())


def local(schedule: Schedule, source: str, outer: Outer | None = None) -> Algorithm:
    """A method whose workers train alone between averages of all."""
    return Algorithm(AdaptThenCombine(), Averaging.NOBODY, schedule, outer, source=source)
