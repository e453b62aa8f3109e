"""What a site has of one fragment of the model, and how a round changes it.

theta is the model that trains at a site, and phi the outer model, which is the same at all sites.
s is theta as it was sent, e the error feedback, and Q a codec:

    d     <- phi - s + e,  e <- d - Q(d)         when the fragment is due, or the others are ready
    dbar  <- sum_j w_j Q(d_j) / sum_j w_j        when the round closes
    phi'  <- outer step along dbar
    theta <- phi' + (theta - s) + k (s - S)      with S = phi - dbar, the mean of what was sent

So what a site has trained since it sent is kept. But while a round is open for a period, each site
learns again what sets it apart, and with k = 0 the sites would never come closer. So k rises with
the steps since s, from 0 to 1/2 after as many as s had. If the pseudo-gradient came too late to
count, theta <- theta + phi' - phi: nothing is lost, and the next round gets it.

The weights w_j are tokens^2 / steps, or the steps if a site does not tell its tokens. They and the
quorum are those of Decoupled DiLoCo (2026, arXiv 2604.21428). If everyone counts and waits, this is
DiLoCo.

A round is short if no site has trained for a whole period, as when a run ends. Then phi' = S: a
full step along the momentum would go too far, and no later round might correct it.

All is computed piece by piece, so that only phi, the outer optimizer's state, s and dbar are whole.
"""

from collections.abc import Sequence
from typing import Protocol

import torch
from torch import Tensor

from decentral.algorithms.fragments import (
    Encoded,
    add_error_,
    outer_step,
    pseudo_gradient,
    with_progress,
)
from decentral.network.comm import accumulation_dtype, all_finite
from decentral.sites.plan import Plan

BLOCK = 2**18  # numbers of an outer step at a time, which stay in the processor's cache


class Weights(Protocol):
    """theta, as one flat tensor."""

    def read(self, place: slice, into: Tensor) -> None: ...

    def write(self, place: slice, values: Tensor) -> None: ...


class Amount(Protocol):
    @property
    def steps(self) -> int: ...
    @property
    def tokens(self) -> int: ...


def weights_of(contributions: Sequence[Amount]) -> list[float]:
    """How much each contribution counts: more for more data, and for larger batches.

    The largest is 1, so that sums do not overflow.
    """
    by_tokens = all(each.tokens for each in contributions)
    weights = [c.tokens**2 / c.steps if by_tokens else c.steps for c in contributions]
    largest = max(weights, default=1)
    return [weight / largest for weight in weights]


def is_short(plan: Plan, number: int, contributions: Sequence[Amount]) -> bool:
    """Whether a round only averages. In round 0 fragments are early, but there is no momentum."""
    return number > 0 and max(each.steps for each in contributions) < plan.period


def cut(size: int, most: int) -> list[slice]:
    return [slice(start, min(start + most, size)) for start in range(0, size, most)]


