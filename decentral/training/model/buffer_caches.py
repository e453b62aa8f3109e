"""Keeps a cache in a buffer with `persistent=False` out of the averages.

A cache, such as a table of positions, changes together with a Python attribute of its layer that
says what it holds. Each worker has its own attributes, so it needs its own cache too. A buffer that
changes alone may be a statistic, and is still averaged, returned and stored.
"""

from typing import Any

import torch
from torch import Tensor, nn

from decentral.inspection.object_walk import PLAIN
from decentral.training.model.flat_model import FlatModel
from decentral.utils.messages import say_once

# The attribute of a layer that names its attributes which have changed together with a cache.
CACHE_KEYS = "_decentral_cache_keys"


class BufferCaches:
    """Watches the float buffers of `model` that are not persistent, during a worker's passes."""

    def __init__(self, model: FlatModel):
        self._model = model
        self._watched = {
            name: (model.layer_of(name), model.module.get_buffer(name))
            for name in model.not_persistent
        }
        self.before_passes()

    def before_passes(self) -> None:
        """Note the state of the buffers and their layers."""
        self._before = {
            name: (buffer._version, _plain_attributes(layer))
            for name, (layer, buffer) in self._watched.items()
        }

    def after_passes(self) -> None:
        """Give each cache that has changed its own memory, and add it to the model's `caches`."""
        model = self._model
        for name, (layer, buffer) in list(self._watched.items()):
            version, attributes = self._before[name]
            current = getattr(layer, name.rpartition(".")[2])
            if current is buffer and buffer._version == version:
                continue
            if current is None or current.shape != model.buffers.shapes[name]:
                continue  # `ModulePass` handles another shape
            if current is not buffer and name in model.caches:
                continue
            initial = model.buffers.views(model.b)[name].to(current.dtype)
            if (now := _plain_attributes(layer)) != attributes:
                keys = frozenset(key for key, _ in now.items() ^ attributes.items())
                vars(layer)[CACHE_KEYS] = keys.union(vars(layer).get(CACHE_KEYS, ()))
                self._separate(name, buffer, initial)
            elif not torch.equal(current, initial):
                del self._watched[name]

    def _separate(self, name: str, buffer: Tensor, initial: Tensor) -> None:
        """Replace `buffer` by a copy in all layers. The averages then carry its `initial` value."""
        own = buffer.detach().clone()
        for layer in self._model.module.modules():
            for attribute, held in list(layer.named_buffers(recurse=False, remove_duplicate=False)):
                if held is buffer:
                    setattr(layer, attribute, own)
        buffer.detach().copy_(initial)
        self._model.caches.add(name)
        pattern = ".".join("*" if part.isdigit() else part for part in name.split("."))
        say_once(f"the buffer {pattern} counts as a cache, so it is neither averaged nor saved")


def _plain_attributes(layer: nn.Module) -> dict[str, Any]:
    kinds = (*PLAIN, torch.Size, torch.dtype, torch.device)
    return {name: value for name, value in vars(layer).items() if isinstance(value, kinds)}
