"""Contributes the last steps of a site whose script has not called `close`.

The site departs when its optimizer is garbage collected or its process exits. Its first process
does this on a copy of the weights, because the process group may be destroyed by then.
"""

import atexit
import importlib
import os
import sys
import threading
import time
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from weakref import WeakSet

import torch
from torch import Tensor

from decentral.records.storage import background
from decentral.sites.site import Site
from decentral.sites.threads import Threads
from decentral.utils.messages import warn
from decentral.utils.wall_clock import REAL_TIME
from decentral.wrapper.site.buffers import SiteBuffers
from decentral.wrapper.site.weights import SiteWeights

MAX_WAIT_S = 30.0  # for other sites or an unreachable bucket; the site's own transfers do not count
PAUSE_S = 0.005  # polling interval for the results of the threads
_departures: WeakSet[Departure | ShardDeparture] = WeakSet()


class Departure:
    """Ends the site `machine` and its `threads`, unless `close` has ended them.

    Attributes:
        loop: The thread that took the last step.
    """

    def __init__(self, machine: Site, threads: Threads, weights: SiteWeights, buffers: SiteBuffers):
        self.loop = threading.current_thread()
        self._machine = machine
        self._threads = threads
        self._weights = weights
        self._buffers = buffers
        self._process = os.getpid()  # a forked child does not have the threads
        self._running: Future[None] | None = None
        _departures.add(self)

    def begin(self) -> None:
        """Start contributing in another thread, because garbage collection must not block."""
        if self._has_ended() or self._running is not None:
            return
        if self._machine.open_steps and (own := self._weights.copy()) is not None:
            self._buffers.use_copy()
            with suppress(RuntimeError):  # Python may refuse to start a thread at exit
                self._running = background(partial(self._contribute, own))
        if self._running is None:
            self._stop()

    def finish(self, contributes: bool) -> None:
        """End the site before the process exits. If `contributes`, wait for its last steps."""
        _departures.discard(self)
        if self._process != os.getpid():
            return
        try:
            if contributes:
                self.begin()
            if contributes and self._running is not None:
                self._running.result()
        finally:
            self._stop()
            self._threads.have_ended(2.0)

    def _has_ended(self) -> bool:
        return self._process != os.getpid() or self._threads.is_stopped

    @torch.no_grad()
    def _contribute(self, own: list[Tensor]) -> None:
        """Take part in rounds until they include all steps of this site, or the wait is over."""
        shards = self._weights.last_shards
        whole = own if shards is None else shards.join(own)
        if whole is None:
            self._stop()
            return
        self._weights.use(whole)
        machine, threads = self._machine, self._threads
        wait_s = min(MAX_WAIT_S, machine.over.patience_s)
        active_s = REAL_TIME.now()
        steps = machine.open_steps
        machine.set_leaving(True)
        while machine.open_steps and REAL_TIME.now() < active_s + wait_s:
            if threads.is_stopped or threads.error or machine.leave_failure():
                break
            machine.exchange()
            machine.watch()
            threads.wake()
            time.sleep(PAUSE_S)
            if machine.is_transferring:
                active_s = REAL_TIME.now()
        if not machine.open_steps:
            threads.stop(saves=True)
            if machine.leave_failure():
                _warn_of_lost(steps)
            threads.have_ended(wait_s)
        self._stop()

    def _stop(self) -> None:
        if not self._has_ended():
            self._threads.stop()
            if steps := self._machine.open_steps:
                _warn_of_lost(steps)


class ShardDeparture:
    """Leaves the shards of one of a site's other processes for the first one.

    Attributes:
        loop: The thread that took the last step.
        has_open_steps: Whether the site has steps that are not in the common model yet.
    """

    def __init__(self, weights: SiteWeights):
        self.loop = threading.current_thread()
        self.has_open_steps = False
        self._weights = weights
        self._process = os.getpid()
        _departures.add(self)

    def begin(self) -> None:
        """Leave the shards, because the optimizer is garbage collected."""
        self.finish(contributes=True)

    def finish(self, contributes: bool) -> None:
        """Leave the shards if the process `contributes`, and else that there are none."""
        _departures.discard(self)
        shards = self._weights.last_shards
        if shards is not None and self.has_open_steps and self._process == os.getpid():
            self.has_open_steps = False
            shards.leave(self._weights.copy() if contributes else None)


def _warn_of_lost(steps: int) -> None:
    warn(
        "This site ends before it has left the run, so its last %d steps may not be in the common"
        " model. To wait for them, call optimizer.close() right after the last step.",
        steps,
    )


def _at_exit(is_last_call: bool) -> None:
    """End the sites of this process. After an uncaught exception, they contribute nothing."""
    for departure in [*_departures]:
        loop = departure.loop
        may_train = loop.is_alive() and loop is not threading.current_thread()
        if is_last_call or not may_train:
            departure.finish(contributes=not may_train and not hasattr(sys, "last_value"))


# Storage clients need threads and executors, which work in the first hook but not in `atexit`.
# However, only `atexit` runs after a loop in another thread has ended.
with suppress(RuntimeError):  # the main thread has ended already
    importlib.import_module("concurrent.futures.thread")  # its hook must come first, to run last
    threading._register_atexit(_at_exit, False)  # pyright: ignore[reportAttributeAccessIssue]
atexit.register(_at_exit, True)
