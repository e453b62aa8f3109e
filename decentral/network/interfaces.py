"""What the exchanges of gossip.py and collectives.py require of a worker's connection."""

from collections.abc import Callable
from typing import Protocol

from torch import Tensor

from decentral.core.events import Kind
from decentral.core.mixing import Links, Mixing
from decentral.errors import PeerError
from decentral.network.headers import Partners
from decentral.network.transport import Exchange, Receive, Transport


class Peer(Protocol):
    """`PeerComm` implements and documents these members."""

    n: int
    rank: int
    transport: Transport
    failure: PeerError | None

    @property
    def mixing(self) -> Mixing: ...

    def links(self, step: int) -> Links: ...

    def start_part[**P](
        self,
        step: int,
        partners: Partners | None,
        start: Callable[P, Exchange],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Receive: ...

    def confirm(self, step: int, partners: Partners | None) -> bool: ...

    def count_exchange(self, kind: Kind, step: int, size: int, sent: int) -> None: ...

    def note_masked(self, values: Tensor) -> None: ...

    def note_left_out(self, values: Tensor) -> None: ...
