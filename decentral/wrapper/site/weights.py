"""The user's model as a site reads and writes it: piece by piece, and without a copy if it can."""

import bisect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from decentral.wrapper.core.model import UserModel, fingerprint


class SiteWeights:
    """The parameters that train, as one flat tensor. Use it inside `opened`."""

    def __init__(self, model: UserModel):
        self._model = model
        self._tensors: list[Tensor] = []
        self._stops: list[int] = []

    @contextmanager
    def opened(self) -> Iterator[None]:
        """All processes of the site must enter. If they share the model, the first has a copy."""
        model, parameters = self._model, [*self._model.named.values()]
        is_plain = all(not isinstance(p, DTensor) and p.is_contiguous() for p in parameters)
        copies = model.reshards or not is_plain
        if copies:
            model.gather(buffers=False)
        self._tensors = [model.parameters] if copies else [p.detach().view(-1) for p in parameters]
        self._stops = [*accumulate(map(len, self._tensors))]
        yield
        if copies:
            model.scatter(buffers=False)

    def read(self, place: slice, into: Tensor) -> None:
        for own, part in self._parts(place, into):
            part.copy_(own)

    def write(self, place: slice, values: Tensor) -> None:
        for own, part in self._parts(place, values):
            own.copy_(part)

    def _parts(self, place: slice, flat: Tensor) -> Iterator[tuple[Tensor, Tensor]]:
        """What each tensor has of a place, and the same part of `flat`, which has that place."""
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
    """Notes a checksum of what a model first trains on. Sites with the same data have the same."""

    def __init__(self, module: nn.Module | None = None):
        self._marks: list[Tensor] = []
        self._handle = None
        if module is not None:
            self._handle = module.register_forward_pre_hook(self, with_kwargs=True)

    def __call__(self, _: nn.Module, arguments: tuple[Any, ...], named: dict[str, Any]) -> None:
        if torch.compiler.is_compiling() or self._handle is None or not torch.is_grad_enabled():
            return
        for value in (*arguments, *named.values()):
            for each in value.values() if isinstance(value, Mapping) else [value]:
                if type(each) is Tensor and each.numel() and not each.is_nested:
                    self._marks.append(fingerprint(each.detach()).cpu())

    def take(self) -> int | None:
        """The checksum, if the model was called with tensors. It notes no more after this."""
        if self._handle is not None:
            self._handle.remove()
        return int(torch.stack(self._marks).sum()) if self._marks else None

    def __reduce__(self) -> tuple[Any, ...]:  # what copies and saves a model calls this
        return FirstBatch, ()
