"""The outer steps of format 1: the equations of bucket/fragment.py with k = 0, without pieces."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.algorithms.fragments import (
    add_error_,
    outer_step,
    pseudo_gradient,
    with_progress,
)
from decentral.network.codecs.encoding import Whole
from decentral.network.comm import is_finite
from decentral.wrapper.bucket.format_1.files import Contribution
from decentral.wrapper.bucket.fragment import is_short, weights_of
from decentral.wrapper.bucket.plan import RoundPlan


class OuterModel:
    """One fragment of the outer model, which all sites share. Tensors are flat, [M], on the CPU.

    The fragment starts as the slice `place` of the flat model `x`. `plan` is the method's settings.

    Attributes:
        message_size: The size of an encoded pseudo-gradient, in bytes.
    """

    def __init__(self, plan: RoundPlan, place: slice, x: Tensor):
        self._plan = plan
        self._start = place.start
        self.state = plan.outer.start(x[place])
        self.message_size = plan.message_size(self.phi)

    @property
    def phi(self) -> Tensor:
        """The fragment's parameters after the latest outer step, as a flat tensor."""
        return self.state["outer_model"]

    def step(
        self, number: int, contributions: Sequence[Contribution], messages: Sequence[Tensor]
    ) -> None:
        """Average the pseudo-gradients of round `number`, and take the outer step.

        `messages` holds the encoded pseudo-gradient of each of the `contributions`. Malformed and
        non-finite messages are skipped.
        """
        total = torch.zeros_like(self.phi)
        weight = 0.0
        for each, value in self._valid_gradients(contributions, messages):
            total.add_(value, alpha=each)
            weight += each
        if not weight:
            return
        mean = total.div_(weight)
        if is_short(self._plan, number, contributions):
            self.phi.sub_(mean)
        else:
            outer_step(self._plan.outer, self.state, mean, lr=1.0)

    def _valid_gradients(
        self, contributions: Sequence[Contribution], messages: Sequence[Tensor]
    ) -> Iterator[tuple[float, Tensor]]:
        """Decode and clip `messages`; yield (averaging weight, pseudo-gradient) for valid ones."""
        clips = self._plan.clips
        values = map(self._decoded, messages)
        valid = (
            (weight, value)
            for weight, value in zip(weights_of(contributions), values, strict=True)
            if value is not None and is_finite(value)
        )
        if clips is None:
            yield from valid
            return
        together = [(weight, value.clone()) for weight, value in valid]
        if together:
            clips.together([value for _, value in together], self._start)
        yield from ((weight, value) for weight, value in together if is_finite(value))

    def _decoded(self, message: Tensor) -> Tensor | None:
        """Decode the pseudo-gradient in `message`. Return None if the message is invalid."""
        if len(message) != self.message_size:
            return None
        if self._plan.wire is None:
            return message.view(self.phi.dtype)
        try:
            return Whole(self._plan.wire, self.phi).decode(message)
        except (IndexError, RuntimeError):  # the message has an index outside the fragment
            return None


class LocalFragment:
    """A site's local state for a fragment: the model as it was sent, and the error feedback.

    `plan` is the method's settings. `phi`, the fragment's outer model, gives the shape and dtype.
    """

    def __init__(self, plan: RoundPlan, phi: Tensor):
        self._plan = plan
        self.error = torch.zeros_like(phi) if plan.wire is not None else None
        self.sent: tuple[Tensor, Tensor | None] | None = None  # theta, and `error` after it

    def encode(self, theta: Tensor, phi: Tensor, key: Tensor) -> Tensor | None:
        """Encode the pseudo-gradient as uint8 [B]. Return None if it is not finite.

        The pseudo-gradient is the outer model `phi` minus the local model `theta`. `key` seeds the
        codec.
        """
        plan = self._plan
        gradient = pseudo_gradient(phi, theta)
        if not is_finite(gradient):
            return None
        if plan.wire is None or self.error is None:
            self.sent = theta.clone(), None
            return gradient.view(torch.uint8)
        add_error_(gradient, self.error, plan.decay)
        codec = Whole(plan.wire, gradient, key)
        message = codec.encode(gradient)
        self.sent = theta.clone(), gradient - codec.decode(message)
        return message

    def follow(self, theta: Tensor, old: Tensor, new: Tensor, counts: bool) -> Tensor:
        """Return the local model `theta`, updated for a round's outer step.

        `old` and `new` are the outer model before and after the round. `counts` is whether the
        round included this site's pseudo-gradient.
        """
        reference = old
        sent, self.sent = self.sent, None
        if counts and sent is not None:
            reference, error = sent
            self.error = error if error is not None else self.error
        if not is_finite(theta):
            return new.clone()
        return with_progress(theta, new, reference, self._plan.keep)