class Fragment:
    """The tensors of a fragment, flat and on the CPU. `place` is in the flat model.

    state: of the outer optimizer, with phi. It is empty until a model is loaded.
    sent: s, while the site's contribution is on its way. messages: what a codec has made of it.
    pieces: the places in the fragment that each have a file, of at most `piece` numbers.
    """

    remembers = "state", "sent", "error", "messages"

    def __init__(self, plan: Plan, place: slice, dtype: torch.dtype, piece: int):
        self.plan, self.place, self.dtype = plan, place, dtype
        self.size = place.stop - place.start
        self.pieces = cut(self.size, piece)
        self.state: dict[str, Tensor] = {}
        self.sent: Tensor | None = None
        self.error: Tensor | None = None
        self.messages: dict[int, Tensor] = {}
        lengths = [each.stop - each.start for each in self.pieces]
        of_length = {n: plan.message_size(torch.zeros(n, dtype=dtype)) for n in {*lengths}}
        self.message_sizes = [of_length[length] for length in lengths]

    @property
    def phi(self) -> Tensor:
        return self.state["outer_model"]

    def empty(self) -> Tensor:
        return torch.empty(self.size, dtype=self.dtype)

    def empty_state(self) -> dict[str, Tensor]:
        """Tensors to read a saved model into."""
        return {
            name: torch.empty(self.size if name in self.plan.outer.remembers else 1, dtype=t.dtype)
            for name, t in self.plan.outer.start(torch.zeros(1, dtype=self.dtype)).items()
        }

    def empty_sum(self) -> Tensor:
        return torch.zeros(self.size, dtype=accumulation_dtype(self.dtype))

    # The site's own contribution.

    def send(self, weights: Weights) -> bool:
        """Remember theta as s. Returns False, and remembers nothing, if it is not finite."""
        sent = self.empty()
        for block in cut(self.size, BLOCK):
            weights.read(self._in_model(block), sent[block])
            if not all_finite(sent[block]):
                return False
        self.sent = sent
        return True

    def message(self, number: int, key: Tensor) -> Tensor:
        """Q(d) of a piece, as bytes. key: random bits for the codec."""
        if self.plan.wire is None:
            return self._gradient(number).view(torch.uint8)
        if number not in self.messages:
            self.messages[number] = Encoded(self.plan.wire, self._gradient(number), key).message
        return self.messages[number]

    def decoded(self, number: int, message: Tensor) -> Tensor | None:
        """The numbers of a piece's message, or None if it is no such message."""
        if self.plan.wire is None:
            return message.view(self.dtype)
        try:
            return self.plan.wire.decode(message, self.phi[self.pieces[number]])
        except (IndexError, RuntimeError):  # it names a place that the model does not have
            return None

    def _gradient(self, number: int) -> Tensor:
        assert self.sent is not None, "the site contributes"
        piece = self.pieces[number]
        gradient = pseudo_gradient(self.phi[piece], self.sent[piece])
        if self.error is not None:
            add_error_(gradient, self.error[piece], self.plan.decay)
        return gradient

    def forget_sent(self) -> None:
        self.sent, self.messages = None, {}

    # A closed round.

    def step(
        self, mean: Tensor, short: bool, weights: Weights | None = None, k: float | None = None
    ) -> bool:
        """Take the outer step along dbar. Returns whether theta is finite.

        weights: theta, which follows. k: None if the site's contribution does not count.
        """
        outer, is_finite = self.plan.outer, True
        if k is not None and self.plan.wire is not None:
            self._keep_error()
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
                is_finite &= self._follow(weights, block, old, mean[block], k)
        return is_finite

    def _follow(
        self, weights: Weights, block: slice, old: Tensor, mean: Tensor, k: float | None
    ) -> bool:
        theta, phi, keep = torch.empty_like(old), self.phi[block], self.plan.keep
        weights.read(self._in_model(block), theta)
        if k is None:
            theta = with_progress(theta, phi, old, 0.0)
        else:
            assert self.sent is not None, "it counts"
            theta = with_progress(theta, phi, self.sent[block], keep)
            if k > keep:  # what theta keeps has that share of s - S already
                theta.add_(torch.sub(self.sent[block], old).add_(mean), alpha=k - keep)
        weights.write(self._in_model(block), theta)
        return all_finite(theta)

    def _keep_error(self) -> None:
        error = self.empty() if self.error is None else self.error
        for number, piece in enumerate(self.pieces):
            decoded = self.decoded(number, self.messages[number])
            assert decoded is not None, "its own"
            torch.sub(self._gradient(number), decoded, out=error[piece])
        self.error = error

    def restart(self, weights: Weights) -> None:
        """Let theta be s if that is on its way. If not, let it be phi, without error feedback."""
        sent = self.sent
        weights.write(self.place, self.phi if sent is None else sent)
        self.error = None if sent is None else self.error

    def _in_model(self, block: slice) -> slice:
        return slice(self.place.start + block.start, self.place.start + block.stop)
