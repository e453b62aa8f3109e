"""Warns if the workers of a launched run get the same batches from `worker.steps`.

Each worker describes its first batches as they pass, and the driver compares the descriptions. So
no batch is read twice, and no worker waits for another.
"""

import hashlib
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from torch import Tensor

from decentral.core.averaging.checksums import digest
from decentral.tasks.batches.nests import is_container, nodes, tensors_in
from decentral.utils.messages import warn_once

BATCHES = 8  # fewer tiny batches of a small data set could be equal by chance


def describing(batches: Iterator[Any], send: Callable[..., None]) -> Iterator[Any]:
    """Yield `batches`, and `send` the `contents` of the first ones."""
    hashes: list[str | None] = []
    for batch in islice(batches, BATCHES):
        hashes.append(_hash(batch))
        if len(hashes) == BATCHES:
            # A loop may repeat one batch on purpose, and draw its random numbers itself.
            varies = None not in hashes and 2 * len({*hashes}) > BATCHES
            send(contents=repr(hashes) if varies else None)
        yield batch
    yield from batches


def _hash(batch: Any) -> str | None:
    """Hash a batch. Return None if it has unknown objects, or may only hold indices of samples."""
    with suppress(Exception):  # a batch may hold anything, and a check must not end the run
        values: list[Any] = []
        for node in nodes(batch):
            if type(node) is Tensor:  # an operation on a subclass, such as DTensor, may communicate
                values.append(digest(node.detach()))
            elif isinstance(node, str | bytes | int | float | None):
                values.append(node)
            elif not is_container(node):
                return None
        tensors = [each for each in tensors_in(batch) if each.numel() > 1]
        if any(each.is_floating_point() or each.ndim > 1 for each in tensors):
            return hashlib.sha256(repr(values).encode()).hexdigest()[:16]
    return None


class EqualBatches:
    """The driver's comparison of what `describing` sends, in a run with this many `workers`."""

    def __init__(self, workers: int):
        self._workers = workers
        self._reports: dict[int, dict[int, str | None]] = defaultdict(dict)

    def add(self, worker: int, drawn: int, contents: str | None) -> None:
        """Store the report of a loop that began after `drawn` batches. Warn if most are equal."""
        reports = self._reports[drawn]
        reports[worker] = contents
        counts = Counter(each for each in reports.values() if each is not None)
        equal = sum(count for count in counts.values() if count > 1)
        if 2 * equal > self._workers:
            warn_once(
                "workers read the same batches, so they learn no more than one worker. Let the"
                " function that you pass to worker.steps choose the samples by its argument, and a"
                " Dataset by its index"
            )
        if len(reports) == self._workers:
            del self._reports[drawn]
