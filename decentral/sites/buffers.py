"""Stores a model's buffers, such as BatchNorm's statistics, beside its parameters.

The initial buffers are stored once. Those that have changed since then accompany each contribution
to fragment 0 and each of its saved models, and are deleted with them. The buffers after a round are
the mean over its contributions, with the weights of the parameters. Integer buffers come from the
contribution with the largest weight. Sites of 0.14 and earlier ignore all these files.
"""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from typing import Protocol

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from decentral.records.storage import Damaged
from decentral.sites.files import FragmentFiles
from decentral.sites.fragment import weights_of
from decentral.sites.manifests import Closed
from decentral.sites.store import Store

FILE = "buffers.safetensors"
MAX_BYTES = 2**30  # of all buffers of a model
HEADER_BYTES = 2**24  # allowed for the names and shapes in a file
MAX_AGE = 20  # rounds; the buffers of earlier rounds do not belong to a model
Tensors = dict[str, Tensor]


class LocalBuffers(Protocol):
    """Access to the buffers of a site's own model."""

    def read(self) -> Tensors:
        """Return a CPU copy of the buffers."""
        ...

    def follow(self, common: Tensors, keep: float) -> None:
        """Move the buffers to `common`, keeping the fraction `keep` of their difference from it."""
        ...


def size_of(buffers: Mapping[str, Tensor]) -> int:
    """Return the number of bytes of `buffers`."""
    return sum(buffer.nbytes for buffer in buffers.values())


def move_(buffer: Tensor, value: Tensor, keep: float) -> None:
    """Move `buffer` to `value`, keeping the fraction `keep` of their difference where finite."""
    value = value.to(buffer)
    if keep:
        mixed = value.lerp(buffer, keep)
        value = mixed.where(mixed.isfinite(), value)
    buffer.copy_(value)


class SharedBuffers:
    """The buffers of the sites' common model. `files` are those of fragment 0.

    Attributes:
        initial: The buffers with which the run began. Empty if the bucket has none.
        changed: The common buffers that differ from `initial`, or None if they are unknown.
        sent: The file that accompanies this site's contribution.
    """

    remembers = "changed", "sent"  # in a checkpoint of the simulator

    def __init__(self, files: FragmentFiles, run: str, proposed: Tensors | None = None):
        """Read the initial buffers of the run with the id `run`, or else store `proposed`."""
        self.files = files
        if proposed and files.store.get(f"{run}/{FILE}", 1) is None:
            files.store.create(f"{run}/{FILE}", save(proposed))
        self.initial = _read(files.store, run, MAX_BYTES) or {}
        self.changed: Tensors | None = None
        self.sent = save({})

    @property
    def common(self) -> Tensors:
        """All known buffers of the common model."""
        if self.changed is None:
            return {}
        buffers = self.initial | self.changed
        return {name: t for name, t in buffers.items() if self._fits(name, t)}

    def send(self, local: Tensors) -> None:
        """Keep those of this site's buffers that differ from the initial ones, for the upload."""
        known = {name: t for name, t in local.items() if name in self.initial}
        self.sent = save({n: t for n, t in known.items() if not torch.equal(t, self.initial[n])})

    def upload(self, folder: str) -> None:
        """Write the buffers from `send` into the `folder` of this site's contribution."""
        self.files.store.create(f"{folder}/{FILE}", self.sent)

    def save(self, folder: str) -> None:
        """Write the common buffers into the `folder` of a saved model."""
        if self.changed is not None:
            self.files.store.create(f"{folder}/{FILE}", save(self.changed))

    def average(self, closed: Closed) -> None:
        """Download and average the buffers of a round. They are unknown if no site has sent any."""
        if not closed.counted:
            return
        work = self.files.work(closed.head.number - 1)
        calls = [partial(self._read, f"{work}/{each.id}") for each in closed.counted]
        pairs = zip(weights_of(closed.counted), self.files.store.each(calls), strict=True)
        sent = [(weight, buffers) for weight, buffers in pairs if buffers is not None]
        names = {name for _, buffers in sent for name in buffers}
        self.changed = {name: self._mean(name, sent) for name in names} if sent else None

    def restore(self, number: int) -> None:
        """Download the buffers from before round `number`, or note that they are unknown."""
        files = self.files
        self.changed = {} if number == 0 else None
        models = files.models()
        for before in range(number, max(0, number - MAX_AGE), -1):
            with suppress(Damaged):
                if before in models:
                    self.changed = self._read(files.state(files.model(before).folder))
                if self.changed is not None:
                    return
                closed = files.closed(before - 1)
                if closed is None or closed.back_to is not None:
                    return
                self.average(closed)
                if closed.counted:  # earlier buffers would not fit the parameters
                    return

    def _mean(self, name: str, sent: list[tuple[float, Tensors]]) -> Tensor:
        """Return the weighted mean of one buffer. If no site's value is valid, return a marker.

        The marker is a tensor that `_fits` rejects, so that the buffer counts as unknown.
        """
        initial = self.initial[name]
        pairs = [(weight, buffers.get(name, initial)) for weight, buffers in sent]
        valid = [(weight, value) for weight, value in pairs if self._fits(name, value)]
        if not valid:
            return torch.empty((0, *initial.shape))
        if not initial.is_floating_point():
            return max(valid, key=lambda pair: pair[0])[1]
        total = torch.zeros_like(initial, dtype=torch.float64)
        for weight, value in valid:
            total.add_(value.double(), alpha=weight)
        return total.div_(sum(weight for weight, _ in valid)).to(initial.dtype)

    def _fits(self, name: str, value: Tensor) -> bool:
        """Return whether `value` has the initial shape and dtype, and is finite where that was."""
        initial = self.initial[name]
        if (value.shape, value.dtype) != (initial.shape, initial.dtype):
            return False
        if value is initial or not value.is_floating_point():
            return True
        return bool((value.double().isfinite() | (value.double() == initial.double())).all())

    def _read(self, folder: str) -> Tensors | None:
        """Read the buffers in `folder`, without those that the run does not have."""
        buffers = _read(self.files.store, folder, size_of(self.initial))
        return buffers and {name: t for name, t in buffers.items() if name in self.initial}


def _read(store: Store, folder: str, max_bytes: int) -> Tensors | None:
    """Read the file of buffers in `folder`. Return None if it is absent, too large or damaged."""
    content = store.get(f"{folder}/{FILE}", max_bytes + HEADER_BYTES)
    try:
        return None if content is None else load(content)
    except SafetensorError, KeyError, RuntimeError, ValueError:  # KeyError: an unknown dtype
        return None
