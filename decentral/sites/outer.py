"""What sites do in a round: the outer model, and how it changes the models that train.

theta is the model that trains at a site, phi the outer model, which is the same at all sites. For
each fragment of the model, with the pseudo-gradient d and the error feedback e:

    d     <- phi - theta + e,  e <- d - Q(d)    when the fragment is due, or the others are ready
    phi'  <- outer step with the gradient sum_j w_j Q(d_j) / sum_j w_j      when the round closes
    theta <- theta + phi' - reference

Q is a codec, which quantizes or sparsifies. The weights w_j are tokens^2 / steps, or the steps if a
site does not tell its tokens. The reference is theta as it was when it was sent, so that what was
trained since then is kept. If the pseudo-gradient came too late to count, the reference is the old
phi: nothing is lost, and the next round gets it.

A round is short if no site has trained for a whole period, as when a site ends. Then phi' is the
plain average: a full step along the momentum would go too far, and no later round might correct it.

If everyone counts and waits, this is DiLoCo. The weights and the quorum are those of Decoupled
DiLoCo (2026, arXiv 2604.21428).
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decentral.algorithms import Algorithm
from decentral.algorithms.fragments import (
    Encoded,
    add_error_,
    cut_between_tensors,
    outer_step,
    pseudo_gradient,
    with_progress,
)
from decentral.algorithms.outer import diloco
from decentral.algorithms.outer_steps import OuterSteps
from decentral.network.comm import is_finite
from decentral.sites.files import Contribution
from decentral.training.clipping import Clipping
from decentral.training.flat_model import Layout
from decentral.training.interfaces import Compressor, Outer


class Plan(NamedTuple):
    """A method with outer steps, as sites take them.

    places: where each fragment is in the flat model.
    decay: of the error feedback. keep: the share of theta that stays in an outer step.
    """

    outer: Outer
    period: int
    places: list[slice]
    keep: float = 0.0
    wire: Compressor | None = None
    decay: float = 1.0
    clips: Clipping | None = None

    def turns(self) -> list["Turn"]:
        """The turn of each fragment at the start of a run."""
        every = self.period // len(self.places)
        return [Turn(self.period - (n + 1) * every) for n in range(len(self.places))]


def plan_of(algorithm: Algorithm, layout: Layout, model: nn.Module) -> Plan:
    """The method as sites take it, for a model with this flat layout. It has passed
    `site_errors`."""
    rule, limit = algorithm.rule, algorithm.clip_changes
    clips = None if limit is None else Clipping(limit, layout)
    period = rule.period or algorithm.schedule.period
    assert period is not None, "checked before"
    sizes = layout.sizes(0, layout.size)
    if isinstance(rule, OuterSteps):
        places = cut_between_tensors(sizes, rule.fragments)
        return Plan(rule.outer, period, places, rule.keep, rule.wire, rule.decay, clips)
    outer = (algorithm.outer or diloco(lr=1.0, momentum=0.0)).for_model(model)
    return Plan(outer, period, cut_between_tensors(sizes, 1), clips=clips)


@dataclass
class Turn:
    """When a site sends a fragment of the model, and when it waits for the round.

    steps: since it was last sent.
    """

    steps: int
    is_sent: bool = False

    def is_due(self, period: int, others_are_ready: bool) -> bool:
        return not self.is_sent and (self.steps >= period or others_are_ready)

    def must_wait(self, delay: int | None) -> bool:
        return self.is_sent and delay is not None and self.steps >= delay


class OuterModel:
    """A fragment of the outer model, the same at all sites. All tensors are flat, [M], on the CPU.

    message_size: the bytes of an encoded pseudo-gradient.
    """

    def __init__(self, plan: Plan, place: slice, x: Tensor):
        self._plan, self._start = plan, place.start
        self.state = plan.outer.start(x[place])
        self.message_size = message_size(plan, self.phi)

    @property
    def phi(self) -> Tensor:
        return self.state["outer_model"]

    def step(
        self, number: int, contributions: Sequence[Contribution], messages: Sequence[Tensor]
    ) -> None:
        """Take the outer step of the round `number`. Pseudo-gradients that are not finite or have
        a wrong size do not count."""
        total, weight = torch.zeros_like(self.phi), 0.0
        for each, value in self._sound(contributions, messages):
            total.add_(value, alpha=each)
            weight += each
        if not weight:
            return
        mean = total.div_(weight)
        # Fragments have their first turn early, but there is no momentum yet.
        if number > 0 and max(each.steps for each in contributions) < self._plan.period:
            self.phi.sub_(mean)
        else:
            outer_step(self._plan.outer, self.state, mean, lr=1.0)

    def _sound(
        self, contributions: Sequence[Contribution], messages: Sequence[Tensor]
    ) -> Iterator[tuple[float, Tensor]]:
        """The weights and values of the pseudo-gradients that count."""
        clips, values = self._plan.clips, map(self._decoded, messages)
        found = (
            (weight, value)
            for weight, value in zip(weights_of(contributions), values, strict=True)
            if value is not None and is_finite(value)
        )
        if clips is None:
            yield from found
            return
        together = [(weight, value.clone()) for weight, value in found]
        if together:
            clips.together([value for _, value in together], self._start)
        yield from ((weight, value) for weight, value in together if is_finite(value))

    def _decoded(self, message: Tensor) -> Tensor | None:
        """The pseudo-gradient in a message, or None if it is no such message."""
        if len(message) != self.message_size:
            return None
        if self._plan.wire is None:
            return message.view(self.phi.dtype)
        try:
            return self._plan.wire.decode(message, self.phi)
        except (IndexError, RuntimeError):  # it names a place that the model does not have
            return None


def weights_of(contributions: Sequence[Contribution]) -> list[float]:
    """How much each contribution counts: more for more data, and for larger batches.

    The largest is 1, so that sums do not overflow.
    """
    by_tokens = all(each.tokens for each in contributions)
    weights = [c.tokens**2 / c.steps if by_tokens else c.steps for c in contributions]
    largest = max(weights, default=1)
    return [weight / largest for weight in weights]


class OwnFragment:
    """What a site remembers of a fragment: theta as it was sent, and the error feedback."""

    def __init__(self, plan: Plan, phi: Tensor):
        self._plan = plan
        self.error = torch.zeros_like(phi) if plan.wire is not None else None
        self.sent: tuple[Tensor, Tensor | None] | None = None  # theta, and `error` after it

    def encode(self, theta: Tensor, phi: Tensor, key: Tensor) -> Tensor | None:
        """The message, uint8 [B], with the pseudo-gradient of theta; None if that is not finite.

        key: random bits for the codec.
        """
        plan, gradient = self._plan, pseudo_gradient(phi, theta)
        if not is_finite(gradient):
            return None
        if plan.wire is None or self.error is None:
            self.sent = theta.clone(), None
            return gradient.view(torch.uint8)
        add_error_(gradient, self.error, plan.decay)
        encoded = Encoded(plan.wire, gradient, key)
        self.sent = theta.clone(), encoded.error
        return encoded.message

    def follow(self, theta: Tensor, old: Tensor, new: Tensor, counts: bool) -> Tensor:
        """What becomes of theta when a round has turned the outer model `old` into `new`.

        counts: whether this site's pseudo-gradient is in it.
        """
        reference, sent, self.sent = old, self.sent, None
        if counts and sent is not None:
            reference, error = sent
            self.error = error if error is not None else self.error
        if not is_finite(theta):
            return new.clone()
        return with_progress(theta, new, reference, self._plan.keep)

    def restart(self) -> None:
        """Forget all, because the site takes over the outer model."""
        self.sent = None
        if self.error is not None:
            self.error.zero_()


def message_size(plan: Plan, phi: Tensor) -> int:
    """Bytes of a message."""
    if plan.wire is None:
        return phi.nbytes
    return plan.wire.encode(phi, torch.zeros((), dtype=torch.int64)).numel()
