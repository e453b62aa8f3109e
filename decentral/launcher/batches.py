"""Which batches a process trains on.

All batches of the run stand in one endless sequence. In each step, each process takes the next that
is its own. So no batch is taken twice, whoever fails or joins.
"""

from collections.abc import Iterator
from itertools import count

from decentral.wrapper.core.loaders import Data, order_of_epoch


def samples_of_batches(data: Data, first: int, stride: int, seed: int) -> Iterator[list[int]]:
    """The samples of the batches `first`, `first + stride`, and so on, for ever."""
    if data.samples is None:
        yield from ([number] for number in count(first, stride))
        return
    size, known, order = data.batch_size, 0, None
    for number in count(first, stride):
        epoch, place = divmod(number, data.samples // size)
        if order is None or epoch != known:
            order, known = (
                order_of_epoch(data.samples, seed if data.shuffles else None, epoch),
                epoch,
            )
        yield order[place * size : (place + 1) * size].tolist()
