"""Lists a user's sampler epoch by epoch, which gives one endless sequence of batches.

The sequence depends only on the sampler and the seed. So every process can list it, and take any
batch by its position without reading a sample. `run` and `launch` deal out these positions.
"""

import copy
import math
import reprlib
import zlib
from array import array
from bisect import bisect_right
from collections.abc import Collection, Iterable
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, DistributedSampler

from decentral.errors import UserError, first_line
from decentral.inspection.object_walk import walk
from decentral.tasks.batches.own_generators import generators_among, seed_own
from decentral.utils.counter_random import hash64
from decentral.utils.generators import forked_generators, seed_generators

_EPOCHS = int.from_bytes(b"sampler", "little")  # separates this from other uses of the seed
# A sampler is taken to be endless if an epoch exceeds both limits, or else the third.
MAX_PASSES, MIN_LIMIT, MAX_SAMPLES = 20, 2**21, 2**31
MAX_CACHED_SAMPLES = 2**22  # of earlier epochs; asynchronous workers may be far apart
MAX_SHARE = 0.75  # of the samples: half for one of two processes, and some padding
LENGTH_NOISE = 0.01  # the relative amount by which shuffling may change the length of an epoch


class Epoch(NamedTuple):
    """One pass of a sampler. Batch k is `samples[bounds[k] : bounds[k + 1]]`."""

    samples: Tensor
    bounds: Tensor

    @property
    def batches(self) -> int:
        return len(self.bounds) - 1


