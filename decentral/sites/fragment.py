"""A site's tensors for one fragment of the model, and the update that a round applies to them.

theta is the local model of a site, and phi the outer model, which is the same at all sites. s is
theta at the time it was sent, e the error feedback, and Q a codec:

    d     <- phi - s + e,  e <- d - Q(d)         when the fragment is due, or the round has a quorum
    dbar  <- sum_j w_j Q(d_j) / sum_j w_j        when the round closes
    phi'  <- outer step along dbar
    theta <- phi' + (theta - s) + k (s - S)      with S = phi - dbar, the mean of what was sent

A site thus keeps the progress that it has made since it sent s. But while a round stays open for a
period, each site relearns its difference from the other sites, so with k = 0 the sites would never
converge to each other. k therefore rises with the steps since s, from 0 to 1/2 when they equal the
steps in s. If the pseudo-gradient arrived too late to count, theta <- theta + phi' - phi: the work
is kept and enters the next round.

The weights w_j are tokens^2 / steps, or the steps if a site does not report its tokens. The weights
and the quorum are those of Decoupled DiLoCo (2026, arXiv 2604.21428). If all sites count and wait
for each round, the method is DiLoCo.

A round is *short* if no site has trained for a whole period, as at the end of a run. Then phi' = S,
because a full step along the momentum would overshoot, and no later round might correct it.

Everything is computed piece by piece, so that only phi, the outer optimizer's state, s and dbar are
held at full size.
"""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from decentral.algorithms.fragments import (
    add_error_,
    outer_step,
    pseudo_gradient,
    with_progress,
)
from decentral.core.comm import accumulation_dtype, all_finite
from decentral.network.codecs.encoding import Whole
from decentral.sites.plan import RoundPlan

BLOCK = 2**18  # elements that an outer step processes at a time, so that they stay in the CPU cache


class Weights(Protocol):
    """Access to the local model theta, as one flat tensor."""

    def read(self, place: slice, into: Tensor) -> None:
        """Copy the slice `place` of the flattened local model into the tensor `into`."""
        ...

    def write(self, place: slice, values: Tensor) -> None:
        """Overwrite the slice `place` of the flattened local model with `values`."""
        ...


class Amount(Protocol):
    """The amount of training in a contribution."""

    @property
    def steps(self) -> int:
        """The number of local steps in the contribution."""
        ...

    @property
    def tokens(self) -> int:
        """The number of tokens in the contribution, or 0 if the site does not report them."""
        ...


def weights_of(contributions: Sequence[Amount]) -> list[float]:
    """Return the weight of each contribution in the mean of a round.

    The weight is tokens^2 / steps, or the number of steps if any site reports no tokens. The
    weights are scaled to a maximum of 1, so that sums do not overflow.
    """
    by_tokens = all(each.tokens for each in contributions)
    weights = [c.tokens**2 / c.steps if by_tokens else c.steps for c in contributions]
    largest = max(weights, default=1)
    return [weight / largest for weight in weights]


def is_short(plan: RoundPlan, number: int, contributions: Sequence[Amount]) -> bool:
    """Return whether round `number` takes a plain average instead of an outer optimizer step.

    This is the case if every contribution has fewer than `plan.period` steps, except in round 0.
    """
    # Round 0 is exempt: fragments are sent early in it, but there is no momentum yet.
    return number > 0 and max(each.steps for each in contributions) < plan.period


def cut(size: int, max_length: int) -> list[slice]:
    """Cut `size` elements into consecutive slices of at most `max_length` elements."""
    return [slice(start, min(start + max_length, size)) for start in range(0, size, max_length)]


