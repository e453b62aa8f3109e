"""The base classes of step rules, with the properties that a rule declares.

A step rule defines the training step of a method; algorithms/rules/ has one file per rule. The rest
of the package reads these properties, so a custom rule works in both engines and with `wrap`. Some
features require a built-in class: fragments and delayed outer steps (`OuterSteps`), and quantized
gradients (`QuantizedParallel`).
"""

from typing import Literal, NamedTuple

from torch import Tensor

from decentral.core.averaging.models import ModelAverage
from decentral.core.replica import Replica

Requirement = Literal[
    "doubly stochastic",
    "doubly stochastic, static",
    "symmetric, eigenvalues above -1/3",
    "symmetric, eigenvalues above -1",
    "column-stochastic",
    "tree",
    "undirected, static",
]


class RuleState(NamedTuple):
    """The entries of `replica.state`, and what happens to them when workers leave or join."""

    remembers: tuple[str, ...] = ()
    """Names of the tensors in `replica.state` that have the shape of x."""
    model_copies: tuple[str, ...] = ()
    """The names in `remembers` whose tensors start as copies of the model, not as zeros."""
    holds: str = ""
    """The number of floats that a worker keeps between steps besides the model and the optimizer's
    state, as text. Needed only if `remembers` does not cover them."""
    common: tuple[str, ...] = ()
    """Names of the replicated tensors in `replica.state`, which are equal on all workers. When
    workers leave or join, these tensors are averaged over the remaining workers."""
    starts_anew: bool = False
    """Whether to clear all of `replica.state` when workers leave or join. Set it if the state is
    valid for only one set of workers."""
    of_place: tuple[str, ...] = ()
    """Names of the entries in `replica.state` that are valid only while a worker keeps its rank and
    its data, such as a correction for drift. They are removed when workers leave or join."""


class Rule:
    """The properties of synchronous and asynchronous rules. A subclass overrides the defaults."""

    requires: Requirement | None
    """The condition that the mixing matrix W must meet, or None if neighbours do not average:
    "doubly stochastic", "doubly stochastic, static", "symmetric, eigenvalues above -1/3",
    "symmetric, eigenvalues above -1", "column-stochastic", "tree" or "undirected, static"."""
    equation = ""
    """The equation of one step, for display."""
    source = ""
    """The paper that the equation is from."""
    sends = ""
    """The number of floats that a worker sends per step, as text; D is the number of parameters."""
    keeps = RuleState()
    """What the rule keeps in `replica.state` between steps."""

    asynchronous = False
    """Whether workers compute at their own pace, without common steps."""
    plain_sgd = False
    """Whether the local optimizer must be SGD without momentum."""
    uses_lr = False
    """Whether the rule itself uses the local learning rate, which requires a single rate for all
    parameters."""
    evaluations = 0
    """The number of loss evaluations that a step uses instead of a gradient."""
    needs_precise_losses = False
    """Whether the rule compares losses, and bfloat16 is too imprecise for that."""
    averages_gradients = False
    """Whether all workers average their gradients in every step."""
    one_model = False
    """Whether all workers have the same model after every step."""
    plain_average = False
    """Whether a step consists only of a local step followed by an average of the models. Outer
    optimizers, consensus control, `bits` and `overlap` require this."""
    takes_weights = False
    """Whether a rule without neighbours stays correct if `average` and `mean_` weight workers by
    their number of samples. A `plain_average` rule does. For other rules, `weighting: samples`
    scales the result of `replica.gradient` and the step of `replica.local_step` instead."""
    may_idle = False
    """Whether a rule without neighbours stays correct if only some workers participate in a round.
    `local_step` then does nothing on idle workers. A `plain_average` rule stays correct."""
    exact_when_idle = False
    """Whether the rule converges to the optimum of all workers' data even if only some workers
    participate in each round."""
    overlaps = False
    """Whether a step's exchange is independent of its computation, so that both can run at the same
    time: see `Replica.start_average`."""
    early_message: Literal["model", "gradient"] | None = None
    """What a worker on a cluster may send during the backward pass. With "model", `step` passes the
    result of `local_step(sends=True)` to `average`, which overwrites the gradient. With "gradient",
    it calls `mean_gradient`. A subclass that overrides `step` or `average_gradient_` does not
    inherit this."""
    custom_gossip: ModelAverage | None = None
    """Replaces the exchange with neighbours in `Replica.average`: see averaging/models.py."""
    every_step = False
    """Whether neighbours must average in every step."""
    sends_models = True
    """Whether messages are models, which a wire format may round."""
    sends_changes = False
    """Whether the rule itself sends the change since the last global average. Such a rule must call
    `replica.clip_`."""
    survives: frozenset[Literal["lost", "late"]] = frozenset({"lost", "late"})
    """The faults that the rule tolerates in messages between neighbours: "lost", "late", both or
    neither."""
    has_schedule = False
    """Whether the rule itself decides when workers exchange, and therefore accepts no schedule."""
    keeps_schedule = False
    """Whether the rule works only with its method's schedule, which users then cannot replace."""
    period: int | None = None
    """The number of steps between two exchanges of the same parameters, if `has_schedule`."""
    delay = 0
    """The number of steps for which workers may keep training while an exchange is in flight."""
    remembers_averages = False
    """Whether the state has a momentum that includes the effect of averaging, and that
    `mixing_momentum` does not describe. On some topologies such a momentum makes workers diverge,
    so the rule is tested on the topology before the run: see algorithms/stability.py."""
    moves_before_gradient = False
    """Whether gradients are computed at a point other than x. `decentral.wrap` does not support
    such rules."""
    mixing_momentum: tuple[float, float, float] | None = None
    """(lr, momentum, keep) of a momentum that includes the mixing step. Such a momentum can make
    workers diverge, and is then refused: see `momentum_growth` in topology/theory.py."""

    def start(self, replica: Replica) -> None:
        """Initialize `replica.state` before the first training step."""

    def is_local(self, step: int) -> bool:
        """Return whether the rule itself skips all communication at `step`. False by default."""
        return False

    def clips_at(self, step: int) -> bool:
        """Return whether the rule itself calls `replica.clip_` at `step`."""
        return self.sends_changes and not self.is_local(step)


class StepRule(Rule):
    """The rule of a synchronous method. `step` is written once, for tensors [..., D]."""

    def step(self, replica: Replica) -> None:
        """Take one step on `replica`: a gradient, a local step, and the exchange."""
        raise NotImplementedError

    def average_gradient_(self, replica: Replica, gradient: Tensor) -> None:
        """Replace `gradient`, [..., D], by its mean over all workers, in place."""
        replica.mean_(gradient)
