"""The outer steps of format 1: those of sites/fragment.py with k = 0, on whole fragments."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.algorithms.fragments import (
    Encoded,
    add_error_,
    outer_step,
    pseudo_gradient,
    with_progress,
)
from decentral.network.comm import is_finite
from decentral.sites.format_1.files import Contribution
from decentral.sites.fragment import is_short, weights_of
from decentral.sites.plan import Plan


class OuterModel:
    """A fragment of the outer model, the same at all sites. All tensors are flat, [M], on the CPU.

    message_size: the bytes of an encoded pseudo-gradient.
    """

    def __init__(self, plan: Plan, place: slice, x: Tensor):
        self._plan, self._start = plan, place.start
        self.state = plan.outer.start(x[place])
        self.message_size = plan.message_size(self.phi)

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
        if is_short(self._plan, number, contributions):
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
