"""Sends an average while the following gradients are computed: the option `overlap`.

One average at a time is in flight. It is applied when the next one is due, and at the latest after
`MAX_DELAY` steps. Gossip pauses while a global average is in flight, so each of its two stages has
the link for one step. This schedule depends on steps alone, never on when a message arrives.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from decentral.averaging.models import Average
from decentral.network.comm import Averaging, Pending

if TYPE_CHECKING:
    from decentral.training.replica import Replica

MAX_DELAY = 2  # steps; longer delays diverge at lower learning rates: see docs/slow_links.md
NAMES = "overlap_header", "overlap_buffers", "overlap_first", "overlap_second"  # in checkpoints
_KINDS = (Averaging.NEIGHBOURS, Averaging.GROUP, Averaging.EVERYONE)  # stored by index


@dataclass
class _Unfinished:
    """An average that has not been applied yet.

    Attributes:
        averaging: Who averages.
        messages: What each stage so far sends. Empty if this process has no shard of the model.
        buffers: The float buffers that travel beside the messages, [..., B].
        age: The number of local steps since the model was encoded.
        wait: Waits for the current stage. None until that stage has started.
        wait_for_buffers: The same for the buffers.
    """

    averaging: Averaging
    messages: list[Tensor]
    buffers: Tensor
    age: int = 0
    wait: Callable[[], Any] | None = None
    wait_for_buffers: Pending | None = None


class Overlap:
    """The average in flight of one replica. All workers must make the same calls.

    `advance` only prepares a message, and `send` starts the exchange before the next gradient. So
    records and barriers between two steps do not wait behind the message.

    Args:
        averages: How to average with neighbours, within a group, and with everyone.
    """

    def __init__(self, averages: Mapping[Averaging, Average]):
        self._averages = averages
        self._unfinished: _Unfinished | None = None

    @property
    def is_busy(self) -> bool:
        """Whether an average has begun and has not been applied yet."""
        return self._unfinished is not None

    def send(self, replica: "Replica", steps: int) -> None:
        """Start the prepared exchange, if any. `steps` is the number of completed steps."""
        unfinished = self._unfinished
        if unfinished is None or unfinished.wait is not None:
            return
        step = steps - 1
        if len(unfinished.messages) < 2:
            step -= unfinished.age  # not 0 after a resume
        if unfinished.buffers.numel() and unfinished.wait_for_buffers is None:
            message = replica.buffer_averages.message(unfinished.buffers)
            unfinished.wait_for_buffers = replica.start_exact(message, unfinished.averaging, step)
        unfinished.wait = lambda: None
        if unfinished.messages:
            average = self._averages[unfinished.averaging]
            unfinished.wait = average.start(replica, unfinished.messages, step)

    def advance(self, replica: "Replica") -> None:
        """Continue the average in flight after a local step, and begin the one that is due."""
        due = replica.averaging
        if (unfinished := self._unfinished) is not None:
            self._continue(replica, unfinished, due)
        replica.record(replica.x)
        if self._unfinished is not None or due is Averaging.NOBODY:
            return
        if replica.comm.n > 1:
            messages = [self._averages[due].encode(replica)] if replica.x.numel() else []
            self._unfinished = _Unfinished(due, messages, replica.shared_buffers.clone())
        elif due is Averaging.EVERYONE and replica.anchor is not None:
            replica.anchor.copy_(replica.x)

    def discard(self) -> None:
        """Wait for the exchange in flight, and drop its average."""
        if (unfinished := self._unfinished) is not None:
            self.clear()
            for wait in filter(None, (unfinished.wait_for_buffers, unfinished.wait)):
                wait()

    def clear(self) -> None:
        """Drop the average without waiting. Its exchange must be unstarted, or disconnected."""
        self._unfinished = None

    def state_dict(self, x: Tensor) -> dict[str, Tensor]:
        """Return the tensors from which `load_state_dict` repeats the exchange in flight.

        Each has an extra axis after that of the workers, so that none has the shape of `x`.
        """
        if (unfinished := self._unfinished) is None:
            return {}
        numbers = [_KINDS.index(unfinished.averaging), unfinished.age]
        header = x.new_tensor(numbers, dtype=torch.uint8).repeat(*x.shape[:-1], 1)
        named = zip(NAMES, [header, unfinished.buffers, *unfinished.messages], strict=False)
        return {name: tensor.unsqueeze(x.dim() - 1) for name, tensor in named if tensor.numel()}

    def load_state_dict(self, state: Mapping[str, Tensor], x: Tensor) -> None:
        """Load a `state_dict`. The next `send` repeats its exchange."""
        self.clear()
        if not state:
            return
        loaded = {name: t.squeeze(x.dim() - 1).to(x.device, copy=True) for name, t in state.items()}
        header, buffers, *messages = (loaded.get(name, x[..., :0]) for name in NAMES)
        kind, age = header.flatten()[:2].tolist()
        messages = [message for message in messages if message.numel()]
        self._unfinished = _Unfinished(_KINDS[kind], messages, buffers, age)

    def _continue(self, replica: "Replica", unfinished: _Unfinished, due: Averaging) -> None:
        """Finish the first of two stages, and apply the average if its time has come."""
        unfinished.age += 1
        average, messages = self._averages[unfinished.averaging], unfinished.messages
        if 0 < len(messages) < average.stages(replica):
            messages.append(average.reduce(replica, self._receive(unfinished)))
        if unfinished.averaging is Averaging.EVERYONE:
            must_yield = due is Averaging.EVERYONE
        else:
            must_yield = due is not Averaging.NOBODY
        if must_yield or unfinished.age >= MAX_DELAY:
            self.send(replica, replica.step + 1)
            received = self._receive(unfinished)
            self.clear()
            if messages and replica.comm.failure is None:
                average.apply(replica, messages[0], received)
            if unfinished.wait_for_buffers is not None:
                with replica.comm.beside():
                    averaged = unfinished.wait_for_buffers()
                replica.buffer_averages.apply_late_(
                    replica.shared_buffers, unfinished.buffers, averaged, replica.comm.n
                )

    @staticmethod
    def _receive(unfinished: _Unfinished) -> Any:
        """Wait for the current stage and return its result."""
        wait, unfinished.wait = unfinished.wait, None
        assert wait is not None, "each step begins with `send`"
        return wait()