class Fragment:
    """The tensors of one fragment (a contiguous slice) of the model, flat and on the CPU.

    Args:
        plan: The method's settings.
        place: The fragment's slice of the flat model.
        dtype: The dtype of the tensors.
        piece: The maximum number of elements in a piece, which is transferred as one file.

    Attributes:
        state: The state of the outer optimizer, including the outer model. Empty until loaded.
        sent: The local model as it was sent, while the site's contribution is in flight.
        error: The codec's error feedback, or None if there is none yet.
        messages: The codec's encoding of each piece of the contribution in flight.
        pieces: The slices of the fragment that each have a file.
        message_sizes: The encoded size of each piece, in bytes.
    """

    remembers = "state", "sent", "error", "messages"

    def __init__(self, plan: RoundPlan, place: slice, dtype: torch.dtype, piece: int):
        self.plan = plan
        self.place = place
        self.dtype = dtype
        self.size = place.stop - place.start
        self.pieces = cut(self.size, piece)
        self.state: dict[str, Tensor] = {}
        self.sent: Tensor | None = None
        self.error: Tensor | None = None
        self.messages: dict[int, Tensor] = {}
        lengths = [each.stop - each.start for each in self.pieces]
        size_by_length = {n: plan.message_size(torch.zeros(n, dtype=dtype)) for n in {*lengths}}
        self.message_sizes = [size_by_length[length] for length in lengths]

    @property
    def phi(self) -> Tensor:
        """The fragment's parameters after the latest outer step, as a flat tensor."""
        return self.state["outer_model"]

    def empty(self) -> Tensor:
        """Return an uninitialized tensor of the fragment's size and dtype."""
        return torch.empty(self.size, dtype=self.dtype)

    def empty_state(self) -> dict[str, Tensor]:
        """Return uninitialized tensors into which a saved outer state can be read."""
        return {
            name: torch.empty(self.size if name in self.plan.outer.remembers else 1, dtype=t.dtype)
            for name, t in self.plan.outer.start(torch.zeros(1, dtype=self.dtype)).items()
        }

    def empty_sum(self) -> Tensor:
        """Return zeros of the fragment's size, in the dtype for accumulating pseudo-gradients."""
        return torch.zeros(self.size, dtype=accumulation_dtype(self.dtype))

    # This site's contribution.

    def send(self, weights: Weights) -> bool:
        """Snapshot this fragment of the local model `weights` in `sent`, for a later upload.

        Return False, and store nothing, if the values are not all finite.
        """
        sent = self.empty()
        for block in cut(self.size, BLOCK):
            weights.read(self._in_model(block), sent[block])
            if not all_finite(sent[block]):
                return False
        self.sent = sent
        return True

    def message(self, number: int, key: Tensor) -> Tensor:
        """Return piece `number` of the pseudo-gradient, encoded as uint8. `key` seeds the codec."""
        if self.plan.wire is None:
            return self._gradient(number).view(torch.uint8)
        if number not in self.messages:
            gradient = self._gradient(number)
            self.messages[number] = Whole(self.plan.wire, gradient, key).encode(gradient)
        return self.messages[number]

    def decoded(self, number: int, message: Tensor) -> Tensor | None:
        """Decode `message`, piece `number` of a pseudo-gradient. Return None if it is invalid."""
        if self.plan.wire is None:
            return message.view(self.dtype)
        try:
            return Whole(self.plan.wire, self.phi[self.pieces[number]]).decode(message)
        except IndexError, RuntimeError:  # the message has an index outside the piece
            return None

    def _gradient(self, number: int) -> Tensor:
        """Return piece `number` of the pseudo-gradient: outer model - sent model + codec error."""
        assert self.sent is not None, "`send` comes first"
        piece = self.pieces[number]
        gradient = pseudo_gradient(self.phi[piece], self.sent[piece])
        if self.error is not None:
            add_error_(gradient, self.error[piece], self.plan.decay)
        return gradient

    def forget_sent(self) -> None:
        """Free the sent model and its encoded messages."""
        self.sent = None
        self.messages = {}

    # Applying a closed round.

    def step(
        self, mean: Tensor, short: bool, weights: Weights | None = None, k: float | None = None
    ) -> bool:
        """Take the outer step of a closed round, and update the local model.

        Args:
            mean: The round's mean pseudo-gradient.
            short: If True, subtract `mean` from the outer model and bypass the outer optimizer.
            weights: The local model, or None to update only the outer model.
            k: The fraction that this site keeps of the difference between its sent model and the
                mean of all sent models. None if the round did not include its contribution.

        Returns:
            Whether the local model is finite.
        """
        outer = self.plan.outer
        is_finite = True
        if k is not None and self.plan.wire is not None:
            self._update_error()
        counts = {name: self.state[name].clone() for name in outer.counts}
        for block in cut(self.size, self.size if outer.needs_matrices else BLOCK):
            state = {name: self.state[name][block] for name in outer.remembers}
            state |= {name: self.state[name].copy_(count) for name, count in counts.items()}
            phi = state["outer_model"]
            old = phi.clone()
            if short:
                phi.sub_(mean[block])
            else:
                outer_step(outer, state, mean[block], lr=1.0)
            if weights is not None:
                is_finite &= self._update_local(weights, block, old, mean[block], k)
        return is_finite

    def _update_local(
        self, weights: Weights, block: slice, old: Tensor, mean: Tensor, k: float | None
    ) -> bool:
        """Apply an outer step to a slice of the local model. Return whether the slice is finite.

        `block` is relative to this fragment. `old` and `mean` are that slice of the outer model
        before the step, and of the mean pseudo-gradient. `step` describes `k`.
        """
        theta = torch.empty_like(old)
        phi = self.phi[block]
        keep = self.plan.keep
        weights.read(self._in_model(block), theta)
        if k is None:
            theta = with_progress(theta, phi, old, 0.0)
        else:
            assert self.sent is not None, "a counted contribution was sent"
            theta = with_progress(theta, phi, self.sent[block], keep)
            if k > keep:  # `with_progress` has already added keep (s - S)
                theta.add_(torch.sub(self.sent[block], old).add_(mean), alpha=k - keep)
        weights.write(self._in_model(block), theta)
        return all_finite(theta)

    def _update_error(self) -> None:
        """Store the compression error of the sent pseudo-gradient as the next error feedback."""
        error = self.empty() if self.error is None else self.error
        for number, piece in enumerate(self.pieces):
            decoded = self.decoded(number, self.messages[number])
            assert decoded is not None, "this site's messages are valid"
            torch.sub(self._gradient(number), decoded, out=error[piece])
        self.error = error

    def restart(self, weights: Weights) -> None:
        """Discard unsent local progress by overwriting this fragment of the model `weights`.

        If a contribution is in flight, restore the model as it was sent. Otherwise restore the
        outer model and clear the error feedback.
        """
        sent = self.sent
        weights.write(self.place, self.phi if sent is None else sent)
        self.error = None if sent is None else self.error

    def _in_model(self, block: slice) -> slice:
        """Convert a slice of the fragment to a slice of the flat model."""
        return slice(self.place.start + block.start, self.place.start + block.stop)
