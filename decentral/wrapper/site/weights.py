"""Lets a site read and write the user's model in slices, without a copy where possible."""

import bisect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decentral.training.model.flat_model import local
from decentral.wrapper.core.model import UserModel, fingerprint
from decentral.wrapper.peers.replaced_weights import ReplacedWeights
from decentral.wrapper.site.last_shards import LastShards


class SiteWeights:
    """The trained parameters, addressed as one flat tensor. Use it inside `opened`.

    Attributes:
        last_shards: Joins the processes' copies at the exit, if they shard the model.
    """

    def __init__(self, model: UserModel):
        self._model = model
        self._tensors: list[Tensor] = []
        self._stops: list[int] = []
        self._trained: list[tuple[int, torch.dtype]] | None = None
        self._sample = ReplacedWeights(model)  # shows writes through `.data`, unlike versions
        parameters = [*model.named.values()]
        is_sharded = model.reshards and any(isinstance(p, DTensor) for p in parameters)
        self.last_shards = LastShards(parameters) if is_sharded else None

    @property
    def is_trained(self) -> bool:
        """Whether the weights are the result of a complete step, and were not modified since."""
        return self._trained == self._versions() and self._sample.are_unchanged()

    @is_trained.setter
    def is_trained(self, is_trained: bool) -> None:
        self._trained = self._versions() if is_trained else None
        if is_trained:
            self._sample.accept()

    def _versions(self) -> list[tuple[int, torch.dtype]]:
        return [(p._version, p.dtype) for p in self._model.named.values()]

    def copy(self) -> list[Tensor] | None:
        """Return a CPU copy of this process's weights, or None unless `is_trained`."""
        if not self.is_trained:
            return None
        return [local(p).detach().to("cpu", copy=True) for p in self._model.named.values()]

    def use(self, tensors: list[Tensor]) -> None:
        """Let `read` and `write` work on these whole `tensors` from now on."""
        self._tensors = [tensor.reshape(-1) for tensor in tensors]
        self._stops = [*accumulate(map(len, self._tensors))]

    @contextmanager
    def opened(self) -> Iterator[None]:
        """Enable `read` and `write` within a block. All processes of the site must enter it.

        If the model is sharded, the first process works on a gathered copy.
        """
        model, parameters = self._model, [*self._model.named.values()]
        is_plain = all(not isinstance(p, DTensor) and p.is_contiguous() for p in parameters)
        copies = model.reshards or not is_plain
        if copies:
            model.gather(buffers=False)
        self.use([model.parameters] if copies else [p.detach() for p in parameters])
        yield
        if copies:
            model.scatter(buffers=False)

    def read(self, place: slice, into: Tensor) -> None:
        """Copy the slice `place` of the flattened parameters into the tensor `into`."""
        for weights, part in self._parts(place, into):
            part.copy_(weights)

    def write(self, place: slice, values: Tensor) -> None:
        """Overwrite the slice `place` of the flattened parameters with `values`."""
        for weights, part in self._parts(place, values):
            weights.copy_(part)

    def _parts(self, place: slice, flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """Split the slice `place` of the flattened parameters at the boundaries between tensors.

        Each item is a view of the weights, and the matching view of `flat`, which is as long as the
        slice.
        """
        start, number = place.start, bisect.bisect_right(self._stops, place.start)
        while start < place.stop:
            tensor, end = self._tensors[number], self._stops[number]
            stop, first = min(place.stop, end), end - len(tensor)
            yield (
                tensor[start - first : stop - first],
                flat[start - place.start : stop - place.start],
            )
            start, number = stop, number + 1


class FirstBatch:
    """Records a checksum of a model's first training batch, to detect sites with the same data."""

    def __init__(self, module: nn.Module | None = None):
        self._marks: list[Tensor] = []
        self._handle = None
        if module is not None:
            self._handle = module.register_forward_pre_hook(self, with_kwargs=True)

    def __call__(self, _: nn.Module, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        """Hash the input tensors of a training forward pass. This is a forward pre-hook."""
        if torch.compiler.is_compiling() or self._handle is None or not torch.is_grad_enabled():
            return
        for value in (*arguments, *named.values()):
            for each in value.values() if isinstance(value, Mapping) else [value]:
                if type(each) is Tensor and each.numel() and not each.is_nested:
                    self._marks.append(fingerprint(each.detach()).cpu())

    def take(self) -> int | None:
        """Stop recording, and return the first batch's checksum, or None if it had no tensors."""
        if self._handle is not None:
            self._handle.remove()
        return int(torch.stack(self._marks).sum()) if self._marks else None

    def __reduce__(self) -> tuple[Any, ...]:  # called when the model is copied or pickled
        return FirstBatch, ()
