"""Loads the micro-batches of simulated workers, stacked over the workers."""

from collections.abc import Callable, Hashable, Sequence
from itertools import chain
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.network.stopwatch import Stopwatch
from decentral.tasks import Reader, Sampler, Task, fetch, read
from decentral.tasks.batches.collation import Batch
from decentral.tasks.data import is_collated
from decentral.tasks.sampling.data_order import OrderSampler
from decentral.tasks.sampling.sampler import joined
from decentral.training.model.flat_model import FlatModel, Tensors


class Selection(NamedTuple):
    """The workers that a pass computes, and the micro-batch of each.

    Attributes:
        rows: The rows of the workers.
        micros: The number of each worker's micro-batch, which determines its samples and its seed.
        is_everyone: Whether all workers compute the same micro-batch, in the order of their rows.
    """

    rows: Sequence[int]
    micros: Sequence[int]
    is_everyone: bool = False

    @classmethod
    def everyone(cls, n: int, micro: int) -> Selection:
        return cls(range(n), [micro] * n, True)

    def at(self, places: Sequence[int]) -> Selection:
        """Return the workers at the positions `places` of this selection."""
        return Selection([self.rows[k] for k in places], [self.micros[k] for k in places])


class StackedBatches:
    """Loads the batches of a `Selection`, whose workers must have equal batch sizes.

    With `as_indices`, `load` returns only the samples' indices, so that a recorded pass can read
    the samples itself. The data must then be in memory.

    Attributes:
        reader: Prefetches the batches of `sampler`, while it has processes. The workers of each
            selection must then be at the same micro-batch.
        stopwatch: Measures how long the device waits for `load`.
    """

    def __init__(self, model: FlatModel, task: Task, sampler: Sampler, as_indices: bool):
        self._model = model
        self._task = task
        self.sampler = sampler
        self.as_indices = as_indices
        self.reader = Reader(task.train, sampler)
        self.stopwatch = Stopwatch(model.device)
        self._untaken: dict[tuple[int, int], Batch] = {}  # by micro-batch and row

    def load(self, selection: Selection) -> Tensors:
        """Return the batches of `selection`, stacked over its workers. See also `samples`."""
        with self.stopwatch:
            if self.reader.processes:
                return self._model.cast(self._take_prefetched(selection))
            return self._read(selection)

    def _take_prefetched(self, selection: Selection) -> Batch:
        """Take the reader's batches, and keep those of other workers for the next calls."""
        micro = selection.micros[0]
        if selection.is_everyone:
            return self.reader(micro)
        if any((micro, row) not in self._untaken for row in selection.rows):
            batches = zip(*self.reader(micro), strict=True)
            rows = self.sampler.rows_at(micro)
            self._untaken = {(micro, row): batch for row, batch in zip(rows, batches, strict=True)}
        return joined(self._task.train, [self._untaken.pop((micro, row)) for row in selection.rows])

    def _read(self, selection: Selection) -> Tensors:
        sampler = self.sampler
        rows, micros, is_everyone = selection

        def drawn(draw: Callable[[int], Tensor]) -> Tensor:
            """Return the draws of the sampler method `draw`, with one row per selected worker."""
            if is_everyone:
                return draw(micros[0])
            by_micro = {m: draw(m) for m in sorted(set(micros))}
            if len(by_micro) == 1:
                return by_micro[micros[0]][rows]
            return torch.stack([by_micro[m][row] for m, row in zip(micros, rows, strict=True)])

        size = None
        if sampler.is_uneven and not is_everyone:
            size = sampler.sizes_at(micros[0])[rows[0]]
        indices = drawn(lambda number: sampler.indices(number)[:, :size])
        if self.as_indices:
            return (indices,)
        return self._model.cast(read(self._task.train, indices, sampler, drawn))

    def samples(self, batch: Tensors) -> Tensors:
        """Return the samples of a result of `load`, or of some of its rows."""
        return self._model.cast(fetch(self._task.train, *batch)) if self.as_indices else batch

    def trial_samples(self, n: int) -> Tensors:
        """Return a first batch for two of `n` workers, or for the only worker."""
        if is_collated(self._task.train):  # the batches of two workers may have different shapes
            before = self._task.data_snapshot()
            (nests,) = self.load(Selection([0], [0]))
            before.restore()
            return (nests * min(2, n),)
        selection = Selection.everyone(n, 0)
        if isinstance(self.sampler, OrderSampler) and len({*self.sampler.sizes_at(0)}) > 1:
            selection = selection.at([0, 0])  # padding could make a user's sampler's batch invalid
        return tuple(tensor[:2] for tensor in self.samples(self.load(selection)))


def in_groups(keys: Sequence[Hashable], compute: Callable[[list[int]], Tensor]) -> Tensor:
    """Call `compute` with the positions of equal `keys`. Return its rows in their order."""
    groups: dict[Hashable, list[int]] = {}
    for place, key in enumerate(keys):
        groups.setdefault(key, []).append(place)
    results = torch.cat([*map(compute, groups.values())])
    places = [*chain.from_iterable(groups.values())]
    return results if len(groups) == 1 else results[torch.tensor(places).argsort()]
