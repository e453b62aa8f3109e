"""Tells the driver what a worker process is doing, and tells the process about a stop or a pause.

A background thread does both through the driver's store, so training never waits for it.
processes/watchdog.py judges the statuses, and stop_gate.py explains how workers stop.
"""

import json
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from typing import NamedTuple

import torch.distributed as dist

from decentral.config.user_code import user_location
from decentral.network.rendezvous.stop_gate import StopGate
from decentral.network.timeout import AdaptiveTimeout, FixedTimeout
from decentral.utils.activity import activity
from decentral.utils.wall_clock import REAL_TIME, WallClock

INTERVAL_S = 0.2
COMMAND_KEY = "heartbeat/command"


class Status(NamedTuple):
    """What a process reports with each heartbeat.

    Attributes:
        beat: Counts the heartbeats. It stays the same if the process is frozen.
        progress: Grows whenever the process begins a step, reads data or writes its state.
        is_waiting: Whether the process waits for other workers.
        timeout_s: How long the process would wait for other workers; 0 if that is not known yet.
        location: The line of the user's code that the process runs, if it has made no progress.
        request: See `StopGate.request`.
        proposal: See `StopGate.proposal`.
        cpu_s: The processor time that the process has used.
    """

    beat: int = 0
    progress: int = 0
    is_waiting: bool = False
    timeout_s: float = 0.0
    location: str | None = None
    request: int = 0
    proposal: int | None = None
    cpu_s: float = 0.0


class Command(NamedTuple):
    """What the driver tells all processes.

    Attributes:
        request: The number of the open request to stop or pause, or 0.
        step: See `StopGate.decision`.
        ends_run: See `StopGate.ends_run`.
        is_stopping: Whether the run is about to stop.
        is_closing: Whether the store is about to close.
    """

    request: int = 0
    step: int | None = None
    ends_run: bool = False
    is_stopping: bool = False
    is_closing: bool = False


class Heartbeat:
    """The heartbeat of one process.

    Attributes:
        gate: The process must consult it before each step.
        is_stopping: Whether the run is about to stop. Processes learn this at different times.
        timeout: The timeout of the process's exchanges, which shows whether it waits for a peer.
    """

    def __init__(self, clock: WallClock = REAL_TIME):
        self.gate = StopGate(clock)
        self.is_stopping = False
        self.timeout: AdaptiveTimeout = FixedTimeout(0.0, clock)
        self._clock = clock
        self._thread: int | None = None  # the id of the thread that runs the driver's call

    def start(self, store: dist.Store, name: str) -> None:
        """Start the thread for the process `name`. No other thread may block on `store`."""

        def run() -> None:
            with suppress(RuntimeError):  # the driver has ended
                self._run(store, name)

        threading.Thread(target=run, name="decentral-heartbeat", daemon=True).start()

    @contextmanager
    def working(self) -> Iterator[None]:
        """Send heartbeats for the calling thread within the context. An idle process sends none."""
        self._thread = threading.get_ident()
        try:
            yield
        finally:
            self._thread = None

    def _run(self, store: dist.Store, name: str) -> None:
        status = Status()
        for beat in count(1):
            self._clock.sleep(INTERVAL_S)
            thread = self._thread
            if thread is None:
                continue
            command = Command(*json.loads(store.get(COMMAND_KEY)))
            if command.is_closing:
                return
            self.is_stopping = command.is_stopping
            self.gate.follow(command.request, command.step, command.ends_run)
            progress = self.gate.begun + activity()
            status = Status(
                beat=beat,
                progress=progress,
                is_waiting=self.gate.is_waiting or self.timeout.may_be_waiting,
                timeout_s=self.timeout.seconds,
                location=user_location(thread) if progress == status.progress else None,
                request=self.gate.request,
                proposal=self.gate.proposal,
                cpu_s=time.process_time(),
            )
            store.set(_status_key(name), json.dumps(status))


def send_command(store: dist.Store, command: Command) -> None:
    """Replace the driver's command. The first command must be sent before any process starts."""
    store.set(COMMAND_KEY, json.dumps(command))


def read_status(store: dist.Store, name: str) -> Status:
    """Return the latest status of the process `name`."""
    key = _status_key(name)
    if not store.check([key]):
        return Status()
    return Status(*json.loads(store.get(key)))


def _status_key(name: str) -> str:
    return f"heartbeat/status/{name}"
