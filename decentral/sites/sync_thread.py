"""Carries pseudo-gradients to and from the bucket, and closes rounds, while the site trains."""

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
from decentral.sites.files import Contribution, Files
from decentral.sites.outer import OuterModel

log = logging.getLogger(__name__)

AGAIN_S = 5.0  # until the next attempt, if the bucket cannot be reached


class Closed(NamedTuple):
    """A round that is over: who counts, and what they have sent."""

    number: int
    contributions: list[Contribution]
    messages: list[bytes]


class Skipped(NamedTuple):
    """Rounds that are gone. The site must take over the outer model before the round `number`."""

    number: int
    model: dict[str, Tensor]


class SyncThread:
    """Uploads a site's pseudo-gradients and downloads closed rounds, in a thread.

    numbers: the round that each fragment of the model is in. Each has rounds of its own.
    fragments: those of the outer model. Files of another size are not read, and do not count.

    `looked` says when the last complete look into the bucket began.
    """

    def __init__(
        self,
        files: Files,
        site: str,
        numbers: list[int],
        over: Bucket,
        fragments: Sequence[OuterModel],
    ):
        self.files, self.site, self.numbers, self._over = files, site, numbers, over
        self._fragments = fragments
        self._closed: list[deque[Closed | Skipped]] = [deque() for _ in numbers]
        self._since: list[float | None] = [None for _ in numbers]  # when the quorum was there
        # What this site has sent last of each fragment: the round, the name, and the message.
        self._own: list[tuple[int, str, bytes]] = [(-1, "", b"") for _ in numbers]
        self._sending = ThreadPoolExecutor(1, "decentral-sends")
        self._last: Future[None] | None = None  # upload of a pseudo-gradient
        self._stopped = threading.Event()
        self._warned = False
        self.looked = 0.0

    def start(self) -> None:
        """Look into the bucket from now on, in a thread."""

        def look() -> None:
            while not self._stopped.wait(self._over.look_s):
                self.try_to(lambda: self.look(time.monotonic()))

        threading.Thread(target=look, name="decentral-sync", daemon=True).start()

    def finish(self) -> None:
        """Send what is on its way, and look no more."""
        self._stopped.set()  # so that nobody tries forever, if the bucket is away
        self._sending.shutdown()

    @property
    def is_sending(self) -> bool:
        """Whether a pseudo-gradient of this site is on its way."""
        return self._last is not None and not self._last.done()

    def is_closing(self, fragment: int) -> bool:
        """Whether the others are ready, so that this site should contribute now."""
        return self._since[fragment] is not None

    def has_closed(self, fragment: int) -> bool:
        """Whether a round is to be taken."""
        return bool(self._closed[fragment])

    def take(self, fragment: int) -> Closed | Skipped | None:
        """The next closed round of a fragment, if there is one."""
        return self._closed[fragment].popleft() if self._closed[fragment] else None

    def send(self, fragment: int, number: int, contribution: Contribution, message: bytes) -> None:
        """Write a pseudo-gradient in the background. Try until the round is over."""
        self._own[fragment] = number, contribution.name, message

        def write() -> None:
            self.files.announce(fragment, number, self.site)
            self.files.write(fragment, number, contribution, message)

        def keep_trying() -> None:
            while not self.try_to(write) and self.numbers[fragment] == number:
                if self._stopped.wait(AGAIN_S):
                    return

        self._last = self._sending.submit(keep_trying)

    def save(self, fragment: int, number: int, state: dict[str, Tensor]) -> None:
        """Write the outer model before a round in the background."""
        self._sending.submit(self.try_to, lambda: self.files.save(fragment, number, state))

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
        for fragment in range(len(self.numbers)):
            while self._advance(fragment, now):
                pass
        self.looked = now

    def _advance(self, fragment: int, now: float) -> bool:
        """Whether there may be more to do at once."""
        number, size = self.numbers[fragment], self._fragments[fragment].message_size
        folder = self.files.look(fragment, number)
        there = [each for each in folder.contributions if each.size == size]
        if not folder.is_closed:
            if len(there) < self._over.quorum:
                self._since[fragment] = None
                return False
            if (since := self._since[fragment]) is None:
                since = self._since[fragment] = now
            awaited = folder.coming - {each.site for each in folder.contributions}
            if now - since < self._over.wait_s(len(awaited)):
                return False
            self.files.close(fragment, number, there)
            return True  # another site may have closed it, with other contributions
        contributions = [
            contribution
            for contribution in self.files.closed(fragment, number)
            if contribution.size == size
        ]
        if not {each.name for each in contributions} <= {each.name for each in there}:
            return self._skip(fragment, number)
        own_number, own, message = self._own[fragment]
        messages = [
            message
            if (number, c.name) == (own_number, own)
            else self.files.read(fragment, number, c)
            for c in contributions
        ]
        self._closed[fragment].append(Closed(number, contributions, messages))
        self._since[fragment], self.numbers[fragment] = None, number + 1
        return True

    def _skip(self, fragment: int, number: int) -> bool:
        """Go to the newest outer model. The others are so far ahead that they have removed
        pseudo-gradients of this round."""
        newest = self.files.newest(fragment)
        if newest is None or newest <= number:
            raise StorageError(
                f"round {number} of fragment {fragment} lacks pseudo-gradients that count"
            )
        model = self.files.saved(fragment, newest, self._fragments[fragment].state)
        self._closed[fragment].append(Skipped(newest, model))
        self._since[fragment], self.numbers[fragment] = None, newest
        return True
