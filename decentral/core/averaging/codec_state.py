"""`CodecState`, in which a lossy codec carries its errors from one message to the next."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

import torch
from torch import Tensor


class CodecState:
    """Tensors that a codec keeps for a worker, or for all simulated workers.

    The replica saves them, and drops them when they no longer fit its next message.

    Attributes:
        tensors: The tensors, under names that the codec chooses.
        used: The names that the current message has used so far.
        is_paused: Whether the codec must leave its state alone.
    """

    def __init__(self) -> None:
        self.tensors: dict[str, Tensor] = {}
        self.used: set[str] = set()
        self.is_paused = False

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Set `is_paused` within the context, to repeat a mean without a non-finite worker."""
        self.is_paused = True
        try:
            yield
        finally:
            self.is_paused = False

    def keep_only(self, names: Collection[str]) -> None:
        """Drop all other tensors, and begin the next message."""
        self.tensors = {name: t for name, t in self.tensors.items() if name in names}
        self.used = set()

    def clear(self) -> None:
        """Drop all tensors, because the workers, their weights or the kind of message change."""
        self.tensors = {}

    def clear_if(self, flag: Tensor) -> None:
        """Zero all tensors if the bool scalar `flag` is true, without waiting for the GPU."""
        if not flag.is_cpu or flag:
            for tensor in self.tensors.values():
                tensor.masked_fill_(flag, 0)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the tensors, without copying them."""
        return dict(self.tensors)

    def load_state_dict(self, state: Mapping[str, Tensor], device: torch.device) -> None:
        """Load a copy of a `state_dict`."""
        self.tensors = {name: tensor.to(device, copy=True) for name, tensor in state.items()}
