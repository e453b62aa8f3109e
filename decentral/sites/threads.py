"""Runs a real site: one thread makes the requests of its rounds, another writes heartbeats.

Both are daemon threads, so that hanging storage never keeps the process from exiting.
"""

import threading
from collections.abc import Callable

from decentral.errors import StorageError
from decentral.sites.site import Site

MAX_SLEEP_S = 5.0  # between two calls of `Site.advance`


class Threads:
    """The two background threads of `site`: one runs its rounds, and one writes heartbeats.

    Attributes:
        error: The exception that ended one of the threads. The training loop raises it.
    """

    def __init__(self, site: Site):
        self.error: BaseException | None = None
        self._site = site
        self._stops = threading.Event()
        self._saves = False
        self._has_work = threading.Event()
        self._pause_s = 0.0
        self._beats = threading.Thread(target=self._guarded, args=(self._beat,), daemon=True)
        self._rounds = threading.Thread(target=self._guarded, args=(self._advance,), daemon=True)

    def start(self) -> None:
        """Write the first heartbeat, which announces this site, and then start both threads."""
        self._pause_s = self._site.beat()
        self._beats.start()
        self._rounds.start()

    def wake(self) -> None:
        """Wake the rounds thread, because the training loop has queued work for it."""
        self._has_work.set()

    def stop(self, saves: bool = False) -> None:
        """Ask the threads to exit, without waiting for them.

        If `saves` is True, the site first completes any upload of the outer model. If it is the
        last live site, it also saves the newest outer model in the bucket.
        """
        if not self._stops.is_set():
            self._saves = saves
            self._stops.set()
            self.wake()

    @property
    def is_stopped(self) -> bool:
        """Whether `stop` has been called. The threads may still be running."""
        return self._stops.is_set()

    def have_ended(self, wait_s: float = 0.0) -> bool:
        """Return whether the threads have exited, waiting up to `wait_s` for them."""
        # Garbage collection may call this method from one of the threads, which must not join.
        if threading.current_thread() not in (self._rounds, self._beats):
            self._rounds.join(wait_s)
        return not self._rounds.is_alive()

    def _guarded(self, work: Callable[[], None]) -> None:
        try:
            work()
        except BaseException as error:  # the training loop raises it
            self.error = error

    def _beat(self) -> None:
        while not self._stops.wait(self._pause_s):
            self._pause_s = self._site.beat()

    def _advance(self) -> None:
        """Make the site's storage requests until `stop` is called; then write a last heartbeat."""
        while not self._stops.is_set():
            self._has_work.clear()
            self._has_work.wait(
                0 if self._stops.is_set() else min(self._site.advance(), MAX_SLEEP_S)
            )
        self._beats.join()
        if not self._saves:
            self._site.has_ended = True
            self._site.beat()
            return
        try:
            self._site.end()
        except StorageError:  # the model can be rebuilt from the rounds
            return
