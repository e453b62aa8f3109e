"""`ModelAverage`, the interface of an average that a codec encodes, or that is applied later."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.core.averaging.codec_state import CodecState
from decentral.core.comm import Averaging, Comm, Pending


@dataclass
class Stages:
    """An exchange of one stage, or of two if there is a `reduce`. Calling it returns its result.

    Attributes:
        messages: What each stage so far sends. A checkpoint needs nothing else.
        start: Starts sending the last of the messages in a step, and returns a function that waits.
        reduce: Turns the result of the first stage into the message of the second.
        wait: Waits for the current stage. None until that stage has started.
    """

    messages: list[Tensor]
    start: Callable[[list[Tensor], int], Callable[[], Any]]
    reduce: Callable[[Any], Tensor] | None = None
    wait: Callable[[], Any] | None = None

    def send(self, step: int) -> Stages:
        """Start the current stage, unless it has started."""
        self.wait = self.wait or self.start(self.messages, step)
        return self

    def advance(self) -> Stages:
        """Finish the first of two stages, and prepare the second."""
        if self.reduce is not None and len(self.messages) == 1:
            self.messages.append(self.reduce(self()))
        return self

    def run(self, step: int) -> Any:
        """Run all remaining stages, and return the result."""
        return self.send(step).advance().send(step)()

    def __call__(self) -> Any:
        wait, self.wait = self.wait, None
        assert wait is not None, "`send` comes first"
        return wait()


class Models(NamedTuple):
    """The tensors that an average reads and writes, and the connection that it uses."""

    x: Tensor  # [..., D]
    anchor: Tensor  # like x, or empty
    state: dict[str, Tensor]  # of the step rule
    is_replaced: Tensor  # bool [...]: whether a script has replaced x
    shapes: tuple[torch.Size, ...]  # of the tensors in x
    weights: Tensor | None  # of all workers in a global mean, float32 [n, 1]
    comm: Comm
    step: int
    key: Callable[[], Tensor]  # returns random bits for a codec
    start_exact: Callable[[Tensor, Averaging, int], Pending]  # an average without a codec
    errors: CodecState  # of the last encoded global average


class ModelAverage(ABC):
    """One kind of average. It has no state: the `Stages` of its `exchange` hold the messages."""

    @abstractmethod
    def encode(self, models: Models) -> Tensor:
        """Return the message of the first stage, which shares no memory with the model."""

    def exchange(self, models: Models, messages: list[Tensor]) -> Stages:
        """Return the exchange of `messages`, by default with the neighbours."""
        return Stages(messages, lambda sent, step: models.comm.start_gossip(sent[-1], step))

    @abstractmethod
    def apply(self, models: Models, sent: Tensor, received: Any) -> None:
        """Update the model, given the first stage's message and the last stage's result."""

    def run(self, models: Models) -> None:
        """Run all stages now. If an exchange fails, the model stays unchanged."""
        if models.comm.n > 1 and models.x.numel():
            received = self.exchange(models, [sent := self.encode(models)]).run(models.step)
            if models.comm.failure is None:
                self.apply(models, sent, received)


class PendingAverage(NamedTuple):
    """An average whose parts leave one after the other. It is applied whole or not at all.

    Attributes:
        parts: The ranges of the flat tensor, from its end to its beginning.
        send: Sends one of `parts`, which must then stay unchanged.
        finish: Waits for all parts, and replaces the tensor by the average.
    """

    parts: Sequence[slice]
    send: Callable[[slice], None]
    finish: Callable[[], object]
