"""Gossip with several neighbours through NCCL, in which the host waits for the GPU only at the end.

If the host waited for each piece, the GPU would run out of kernels during the backward pass.
`StepSender` uses this module. It has not run on a real GPU.
"""

from torch import Tensor

from decentral.core.comm import all_finite
from decentral.network.gossip import InPlaceGossip, Piece
from decentral.network.peer import PeerComm


class StreamGossip(InPlaceGossip):
    """An `InPlaceGossip` whose window is reused in the order of the GPU's stream.

    The GPU averages each piece into `scratch`, before the host knows whether the piece has arrived
    and is finite. `finish` checks both. All workers or none must use this class.
    """

    def __init__(self, comm: PeerComm, x: Tensor, step: int, in_parts: bool, scratch: Tensor):
        super().__init__(comm, x, step, in_parts, scratch)
        self._comm = comm
        self._step = step
        self._averages = scratch
        self._unchecked: list[Piece] = []

    def finish(self, target: Tensor) -> None:
        while self._in_flight:
            self._average_oldest(target)
        for piece in self._unchecked:
            piece.receive()
        if self._comm.failure is None and self._exchange.weighted_sum.masks:
            self._repeat_with_masks()
        if self._exchange.confirm():
            target.copy_(self._averages)
        self._unchecked.clear()
        self._window.clear()

    def _average_oldest(self, target: Tensor) -> None:
        piece = self._in_flight.popleft()
        if self._comm.failure is None:
            self._exchange.parts[len(self._unchecked)].block_stream()
            out = self._averages[piece.place]
            self._average(piece.place, piece.buffers, target, out, masks=False)
        self._unchecked.append(piece)

    def _repeat_with_masks(self) -> None:
        """Repeat the messages to the workers whose average is not finite. They are not counted."""
        comm, step, transport = self._comm, self._step, self._transport
        links = comm.links(step)
        asks = not all_finite(self._averages)
        wait = comm.start_part(
            step, None, transport.start_flags, asks, links.sources, links.targets
        )
        if (flags := wait()) is None:
            return
        targets = [peer for peer, flag in zip(links.targets, flags, strict=True) if flag]
        sources = links.sources if asks else []
        for piece in self._unchecked if asks or targets else ():
            part = self._x[piece.place]
            into = piece.buffers[: len(sources)]
            start = transport.start_exchange
            messages = comm.start_part(step, None, start, part, targets, sources, into=into)()
            if asks and messages is not None:
                self._average(piece.place, messages, self._x, self._averages[piece.place])