class SamplerOrder:
    """The batches of all epochs of `sampler`, which stays unchanged.

    Args:
        sampler: Yields indices into `dataset`, or lists of them if `batch_size` is None.
        dataset: The data set, of which only the length is used.
        seed: The seed of the run.
        batch_size: The number of indices in a batch. The last batch of an epoch may be shorter.
        drop_last: Whether to drop such a batch. None keeps it in a batch sampler too, if that has
            an attribute `drop_last`.
        left_out: The indices to omit, if `sampler` belongs to a single worker. None if it must
            describe the data of all workers.
        cached_samples: The number of samples of earlier epochs to keep.
    """

    def __init__(
        self,
        sampler: Iterable[Any],
        dataset: Any,
        seed: int,
        batch_size: int | None,
        drop_last: bool | None,
        left_out: Collection[int] | None = None,
        cached_samples: int = MAX_CACHED_SAMPLES,
    ):
        self._original, self._dataset = sampler, dataset
        self._seed = seed
        self._left_out = left_out
        self._cached_samples = cached_samples
        self._batch_size, self._drop_last = batch_size, drop_last
        self._starts = [0]  # the position of the first batch of each epoch that is known
        self._cached: dict[int, Epoch] = {}
        self._restart()
        self.first = self.epoch(0)
        if left_out is None:
            self._check_whole()

    def checksum(self) -> str:
        """Return a hash of the first epoch, which does not depend on a chosen batch size."""
        value = zlib.crc32(self.first.samples.numpy().data)
        if self._batch_size is None:
            value = zlib.crc32(self.first.bounds.numpy().data, value)
        return f"{value:08x}"

    def epoch(self, number: int) -> Epoch:
        """Return an epoch. Earlier ones are listed first, since a sampler may have a state."""
        if number not in self._cached and number < self._next:
            self._restart()
        while number not in self._cached:
            self._list_next()
        return self._cached[number]

    def mean_batches(self, epochs: float) -> float:
        """Return the mean number of batches of the first `epochs` epochs.

        If the lengths hardly differ, return the first, which stays the same if a run is extended.
        """
        first, count = self.first.batches, math.ceil(epochs)
        noise = max(1, LENGTH_NOISE * first)
        if count == 1:
            return first
        # Listing all epochs of a large sampler takes long.
        if self._declares_one_length(count) and abs(self.epoch(1).batches - first) <= noise:
            return first
        last = self.epoch(count - 1).batches
        mean = (self._starts[count] - (count - epochs) * last) / epochs
        return first if abs(mean - first) <= noise else mean

    def _declares_one_length(self, epochs: int) -> bool:
        """Return whether the sampler has a `len`, which is the same in the first `epochs`."""
        self._restart()
        lengths = set()
        with forked_generators():
            for number in range(epochs):
                self._begin(number)
                lengths.add(self._declared_length())
        self._restart()
        return len(lengths) == 1 and 0 not in lengths

    def epochs_at(self, positions: Tensor) -> Tensor:
        """Return the epoch of the batch at each of the ascending `positions`, int64 [k]."""
        self._list_until(int(positions[-1]))
        return torch.searchsorted(torch.tensor(self._starts), positions, right=True) - 1

    def locate(self, position: int) -> tuple[int, int]:
        """Return the epoch of the batch at `position`, and its index within that epoch."""
        self._list_until(position)
        number = bisect_right(self._starts, position) - 1
        return number, position - self._starts[number]

    def _list_until(self, position: int) -> None:
        while self._starts[-1] <= position:
            self.epoch(len(self._starts) - 1)

    def batches(self, positions: Tensor) -> tuple[Tensor, Tensor]:
        """Return the batches at ascending `positions` [k], and their sizes, int64 [k].

        The batches are int64 [k, largest size]. Shorter ones are filled by repeating their samples.
        """
        self._list_until(int(positions[-1]))
        found = []
        while len(positions):
            number = bisect_right(self._starts, int(positions[0])) - 1
            count = int(torch.searchsorted(positions, self._starts[number + 1]))
            epoch, own = self.epoch(number), positions[:count] - self._starts[number]
            found.append((epoch.samples, epoch.bounds[own], epoch.bounds[own + 1]))
            positions = positions[count:]
        sizes = torch.cat([stops - starts for _, starts, stops in found])
        places = torch.arange(int(sizes.max()))
        rows = [
            samples[starts[:, None] + places % (stops - starts)[:, None]]
            for samples, starts, stops in found
        ]
        return torch.cat(rows), sizes

    def _restart(self) -> None:
        """Begin at epoch 0, with a new copy of the sampler that shares its data sets."""
        self._next = 0
        data = [part for part in self._parts_of(self._original) if isinstance(part, Dataset)]
        try:
            memo = {id(each): each for each in (self._dataset, *data)}
            self._sampler = copy.deepcopy(self._original, memo)
        except Exception as error:  # `__reduce_ex__` may raise anything
            raise UserError(
                f"each process needs a copy of the sampler, but {self._name} cannot be copied:"
                f" {first_line(error)}. Open files and create iterators in its __iter__"
            ) from error
        for part in self._parts_of(self._sampler):
            if self._left_out is None:
                _undo_sharding(part)
            if self._drop_last is None and getattr(part, "__dict__", {}).get("drop_last") is True:
                part.drop_last = False

    def _check_whole(self) -> None:
        """Raise UserError if the sampler takes the share of one of several processes."""
        if len(self.first.samples) > MAX_SHARE * len(self._dataset):
            return
        for part in self._parts_of(self._sampler):
            for name in "num_replicas", "num_processes", "world_size":
                count = getattr(part, "__dict__", {}).get(name)
                if isinstance(count, int) and count > 1 and isinstance(part, Iterable):
                    raise UserError(
                        "a sampler must describe all the data, because the run divides its batches"
                        f" among the workers. But {type(part).__name__} has {name}={count}, and an"
                        f" epoch has {len(self.first.samples)} of {len(self._dataset)} samples."
                        f" Build it with {name}=1"
                    )

    def _parts_of(self, sampler: Any) -> list[Any]:
        return [*walk([sampler], {id(self._dataset)}, lambda part: not isinstance(part, Dataset))]

    @property
    def _name(self) -> str:
        return type(self._original).__name__

    def _begin(self, number: int) -> None:
        """Set the sampler's epoch, and seed the global generators and its own."""
        parts = [part for part in self._parts_of(self._sampler) if not isinstance(part, Dataset)]
        seed_generators(int(hash64(_EPOCHS, self._seed, number)) % 2**63)
        # Inner samplers come first, so that an outer sampler can override their epoch.
        for part in reversed(parts):
            if callable(getattr(type(part), "set_epoch", None)):
                part.set_epoch(number)
        seed_own(generators_among(parts))

    def _list_next(self) -> None:
        """List the next epoch, and drop old ones from the cache."""
        number = self._next
        with forked_generators():
            self._begin(number)
            epoch = self._listed()
        self._next += 1
        if self._next == len(self._starts):
            self._starts.append(self._starts[-1] + epoch.batches)
        self._cached[number] = epoch
        while len(self._cached) > max(2, self._cached_samples // len(epoch.samples)):
            del self._cached[next(iter(self._cached))]

    def _listed(self) -> Epoch:
        """Iterate over the sampler once. Raise UserError if its indices are not usable."""
        limit = self._limit()
        indices, bounds = array("q"), [0]
        if self._batch_size is not None:
            self._extend(indices, islice(self._sampler, limit + 1))
        else:
            for batch in self._sampler:
                self._extend(indices, batch.tolist() if hasattr(batch, "tolist") else batch)
                if len(indices) > limit:
                    break
                if len(indices) > bounds[-1]:
                    bounds.append(len(indices))
        if len(indices) > limit:
            raise self._endless_error()
        if self._batch_size is not None:
            stop = (
                len(indices) - len(indices) % self._batch_size if self._drop_last else len(indices)
            )
            bounds = np.append(np.arange(0, stop, self._batch_size), stop)
        epoch = Epoch(torch.from_numpy(np.array(indices)), torch.as_tensor(bounds))
        if not epoch.batches:
            raise UserError(
                f"{self._name} must give a batch in each epoch, but epoch {self._next} has none;"
                " check its length, the batch size and drop_last"
            )
        if epoch.samples.min() < 0 or epoch.samples.max() >= len(self._dataset):
            raise UserError(
                f"the loader's data set has {len(self._dataset)} samples, but {self._name} yields"
                f" indices from {epoch.samples.min()} to {epoch.samples.max()}; build the sampler"
                " over that data set"
            )
        return epoch

    def _extend(self, indices: array[int], new: Any) -> None:
        """Append the `new` indices. An error of the sampler's own code passes unchanged."""
        left_out = self._left_out
        values: Any = [*new] if isinstance(new, Iterable) else new
        try:
            indices.extend([i for i in values if i not in left_out] if left_out else values)
        except TypeError:
            what = "lists of integers" if self._batch_size is None else "integers"
            raise UserError(
                f"{self._name} must yield {what}; got {reprlib.repr(values)}. Pass a sampler of"
                " lists as batch_sampler, and let the data set look up other keys by a number"
            ) from None

    def _declared_length(self) -> int:
        """Return the sampler's `len`, which may be only an estimate, or 0 if it has none."""
        try:
            return len(self._sampler)  # pyright: ignore
        except OverflowError:
            return MAX_SAMPLES + 1
        except TypeError, NotImplementedError, AttributeError:
            return 0

    def _limit(self) -> int:
        """Return the number of samples beyond which an epoch is taken to be endless."""
        declared = self._declared_length()
        if declared > MAX_SAMPLES:
            raise self._endless_error()
        size = len(self._dataset)
        return min(MAX_SAMPLES, max(MIN_LIMIT, MAX_PASSES * size, MAX_PASSES * declared))

    def _endless_error(self) -> UserError:
        return UserError(
            f"a sampler is listed for each epoch, but {self._name} seems to be endless. Let it end"
            " after one epoch, since a run repeats it; or read the samples in a decentral.Stream"
        )


def _undo_sharding(part: Any) -> None:
    """Let a DistributedSampler yield all samples."""
    if getattr(type(part), "__iter__", None) is DistributedSampler.__iter__:
        part.num_replicas, part.rank = 1, 0
        part.num_samples = part.total_size = len(part.dataset)
