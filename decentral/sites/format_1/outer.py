"""The outer steps of format 1: the equations of sites/fragment.py with k = 0, without pieces."""

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from decentral.algorithms.fragments import outer_step
from decentral.core.comm import is_finite
from decentral.network.codecs.encoding import Whole
from decentral.sites.format_1.files import Contribution
from decentral.sites.fragment import is_short, weights_of
from decentral.sites.plan import RoundPlan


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
        except IndexError, RuntimeError:  # the message has an index outside the fragment
            return None
