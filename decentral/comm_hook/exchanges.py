"""The hook's messages between machines, through the public functions of torch.distributed."""

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.errors import PeerError
from decentral.network.comm import Pending
from decentral.network.tcp import gloo

TAG = 0x7164  # keeps these messages apart from a script's own `send` and `recv`


class MachineExchanges:
    """Sends messages from the first process of each machine to those of the other machines.

    Args:
        group: The process group of DDP.
        ranks: The global rank of each machine's first process. This process is one of them.
        device: The device of the messages.

    Attributes:
        bytes_sent: The size of all messages that this process has sent.
    """

    failure: PeerError | None = None  # errors of the backend are raised, as with DDP

    def __init__(self, group: dist.ProcessGroup, ranks: Sequence[int], device: torch.device):
        self.n = len(ranks)
        self.bytes_sent = 0
        self._group = group
        self._ranks = ranks
        self._number = ranks.index(dist.get_rank())
        # gloo can reduce the tensors of a GPU, but sends and receives only in host memory.
        self._device = torch.device("cpu") if dist.get_backend(group) == "gloo" else device
        gloo.never_preempt()

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Start sending row j of `messages` to machine j. `step` is unused.

        The returned function waits, and returns one row from each machine.
        """
        sent = messages.to(self._device)
        # Each machine begins with the next one, so that they do not all send to the same one.
        others = [(self._number + shift) % self.n for shift in range(1, self.n)]
        received = sent.new_empty(sent.shape)
        received[self._number] = sent[self._number]
        # Receives come first. gloo announces a receive through the queue of its data, so behind a
        # send, the two directions of a link would be used one after the other.
        operations = [
            dist.P2POp(operation, tensor[other], self._ranks[other], self._group, TAG)
            for operation, tensor in ((dist.irecv, received), (dist.isend, sent))
            for other in others
        ]
        works = dist.batch_isend_irecv(operations)
        self.bytes_sent += len(others) * sent[0].nbytes

        def finish() -> Tensor:
            for work in works:
                work.wait()  # with NCCL, only the stream waits
            return received.to(messages.device)

        return finish

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Start sending `message` to all machines. `step` is unused.

        The returned function waits, and returns one row from each machine.
        """
        return self.start_scatter(message.expand(self.n, -1), step)
