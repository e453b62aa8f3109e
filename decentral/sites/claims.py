"""Decides which samples a site trains on.

The epochs, each in its own order, form one endless sequence that is cut into blocks. A site trains
on a block only if it has created that block's file. No position in the sequence is therefore used
twice, even if sites fail or join. Samples that a site leaves unused in its last blocks are skipped
in that epoch.

    data/50000/order.json   the `Order` of the data sets that have 50,000 samples
    data/50000/1/000123     the site that has claimed block 123; a folder holds 100 claims
"""

from collections import deque
from collections.abc import Callable

from decentral.records.storage import Damaged
from decentral.sites.files import create, last_number, numbers_in, read
from decentral.sites.manifests import Order
from decentral.sites.store import Store

BLOCKS_AHEAD = 2  # claimed in advance, so that training continues while the bucket is unreachable
MIN_BLOCKS = 64  # per epoch, so that few samples are skipped
COMPARE_EVERY = 16  # claims between two checks for sites with other data


def block_size(samples: int | None, in_step: int, period: int) -> int:
    """Return the size of a block, the number of samples that a site reserves at a time.

    A block lasts for `period` steps, or for fewer steps if the data set is small. A site uses
    `in_step` samples per step. `samples` is the data set's size, or None if endless.
    """
    steps = period if samples is None else min(period, samples // (MIN_BLOCKS * in_step))
    return max(1, steps) * in_step


class Claims:
    """Claims blocks of samples for one site.

    Args:
        store: The bucket.
        run: The id of the run.
        site: The id of this site.
        samples: The size of the data set, or None if batches come from a function.
        order: This site's proposed order. The first claim replaces it with the run's order.
        warn: Called once for each difference between this site's data and the run's data.

    Attributes:
        blocks: The blocks that are claimed but not yet begun.
    """

    def __init__(
        self,
        store: Store,
        run: str,
        site: str,
        samples: int | None,
        order: Order,
        warn: Callable[[str], None],
    ):
        self._store = store
        self._site = site.encode()
        self.order = order
        self._warn = warn
        self._root = f"{run}/data"
        self._name = str(samples or "numbers")
        self._folder = f"{self._root}/{self._name}"
        self._known = {self._name}
        self._claimed = 0
        self._next: int | None = None
        self.blocks: deque[int] = deque()

    @property
    def wants_more(self) -> bool:
        """Whether the site has fewer than `BLOCKS_AHEAD` blocks of samples in reserve."""
        return len(self.blocks) < BLOCKS_AHEAD

    def advance(self) -> None:
        """Try to reserve the next block of samples for this site, by creating its file.

        On success, append the block's number to `blocks`. The first call also adopts the run's
        sample order.
        """
        store, folder = self._store, self._folder
        if self._next is None:
            create(store, f"{folder}/order.json", self.order)
            if (order := read(store, f"{folder}/order.json", Order)) is None:
                raise Damaged(f"{folder}/order.json is missing")
            last = last_number(store, folder)
            if (order.seed is None) != (self.order.seed is None):
                self._warn(
                    f"This site's loader has shuffle={self.order.seed is not None}, but the run"
                    f" began with shuffle={order.seed is not None}, which applies to all sites."
                    " Use the same loader at all sites."
                )
            self.order = order
            self._next = 0 if last is None else last + 1
        if self._claimed % COMPARE_EVERY == 0:
            self._compare_sizes()
        number = self._next
        hundred = f"{folder}/{number // 100}"
        name = f"{hundred}/{number:06}"
        if store.create(name, self._site) or store.get(name, len(self._site)) == self._site:
            self._next = number + 1
            self._claimed += 1
            self.blocks.append(number)
        else:
            self._next = max(number, *numbers_in(store, hundred)) + 1

    def _compare_sizes(self) -> None:
        """Warn if the run has also used a data set whose size differs from this site's."""
        for name in self._store.names(self._root):
            if name not in self._known and (name.isdecimal() or name == "numbers"):
                self._known.add(name)
                self._warn(
                    f"This site trains on {_described(self._name)}, but the run has also used"
                    f" {_described(name)}. These are dealt out independently, so sites repeat the"
                    " samples that they have in common. Use the same data at all sites, unless"
                    " they are meant to have separate data."
                )


def _described(folder: str) -> str:
    """Describe a data set for a warning. `folder` is its size in digits, or "numbers"."""
    return "batches from a function" if folder == "numbers" else f"{int(folder):,} samples"
