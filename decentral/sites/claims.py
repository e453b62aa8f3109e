"""Which samples a site trains on.

All epochs stand in one endless sequence, each in an order of its own. It is cut into blocks, and a
site trains on a block only if it has created that block's file. So no place in the sequence is
taken twice, whoever fails or joins. What a site leaves of its last blocks is skipped in that epoch.

    data/50000/order.json   the `Order` of the data sets that have 50,000 samples
    data/50000/1/000123     who has block 123; a folder has 100 of them
"""

from collections import deque

from decentral.sites.files import Damaged, create, last_number, numbers_in, read
from decentral.sites.manifests import Order
from decentral.sites.store import Store

AHEAD = 2  # blocks that a site has claimed and not begun, to train on while the bucket is away
LEAST_BLOCKS = 64  # of an epoch, so that few samples are skipped


def block_size(samples: int | None, in_step: int, period: int) -> int:
    """Samples of a period, or fewer if an epoch is short. samples: None if there is no end."""
    steps = period if samples is None else min(period, samples // (LEAST_BLOCKS * in_step))
    return max(1, steps) * in_step


class Claims:
    """Claims blocks for one site. `order` is this site's own until the first has been claimed."""

    def __init__(self, store: Store, run: str, site: str, samples: int | None, order: Order):
        self._store, self._site, self.order = store, site.encode(), order
        self._folder = f"{run}/data/{samples or 'numbers'}"
        self._next: int | None = None
        self.blocks: deque[int] = deque()

    @property
    def wants_more(self) -> bool:
        return len(self.blocks) < AHEAD

    def advance(self) -> None:
        """Try to claim one block."""
        store, folder = self._store, self._folder
        if self._next is None:
            create(store, f"{folder}/order.json", self.order)
            if (order := read(store, f"{folder}/order.json", Order)) is None:
                raise Damaged(f"{folder}/order.json is missing")
            last = last_number(store, folder)
            self.order, self._next = order, 0 if last is None else last + 1
        number = self._next
        hundred = f"{folder}/{number // 100}"
        name = f"{hundred}/{number:06}"
        if store.create(name, self._site) or store.get(name, len(self._site)) == self._site:
            self._next = number + 1
            self.blocks.append(number)
        else:
            self._next = max(number, *numbers_in(store, hundred)) + 1
