"""Carries changes between a site and the bucket, and closes rounds, while the site trains."""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import NamedTuple

from torch import Tensor

from decentral.records.storage import StorageError
from decentral.sites import Bucket
from decentral.sites.files import Change, Files
from decentral.sites.outer import OuterModel

log = logging.getLogger(__name__)

AGAIN_S = 5.0  # until the next attempt, if the bucket cannot be reached


class Closed(NamedTuple):
    """A round that is over: who counts, and what they have sent."""

    number: int
    changes: list[Change]
    messages: list[bytes]


class Skipped(NamedTuple):
    """Rounds that are gone. The site must take over the outer model before the round `number`."""

    number: int
    model: dict[str, Tensor]


class SyncThread:
    """Of one site.

    numbers: the round that each part of the model is in. Each has rounds of its own.
    parts: of the outer model. Files of another size are not read, and do not count.

    `looked` says when the last complete look into the bucket began.
    """

    def __init__(
        self, files: Files, site: str, numbers: list[int], over: Bucket, parts: Sequence[OuterModel]
    ):
        self.files, self.site, self.numbers, self._over = files, site, numbers, over
        self._parts = parts
        self._closed: list[deque[Closed | Skipped]] = [deque() for _ in numbers]
        self._since: list[float | None] = [None for _ in numbers]  # when the quorum was there
        # What this site has sent last of each part: the round, the name, and the message.
        self._own: list[tuple[int, str, bytes]] = [(-1, "", b"") for _ in numbers]
        self._sending = ThreadPoolExecutor(1, "decentral-sends")
        self._last: Future[None] | None = None  # change that was sent
        self._stopped = threading.Event()
        self._warned = False
        self.looked = 0.0

    def start(self) -> None:
        """Look into the bucket from now on, in a thread."""

        def look() -> None:
            while not self._stopped.wait(self._over.look_s):
                self.try_to(lambda: self.look(time.monotonic()))

        threading.Thread(target=look, name="decentral-courier", daemon=True).start()

    def finish(self) -> None:
        """Send what is on its way, and look no more."""
        self._stopped.set()  # so that nobody tries forever, if the bucket is away
        self._sending.shutdown()

    @property
    def is_sending(self) -> bool:
        """Whether a change of this site is on its way."""
        return self._last is not None and not self._last.done()

    def is_closing(self, part: int) -> bool:
        """Whether the others are ready, so that this site should contribute now."""
        return self._since[part] is not None

    def has_closed(self, part: int) -> bool:
        """Whether a round is to be taken."""
        return bool(self._closed[part])

    def take(self, part: int) -> Closed | Skipped | None:
        """The next closed round of a part, if there is one."""
        return self._closed[part].popleft() if self._closed[part] else None

    def send(self, part: int, number: int, change: Change, message: bytes) -> None:
        """Write a change in the background. Try until the round is over."""
        self._own[part] = number, change.name, message

        def write() -> None:
            self.files.announce(part, number, self.site)
            self.files.write(part, number, change, message)

        def keep_trying() -> None:
            while not self.try_to(write) and self.numbers[part] == number:
                if self._stopped.wait(AGAIN_S):
                    return

        self._last = self._sending.submit(keep_trying)

    def save(self, part: int, number: int, state: dict[str, Tensor]) -> None:
        """Write the outer model before a round in the background."""
        self._sending.submit(self.try_to, lambda: self.files.save(part, number, state))

    def try_to(self, act: Callable[[], None]) -> bool:
        """Act, and return whether that has worked. The site trains on if the bucket is away."""
        try:
            act()
        except StorageError as error:
            if not self._warned:
                log.warning("%s. This site trains on, and tries again.", error)
            self._warned = True
            return False
        self._warned = False
        return True

    def look(self, now: float) -> None:
        """See what there is, fetch closed rounds, and close those that are complete."""
        for part in range(len(self.numbers)):
            while self._advance(part, now):
                pass
        self.looked = now

    def _advance(self, part: int, now: float) -> bool:
        """Whether there may be more to do at once."""
        number, size = self.numbers[part], self._parts[part].message_size
        folder = self.files.look(part, number)
        there = [change for change in folder.changes if change.size == size]
        if not folder.is_closed:
            if len(there) < self._over.quorum:
                self._since[part] = None
                return False
            if (since := self._since[part]) is None:
                since = self._since[part] = now
            awaited = folder.coming - {change.site for change in folder.changes}
            if now - since < self._over.wait_s(len(awaited)):
                return False
            self.files.close(part, number, there)
            return True  # another site may have closed it, with other changes
        changes = [change for change in self.files.closed(part, number) if change.size == size]
        if not {change.name for change in changes} <= {change.name for change in there}:
            return self._skip(part, number)
        own_number, own, message = self._own[part]
        messages = [
            message if (number, c.name) == (own_number, own) else self.files.read(part, number, c)
            for c in changes
        ]
        self._closed[part].append(Closed(number, changes, messages))
        self._since[part], self.numbers[part] = None, number + 1
        return True

    def _skip(self, part: int, number: int) -> bool:
        """Go to the newest outer model. The others are so far ahead that they have removed changes
        of this round."""
        newest = self.files.newest(part)
        if newest is None or newest <= number:
            raise StorageError(f"round {number} of part {part} has lost changes that count")
        model = self.files.saved(part, newest, self._parts[part].state)
        self._closed[part].append(Skipped(newest, model))
        self._since[part], self.numbers[part] = None, newest
        return True
