"""Sends an average while the following gradients are computed: the option `overlap`.

One average at a time is in flight. It is applied when the next one is due, and at the latest after
`MAX_DELAY` steps. Gossip pauses while a global average is in flight, so each of its two stages has
the link for one step. This schedule depends on steps alone, never on when a message arrives.
"""

from collections.abc import Mapping
from dataclasses import dataclass

import torch
from torch import Tensor

from decentral.core.averaging.buffers import BufferAverages
from decentral.core.averaging.models import ModelAverage, Models, Stages
from decentral.core.comm import Averaging, Pending

MAX_DELAY = 2  # steps; longer delays raise the loss, and diverge at lower learning rates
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
        stages: The exchange of the messages, once it has started.
        wait_for_buffers: Waits for the average of the buffers, once it has started.
    """

    averaging: Averaging
    messages: list[Tensor]
    buffers: Tensor
    age: int = 0
    stages: Stages | None = None
    wait_for_buffers: Pending | None = None


class Overlap:
    """The average in flight of one replica. All workers must make the same calls.

    `begin` only prepares a message, and `send` starts the exchange before the next gradient. So
    records and barriers between two steps do not wait behind the message.

    Args:
        averages: How to average with neighbours, within a group, and with everyone.
        buffers: The float buffers to average, [..., B].
        of_buffers: How to average them.
    """

    def __init__(
        self,
        averages: Mapping[Averaging, ModelAverage],
        buffers: Tensor,
        of_buffers: BufferAverages,
    ):
        self._buffers, self._of_buffers = buffers, of_buffers
        self._averages = averages
        self._unfinished: _Unfinished | None = None

    @property
    def is_busy(self) -> bool:
        """Whether an average has begun and has not been applied yet."""
        return self._unfinished is not None

    def send(self, models: Models, steps: int) -> None:
        """Start the prepared exchange, if any. `steps` is the number of completed steps."""
        if (unfinished := self._unfinished) is None:
            return
        step = steps - 1
        if len(unfinished.messages) < 2:
            step -= unfinished.age  # not 0 after a resume
        if unfinished.buffers.numel() and unfinished.wait_for_buffers is None:
            message = self._of_buffers.message(unfinished.buffers)
            unfinished.wait_for_buffers = models.start_exact(message, unfinished.averaging, step)
        if unfinished.messages:
            average = self._averages[unfinished.averaging]
            unfinished.stages = unfinished.stages or average.exchange(models, unfinished.messages)
            unfinished.stages.send(step)

    def advance(self, models: Models, due: Averaging) -> None:
        """Continue the average in flight after a local step. Apply it if its time has come."""
        if (unfinished := self._unfinished) is None:
            return
        unfinished.age += 1
        if unfinished.stages is not None:
            unfinished.stages.advance()
        is_global = unfinished.averaging is Averaging.EVERYONE
        must_yield = due is Averaging.EVERYONE if is_global else due is not Averaging.NOBODY
        if must_yield or unfinished.age >= MAX_DELAY:
            self.finish(models)

    def finish(self, models: Models) -> None:
        """Complete and apply the average in flight, if any. `send` must have started it."""
        if (unfinished := self._unfinished) is None:
            return
        self.clear()
        if unfinished.stages is not None:
            received = unfinished.stages.run(models.step)
            if models.comm.failure is None:
                self._averages[unfinished.averaging].apply(models, unfinished.messages[0], received)
        if unfinished.wait_for_buffers is not None:
            with models.comm.beside():
                averaged = unfinished.wait_for_buffers()
            self._of_buffers.apply_late_(self._buffers, unfinished.buffers, averaged, models.comm.n)

    def begin(self, models: Models, due: Averaging) -> None:
        """Prepare the message of the average that is `due`, while none is in flight."""
        if models.comm.n > 1:
            messages = [self._averages[due].encode(models)] if models.x.numel() else []
            self._unfinished = _Unfinished(due, messages, self._buffers.clone())
        elif due is Averaging.EVERYONE and models.anchor.numel():
            models.anchor.copy_(models.x)

    def discard(self) -> None:
        """Wait for the exchange in flight, and drop its average."""
        if (unfinished := self._unfinished) is not None:
            self.clear()
            for wait in filter(
                None, (unfinished.wait_for_buffers, unfinished.stages and unfinished.stages.wait)
            ):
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
