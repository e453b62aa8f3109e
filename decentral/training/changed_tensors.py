"""Finds the tensors that training has changed outside of the flat parameters and buffers.

Examples are a moving average in frozen parameters, and the buffers of a loss. Checkpoints include
them, but not the tensors that are unchanged, such as the frozen base of a fine-tuned model.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn

from decentral.network.checksums import digest
from decentral.tasks.snapshot import Snapshot
from decentral.training.flat_model import local


class ChangedTensors:
    """Compares a model and its loss, or copies of them, with their state before training."""

    def __init__(self, model: nn.Module, loss: Any):
        tensors = _tensors(model, loss)
        self._shapes = {name: tensor.shape for name, tensor in tensors.items()}
        # torch's version counter would miss changes through `.data`.
        self._sums = {name: digest(tensor) for name, tensor in tensors.items()}

    def state_dict(self, model: nn.Module, loss: Any) -> dict[str, Tensor]:
        """Return the changed tensors. Those that are new or have another shape count as caches."""
        return {
            name: tensor
            for name, tensor in _tensors(model, loss).items()
            if tensor.shape == self._shapes.get(name) and digest(tensor) != self._sums.get(name)
        }

    def load_state_dict(self, model: nn.Module, loss: Any, state: Mapping[str, Tensor]) -> None:
        """Copy the result of `state_dict` into the model and the loss."""
        tensors = _tensors(model, loss)
        for name, value in state.items():
            tensors[name].copy_(value)
            self._sums.pop(name, None)


def _tensors(model: nn.Module, loss: Any) -> dict[str, Tensor]:
    """Return the dense tensors that both hold, except trained ones and the model's buffers."""
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    found = Snapshot([*trained, *model.buffers()], model=model, loss=loss).tensors()
    frozen = {name: local(tensor) for name, tensor in found.items() if not tensor.requires_grad}
    return {
        name: t
        for name, t in frozen.items()
        if type(t) is Tensor and t.layout is torch.strided and not (t.is_meta or t.is_quantized)
    }
