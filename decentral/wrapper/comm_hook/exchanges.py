"""The hook's messages. All use DDP's group and its timeout, through public functions of torch."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.comm import Pending
from decentral.errors import PeerError
from decentral.network.tcp import gloo

TAG = 0x7164  # keeps these messages apart from a script's own `send` and `recv`


class MachineExchanges:
    """Sends messages from the first process of each machine to those of the other machines.

    `group` is DDP's process group, and `ranks` are the global ranks of these first processes,
    including this one.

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
        self._device = _message_device(group, device)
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


class LocalExchanges:
    """Sums and broadcasts among the processes of one machine, along a binomial tree.

    A process group for each machine would change how torch names the script's own groups. NCCL can
    also deadlock if two groups are in use at the same time.

    `group` is DDP's process group. `ranks` are this machine's global ranks, with the root first.
    """

    def __init__(self, group: dist.ProcessGroup, ranks: Sequence[int], device: torch.device):
        number = ranks.index(dist.get_rank())
        self._group = group
        self._device = _message_device(group, device)
        # A process's parent has the same number without its lowest set bit.
        self._parent = ranks[number & number - 1] if number else None
        self._children = [ranks[i] for i in range(1, len(ranks)) if i & i - 1 == number]

    def sum_(self, tensor: Tensor) -> None:
        """Replace `tensor` by the machine's sum on the first process. Others get partial sums."""
        for child in self._children:
            received = torch.empty_like(tensor, device=self._device)
            tensor += self._transfer(dist.irecv, received, child).to(tensor.device)
        if self._parent is not None:
            self._transfer(dist.isend, tensor, self._parent)

    def broadcast_(self, tensor: Tensor) -> None:
        """Copy the first process's `tensor` to the other processes."""
        if self._parent is not None:
            tensor.copy_(self._transfer(dist.irecv, tensor, self._parent))
        for child in reversed(self._children):  # the largest subtree first
            self._transfer(dist.isend, tensor, child)

    def _transfer(self, operation: Callable[..., Any], tensor: Tensor, peer: int) -> Tensor:
        """Send or receive `tensor` on the device of messages, wait, and return it there."""
        message = tensor.to(self._device)
        transfer = dist.P2POp(operation, message, peer, self._group, TAG)
        for work in dist.batch_isend_irecv([transfer]):
            work.wait()
        return message


def _message_device(group: dist.ProcessGroup, device: torch.device) -> torch.device:
    """Return where `group` sends tensors of `device`. gloo sends only from host memory."""
    return torch.device("cpu") if dist.get_backend(group) == "gloo" else device
