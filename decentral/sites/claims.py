"""Which samples a site trains on.

All epochs stand in one endless sequence, each in an order of its own. It is cut into blocks, and a
site trains on a block only if it has created that block's file. So no place in the sequence is
taken twice, whoever fails or joins. What a site leaves of its last blocks is skipped in that epoch.

    data/50000/order.json   the `Order` of the data sets that have 50,000 samples
    data/50000/1/000123     who has block 123; a folder has 100 of them
"""

from collections import deque
from collections.abc import Callable

from decentral.sites.files import Damaged, create, last_number, numbers_in, read
from decentral.sites.manifests import Order
from decentral.sites.store import Store

AHEAD = 2  # blocks that a site has claimed and not begun, to train on while the bucket is away
MIN_BLOCKS = 64  # of an epoch, so that few samples are skipped
COMPARE_EVERY = 16  # claims between two checks for sites with other data


def block_size(samples: int | None, in_step: int, period: int) -> int:
    """Samples of a period, or fewer if an epoch is short. samples: None if there is no end."""
    steps = period if samples is None else min(period, samples // (MIN_BLOCKS * in_step))
    return max(1, steps) * in_step


class Claims:
    """Claims blocks for one site. `order` is this site's own until the first has been claimed.

    `warn` is called once for each difference between this site's data and that of the run.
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
        self._store, self._site, self.order, self._warn = store, site.encode(), order, warn
        self._root, self._name = f"{run}/data", str(samples or "numbers")
        self._folder = f"{self._root}/{self._name}"
        self._known, self._claimed = {self._name}, 0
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
            if (order.seed is None) != (self.order.seed is None):
                self._warn(
                    f"This site's loader has shuffle={self.order.seed is not None}, but the run"
                    f" began with shuffle={order.seed is not None}, which applies to all sites."
                    " Use the same loader at all sites."
                )
            self.order, self._next = order, 0 if last is None else last + 1
        if self._claimed % COMPARE_EVERY == 0:
            self._compare_sizes()
        number = self._next
        hundred = f"{folder}/{number // 100}"
        name = f"{hundred}/{number:06}"
        if store.create(name, self._site) or store.get(name, len(self._site)) == self._site:
            self._next, self._claimed = number + 1, self._claimed + 1
            self.blocks.append(number)
        else:
            self._next = max(number, *numbers_in(store, hundred)) + 1

    def _compare_sizes(self) -> None:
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
    return "batches from a function" if folder == "numbers" else f"{int(folder):,} samples"
