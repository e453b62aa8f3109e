"""Runs a real site: one thread makes the requests of its rounds, and one writes its heartbeats.

They never keep a process from ending, whatever the storage does.
"""

import threading
from collections.abc import Callable

from decentral.records.storage import StorageError
from decentral.sites.site import Site

LONGEST_S = 5.0  # between two calls


class Threads:
    """`error` is what has ended one of them. The training loop raises it."""

    def __init__(self, site: Site):
        self.error: BaseException | None = None
        self._site, self._stops, self._saves = site, threading.Event(), False
        self._has_work, self._pause_s = threading.Event(), 0.0
        self._beats = threading.Thread(target=self._guarded, args=(self._beat,), daemon=True)
        self._rounds = threading.Thread(target=self._guarded, args=(self._advance,), daemon=True)

    def start(self) -> None:
        """Write the first heartbeat, so that others wait for this site, and go on in threads."""
        self._pause_s = self._site.beat()
        self._beats.start()
        self._rounds.start()

    def wake(self) -> None:
        """The training loop has left something to do."""
        self._has_work.set()

    def stop(self, saves: bool = False) -> None:
        """Let the threads end. saves: whether the site ends in good order; see `Site.end`."""
        if not self._stops.is_set():
            self._saves = saves
            self._stops.set()
            self.wake()

    @property
    def is_stopped(self) -> bool:
        return self._stops.is_set()

    def have_ended(self, wait_s: float = 0.0) -> bool:
        if threading.current_thread() not in (self._rounds, self._beats):  # which collect garbage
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
        while not self._stops.is_set():
            self._has_work.clear()
            self._has_work.wait(0 if self._stops.is_set() else min(self._site.advance(), LONGEST_S))
        self._beats.join()
        if not self._saves:
            self._site.has_ended = True
            self._site.beat()
            return
        try:
            self._site.end()
        except StorageError:  # the rounds have all that the saved model would
            return
