"""Headers, with which workers verify that they exchange tensors for the same purpose.

Messages are matched by their order alone. So a worker that is at another step, or that calls
`averaged` while the others train, would silently average unrelated tensors. `HeaderChecks` sends
a `Header` ahead of the tensors, and compares it with the headers of other workers.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Literal, NamedTuple

import torch
from torch import Tensor

from decentral.core.mixing import Links
from decentral.errors import UserError
from decentral.network.transport import Exchange, Transport

Partners = Literal["neighbours", "group", "everyone"]  # who takes part in an exchange

# The activities of a worker, each with its wording in error messages.
PURPOSES = {
    "wrap": "calls wrap()",
    "step": "takes its next step",
    "gradients": "averages gradients, in backward() or average_gradients()",
    "averaged": "averages the model, by averaged() or average()",
    "distance": "calls consensus_distance()",
    "evaluation": "evaluates the model",
    "parameters": "freezes, unfreezes or adds parameters",
    "save": "calls save()",
    "saving": "saves a checkpoint",
    "state": "shares its state with new workers",
    "join": "is in `with optimizer.join()`",
    "copies": "averages the model and a copy of it",
    "load": "calls load()",
}
_NAMES = [*PURPOSES]


class Header(NamedTuple):
    """Identifies an exchange.

    Attributes:
        step: Number of finished steps.
        purpose: A key of PURPOSES.
        parameters: A hash of the names and shapes of the averaged parameters.
    """

    step: int
    purpose: str
    parameters: int

    def encode(self) -> Tensor:
        """Pack the step, the purpose and the hash of the parameters into an int64 tensor."""
        return torch.tensor([self.step, _NAMES.index(self.purpose), self.parameters])

    def compare(self, received: Tensor, peer: int) -> None:
        """Raise UserError if the encoded header `received` from worker `peer` does not match."""
        step, purpose, parameters = received.tolist()
        theirs = Header(step, _NAMES[purpose], parameters)
        if theirs == self or theirs.purpose == self.purpose == "save":
            return  # `save` compares the steps of all workers itself
        if theirs[:2] == self[:2]:
            raise UserError(
                f"all workers must train the same parameters, but after {step} steps worker {peer}"
                " trains different ones than this worker; freeze, unfreeze and add parameters on"
                " all workers at the same step"
            )
        remedy = (
            "If some workers have more batches than others, put the loop over the batches into"
            " `with optimizer.join():`. Call averaged(), save() and the like on all workers, not on"
            " the first alone"
        )
        purposes = {self.purpose, theirs.purpose}
        if "join" in purposes and "step" not in purposes:
            remedy = (
                "Workers run out of batches at different steps, so call averaged(), save() and the"
                " like after the block"
            )
        elif "gradients" in purposes:
            remedy += (
                ". All workers must call backward() equally often, except inside"
                " `with optimizer.no_sync():`"
            )
        raise UserError(
            "all workers must average at the same step and for the same purpose, but"
            f" after {self.step} steps this worker {PURPOSES[self.purpose]}, and after {step} steps"
            f" worker {peer} {PURPOSES[theirs.purpose]}. {remedy}"
        )


class HeaderChecks:
    """Exchanges one worker's headers. Exchanges of the same step and purpose share one header.

    Args:
        transport: Sends the headers.
        links: Returns the worker's links at a step. None if neighbours do not average.
        group: The ranks of the worker's group, if the method averages in groups.

    Attributes:
        parameters: The hash of the parameters' names and shapes, which all workers must share.
    """

    def __init__(
        self, transport: Transport, links: Callable[[int], Links] | None, group: range | None
    ):
        self.parameters = 0
        self._transport = transport
        self._links = links
        self._group = group
        self._purpose = "step"
        self._calls = 0  # number of calls of `doing`
        self._occasion = (-1, "", 0)  # step, purpose and `_calls` at the last exchange
        self._checks: dict[Partners, Callable[[], None]] = {}  # of that occasion

    @contextmanager
    def doing(self, purpose: str) -> Iterator[None]:
        """Label the exchanges within the context with `purpose`, a key of PURPOSES."""
        before = self._purpose
        self._purpose = purpose
        self._calls += 1
        try:
            yield
        finally:
            self._purpose = before

    def send(self, step: int, partners: Partners) -> Callable[[], None]:
        """Send the header of an exchange with `partners`, unless it has been sent.

        Returns:
            A function that waits for the peers' headers, and raises UserError on a mismatch.
        """
        occasion = step, self._purpose, self._calls
        if occasion != self._occasion:
            self._occasion = occasion
            self._checks = {}
        cached = self._checks.get(partners) or self._checks.get("everyone")
        if cached is not None:
            return cached
        send_to, receive_from = self._peers(step, partners)
        header = Header(step, self._purpose, self.parameters)
        in_flight: Exchange | None = None
        if (send_to or receive_from) and self._transport.header_group is not None:
            in_flight = self._transport.start_header(header.encode(), send_to, receive_from)

        def check() -> None:
            nonlocal in_flight
            exchange, in_flight = in_flight, None
            if exchange is not None:
                for number, peer in enumerate(receive_from):
                    header.compare(exchange.wait()[number], peer)

        self._checks[partners] = check
        return check

    def _peers(self, step: int, partners: Partners) -> tuple[list[int], list[int]]:
        """Return the ranks to send a header to, and the ranks to receive a header from.

        To keep the cost low, these are only a few. The header of an all-reduce also goes to the
        neighbours, which may be waiting for a gossip message.
        """
        send_to: list[int] = []
        receive_from: list[int] = []
        if partners != "group" and self._links is not None:
            links = self._links(step)
            send_to += links.targets
            receive_from += links.sources
        if partners == "neighbours":
            return send_to, receive_from
        # A ring reaches everyone, whatever the topology is.
        ring = self._group if partners == "group" else range(self._transport.n)
        assert ring is not None, "the method has groups"
        rank = self._transport.rank
        for peers, direction in ((send_to, 1), (receive_from, -1)):
            peer = ring[(ring.index(rank) + direction) % len(ring)]
            if peer != rank and peer not in peers:
                peers.append(peer)
        return send_to, receive_from
