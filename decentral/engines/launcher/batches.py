"""Assigns batches to the processes of a launched run.

All batches of the run form one endless sequence, and each process takes every `stride`-th batch
from its own offset. So no batch is used twice, even if workers fail or join.
"""

from collections.abc import Iterator
from itertools import count

from decentral.wrapper.core.loaders import Data, epoch_order


def samples_of_batches(data: Data, first: int, stride: int, seed: int) -> Iterator[list[int]]:
    """Yield the sample indices of the batches `first`, `first + stride`, and so on, endlessly.

    If `data` is a function instead of a data set, each list holds only the batch number.
    """
    if data.samples is None:
        yield from ([number] for number in count(first, stride))
        return
    size = data.batch_size
    order, order_epoch = None, 0
    for number in count(first, stride):
        epoch, position = divmod(number, data.samples // size)
        if order is None or epoch != order_epoch:
            order = epoch_order(data.samples, seed if data.shuffles else None, epoch)
            order_epoch = epoch
        yield order[position * size : (position + 1) * size].tolist()
