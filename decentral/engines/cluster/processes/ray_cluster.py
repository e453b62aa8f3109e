"""Connects to a Ray cluster, which local_head.py may have to start, and monitors its head."""

import logging
import math
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import Any

import psutil
import ray
from ray.exceptions import RayError

from decentral.config.schema import RayConfig
from decentral.engines.cluster.processes.capacity import unit_workers, warn_about_memory
from decentral.engines.cluster.processes.fork_server import WORKER
from decentral.errors import UserError, WorkerError, set_existing
from decentral.network.tcp.sockets import GIVE_ADDRESS, unreachable
from decentral.records.signals import delayed_signals, handling
from decentral.utils.messages import say, warn_once
from decentral.utils.resources import allowed_cores
from decentral.utils.wall_clock import REAL_TIME, WallClock

CHECK_S = 2.0  # interval between health checks of the head
HEAD_TIMEOUT_S = 30.0  # how long the head of a joined cluster may be silent: it may be restarting
MIN_FAILED_CHECKS = 3  # consecutive failed checks before the head counts as gone
REMEDY = "start the cluster again, and continue from the last checkpoint with --resume"


def connect(
    config: RayConfig,
    workers: int,
    logs: bool = True,
    module: str = WORKER,
    check: bool = True,
    model_bytes: int = 0,
) -> ExitStack:
    """Join the configured Ray cluster, or start a local cluster.

    Does nothing if this process is already connected to a cluster.

    Args:
        config: The Ray settings. Without an address, a local cluster is started.
        workers: The number of workers that a local cluster must hold.
        logs: Whether Ray prints the output of its processes.
        module: The module that the processes of a local cluster import in advance.
        check: Whether to reject a cluster whose nodes cannot reach each other's addresses.
        model_bytes: The size of the model, if known, to estimate the memory of a local cluster.

    Returns:
        An `ExitStack`. Close it to leave the cluster, or to shut down the local cluster.

    Raises:
        UserError: If the cluster cannot be joined, or a variable of `ray.env` is not set.
    """
    if missing := [name for name in config.env or () if name not in os.environ]:
        raise UserError(f"{missing[0]} is not set; export it before this command", "ray.env")
    if config.env:
        say(f"workers get the environment variables {', '.join(config.env)}")
    with ExitStack() as cluster, _keeping_signal_handlers():
        if signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:  # Ray never removes its handler
            cluster.enter_context(handling([signal.SIGTERM], signal.SIG_DFL))
        if ray.is_initialized():
            pass
        elif config.address is not None:
            try:
                _check_address(config.address)
                # A cluster can run code here, and a config may come from a stranger.
                named = config.address == "auto" and os.environ.get("RAY_ADDRESS")
                say(f"joining the Ray cluster at {named or config.address}")
                ray.init(address=config.address, logging_level=logging.ERROR, log_to_driver=logs)
            except (OSError, ValueError, RayError) as error:
                raise UserError(
                    f"cannot join a Ray cluster at {config.address!r} ({error}); start one with"
                    " `ray get-auth-token --generate` and `ray start --head`,"
                    " or remove ray.address for a local one. Set the cluster's"
                    " token as RAY_AUTH_TOKEN, or RAY_AUTH_MODE=disabled if it has none",
                    "ray.address",
                ) from None
            cluster.callback(ray.shutdown)
            if check:
                check_addresses()
        else:
            # Imported here, because it imports ray._private.
            from decentral.engines.cluster.processes.local_head import local_cluster

            warn_about_memory(config, workers, model_bytes)
            # Ray counts CPUs, and a laptop may run more workers than it has cores.
            needed = unit_workers(config, workers) * config.cpus_per_worker
            cpus = max(allowed_cores(), math.ceil(needed))
            cluster.enter_context(local_cluster(cpus, module, logs))
        return cluster.pop_all()


