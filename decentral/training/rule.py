"""What a step rule declares about itself.

A step rule is the heart of a method: see algorithms/, one file each. Whatever the rest of the
package needs to know about a rule is declared here, so nobody asks for a rule's class, and your own
rule can do all that a built-in one can.
"""

from typing import TYPE_CHECKING, Literal

if TYPE_CHECKING:
    from torch import Tensor

    from decentral.training.replica import Replica

Requirement = Literal[
    "doubly stochastic",
    "doubly stochastic, static",
    "symmetric, eigenvalues above -1/3",
    "symmetric, eigenvalues above -1",
    "column-stochastic",
    "tree",
    "undirected, static",
]


class Rule:
    """What holds for synchronous and asynchronous rules. A subclass sets what differs."""

    requires: Requirement | None
    """What the mixing matrix W must be; None if neighbours do not average."""
    equation = ""
    """What a step does, for people."""
    source = ""
    """The paper that the equation is from."""
    sends = ""
    """Floats that a worker sends in a step; D is the number of parameters."""
    remembers: tuple[str, ...] = ()
    """Names of the tensors in `replica.state` that have the shape of x."""
    holds = ""
    """Floats that a worker keeps from step to step, beside the model and the optimizer's state, if
    they are not just those of `remembers`."""

    asynchronous = False
    """Whether workers compute at their own pace, without common steps."""
    plain_sgd = False
    """Whether the local optimizer must be SGD without momentum."""
    uses_lr = False
    """Whether the rule itself uses the local learning rate, so that there must be one for all."""
    evaluations = 0
    """Losses that a step computes in place of a gradient."""
    needs_precise_losses = False
    """Whether bfloat16 would ruin the losses that a step compares."""
    averages_gradients = False
    """Whether all workers average their gradients in every step."""
    one_model = False
    """Whether all workers have the same model after every step."""
    plain_average = False
    """Whether a step is a local step and then an average of the models, and nothing more. An outer
    optimizer and consensus control need this."""
    takes_weights = False
    """Whether a rule without neighbours is right if `average` and `mean_` weigh workers by their
    samples. A `plain_average` is. For other rules, `weighting: samples` scales the result of
    `replica.gradient` and the step of `replica.local_step` instead."""
    may_idle = False
    """Whether such a rule is right if only some workers take part in a round: `local_step` then
    does nothing on the others. A `plain_average` is."""
    exact_when_idle = False
    """Whether such a rule converges to the optimum of all workers, whichever of them are drawn."""
    overlaps = False
    """Whether the exchange of a step needs nothing that the step computes, so both can run at the
    same time: see `Replica.start_average`."""
    every_step = False
    """Whether neighbours must average in every step."""
    sends_models = True
    """Whether messages are models, which a wire format may round."""
    sends_changes = False
    """Whether the rule itself sends what has changed since the last average of all workers. It must
    then call `replica.clip_`."""
    survives: frozenset[Literal["lost", "late"]] = frozenset({"lost", "late"})
    """Which messages between neighbours may fail: lost ones, late ones, both or none."""
    has_schedule = False
    """Whether the rule itself says when workers exchange, so that it takes no schedule."""
    keeps_schedule = False
    """Whether the rule is made for the schedule of its method, so that no other may replace it."""
    period: int | None = None
    """Steps between two exchanges of the same parameters, if the rule has a schedule."""
    delay = 0
    """For how many steps workers may train on while an exchange is in flight."""
    common: tuple[str, ...] = ()
    """Names of the tensors in `replica.state` that are the same on all workers. When workers leave
    or join, all take the mean of these."""
    starts_anew = False
    """Whether `replica.state` holds for one set of workers only. It is then cleared when workers
    leave or join."""
    of_place: tuple[str, ...] = ()
    """Names in the state that depend on a worker's place among the others. They are forgotten when
    workers leave or join."""
    remembers_averages = False
    """Whether the state has a momentum that contains what averaging did to the models, without a
    `mixing_momentum` that describes it. On some topologies such a momentum drives workers apart. So
    the rule is tried there before the run: see algorithms/stability.py."""
    moves_before_gradient = False
    """Whether gradients are taken at another point than x. A loop of the user's own cannot do
    that."""
    mixing_momentum: tuple[float, float, float] | None = None
    """(lr, momentum, keep) of a momentum that contains the mixing itself. Such a momentum can drive
    workers apart: see `momentum_growth` in topology/theory.py."""

    def start(self, replica: "Replica") -> None:
        """Fill `replica.state` for a model that has not been trained yet."""

    def is_local(self, step: int) -> bool:
        """Whether `step` is only a local step, whatever the schedule says."""
        return False


class StepRule(Rule):
    """The rule of a synchronous method. `step` is written once, for tensors [..., D]."""

    def step(self, replica: "Replica") -> None:
        """Take one step on `replica`: a gradient, a local step, and the exchange."""
        raise NotImplementedError

    def average_gradient_(self, replica: "Replica", gradient: "Tensor") -> None:
        """Replace `gradient`, [..., D], by its mean over all workers, for `mean_gradient`."""
        replica.mean_(gradient)
