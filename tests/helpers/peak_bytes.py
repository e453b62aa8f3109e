"""Counts the memory of the tensors that a piece of code creates."""

import weakref

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from decentral.tasks.batches.nests import tensors_in


class PeakBytes(TorchDispatchMode):
    """Measures `peak`, the maximum size of the live tensors that were created in the context."""

    def __init__(self):
        super().__init__()
        self.peak = 0
        self._storages = weakref.WeakSet()

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        inputs = _storages_of((args, kwargs))
        result = func(*args, **(kwargs or {}))
        self._storages.update(_storages_of(result) - inputs)
        self.peak = max(self.peak, sum(storage.nbytes() for storage in self._storages))
        return result


def _storages_of(nest):
    dense = [t for t in tensors_in(nest) if t.layout is torch.strided and not t.is_meta]
    return {tensor.untyped_storage() for tensor in dense}