@contextmanager
def _keeping_signal_handlers() -> Iterator[None]:
    """Keep Ray from replacing this process's SIGTERM handler when it connects in this context.

    Ray's own handlers would exit or abort the process. Signals are also delayed while Ray connects,
    because Ray crashes if it is interrupted then. If Ray lacks a private name, this only warns:
    joining a cluster must still work, and the handler is restored at the end.
    """
    with ExitStack() as changes:

        def replace(module: str, name: str, change: Callable[[Any], Any]) -> None:
            part = sys.modules.get(f"ray._private.{module}")
            if hasattr(part, name):
                changes.callback(set_existing, part, **{name: getattr(part, name)})
                set_existing(part, **{name: change(getattr(part, name))})
            else:
                warn_once(
                    f"Ray {ray.__version__} has no {module}.{name}, so a signal may crash this"
                    " process while Ray connects; upgrade decentral"
                )

        replace("worker", "connect", delayed_signals())
        if callable(handler := signal.getsignal(signal.SIGTERM)):
            changes.enter_context(handling([signal.SIGTERM], handler))
            replace("utils", "set_sigterm_handler", lambda _: lambda handler: None)
            replace("ray_constants", "RAY_DISABLE_FAILURE_SIGNAL_HANDLER", lambda _: True)
        yield


def _check_address(address: str) -> None:
    """Raise OSError or ValueError if no server listens at `address`.

    `ray.init` would keep retrying for minutes.
    """
    if address != "auto" and "://" not in address:
        host, _, port = address.rpartition(":")
        socket.create_connection((host.strip("[]"), int(port)), timeout=10).close()  # [::1]:6379


def check_addresses() -> None:
    """Raise UserError if a node's address is unreachable from other nodes, where Ray would hang."""
    wrong = unreachable([node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]])
    if wrong:
        raise UserError(
            f"a node of the Ray cluster has the address {wrong[0]}, at which workers cannot reach"
            f" it; {GIVE_ADDRESS}",
            "ray.address",
        )


class ClusterHead:
    """Monitors the head of the Ray cluster that this process is connected to.

    Ray kills a process that has lost the head for 60 s. Detecting the loss earlier lets the process
    write its records and report the cause.
    """

    def __init__(self, clock: WallClock = REAL_TIME) -> None:
        self._clock = clock
        self._address = ray.get_runtime_context().gcs_address
        # If this process started the cluster, the head is a child process. Dead heads of failed
        # attempts to start Ray are children too, and must be skipped.
        children = filter(_is_alive, psutil.Process().children())
        self._process = next((child for child in children if "gcs_server" in child.name()), None)
        self._checked_at = self._clock.now()
        self._failed_checks: list[float] = []  # their times, since the last successful check

    def wait(self, calls: list[Any], timeout_s: float) -> tuple[list[Any], list[Any]]:
        """Wait for one of `calls`, like `ray.wait`. Raise WorkerError if the head is gone."""
        end = self._clock.now() + timeout_s
        while True:
            if self._clock.now() - self._checked_at >= CHECK_S:
                self.check()
            left_s = max(0.0, end - self._clock.now())
            done, waiting = ray.wait(calls, timeout=min(left_s, CHECK_S))
            if done or left_s <= CHECK_S:
                return done, waiting

    def check(self) -> None:
        """Raise WorkerError if the head node of the Ray cluster is gone.

        The head of a local cluster is gone when its process has exited. The head of a joined
        cluster is gone when it has not answered for `HEAD_TIMEOUT_S`, because a busy head may
        answer late.
        """
        self._checked_at = self._clock.now()
        if self._process is not None:
            if not _is_alive(self._process):
                raise WorkerError(f"{self._name} has died{_exit_status(self._process)}; {REMEDY}")
            return
        try:
            _check_address(self._address)
            self._failed_checks.clear()
        except OSError as error:
            self._failed_checks.append(self._checked_at)
            gone_s = self._clock.now() - self._failed_checks[0]
            # This process may have been busy too, and may have checked only rarely.
            if gone_s > HEAD_TIMEOUT_S and len(self._failed_checks) >= MIN_FAILED_CHECKS:
                raise WorkerError(
                    f"{self._name} has not answered for {gone_s:.0f} s ({error}); {REMEDY}"
                ) from None

    @property
    def _name(self) -> str:
        """The head node and its address, worded as the subject of an error message."""
        return f"the head of the Ray cluster, at {self._address},"


def _exit_status(process: psutil.Process) -> str:
    """Return a child process's exit code or fatal signal in parentheses, or "" if unknown."""
    with suppress(psutil.Error):
        code = process.wait(timeout=1)
        if code is not None:
            return f" ({signal.Signals(-code).name if code < 0 else f'exit code {code}'})"
    return ""


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
