"""Starts a Ray cluster on this machine, or joins an existing cluster.

A local cluster is protected from other users of the machine: see docs/security.md.
"""

import logging
import math
import os
import secrets
import signal
import socket
import sys
import tempfile
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from types import ModuleType
from typing import Any

import psutil
import ray
from ray._private import ray_constants
from ray._private import utils as ray_utils
from ray._private import worker as ray_worker
from ray._private.node import Node
from ray.exceptions import RayError

from decentral.cluster import worker_script
from decentral.cluster.fork_server import WORKER, fork_server, remove_folder, signals_blocked
from decentral.cluster.room import unit_workers
from decentral.config.schema import RayConfig
from decentral.errors import RunError, UserError, WorkerError, require_attribute, set_existing
from decentral.network.tcp.sockets import GIVE_ADDRESS, unreachable
from decentral.network.wall_clock import REAL_TIME, WallClock
from decentral.records.signals import delayed_signals, handling

log = logging.getLogger(__name__)

MAX_SOCKET_PATH_BYTES = 107 if sys.platform == "linux" else 103  # limit of Unix sockets
# The suffix that Ray appends to the folder's path, with the longest possible process id.
SOCKET_SUFFIX = "/ray/session_2026-01-01_00-00-00_000000_4194304/sockets/plasma_store"
METRICS = "RAY_AUTH_SKIP_METRICS"  # exempts metrics from the token, as before Ray 2.61
MAX_STARTS = 3  # attempts to start Ray
CHECK_S = 2.0  # interval between health checks of the head
HEAD_TIMEOUT_S = 30.0  # how long the head of a joined cluster may be silent: it may be restarting
MIN_FAILED_CHECKS = 3  # consecutive failed checks before the head counts as gone
REMEDY = "start the cluster again, and continue from the last checkpoint with --resume"


def connect(
    config: RayConfig,
    workers: int,
    logs: bool = True,
    notify: Callable[[str], None] = log.warning,
    module: str = WORKER,
    check: bool = True,
) -> ExitStack:
    """Join the configured Ray cluster, or start a local cluster.

    Does nothing if this process is already connected to a cluster.

    Args:
        config: The Ray settings. Without an address, a local cluster is started.
        workers: The number of workers that a local cluster must hold.
        logs: Whether Ray prints the output of its processes.
        notify: Receives a message that names the cluster being joined.
        module: The module that the processes of a local cluster import in advance.
        check: Whether to reject a cluster whose nodes cannot reach each other's addresses.

    Returns:
        An `ExitStack`. Close it to leave the cluster, or to shut down the local cluster.

    Raises:
        UserError: If the cluster cannot be joined, or a variable of `ray.env` is not set.
    """
    if missing := [name for name in config.env or () if name not in os.environ]:
        raise UserError(f"{missing[0]} is not set; export it before this command", "ray.env")
    if config.env:
        notify(f"workers get the environment variables {', '.join(config.env)}")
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
                notify(f"joining the Ray cluster at {named or config.address}")
                ray.init(address=config.address, logging_level=logging.ERROR, log_to_driver=logs)
            except (OSError, ValueError, RayError) as error:
                raise UserError(
                    f"cannot join a Ray cluster at {config.address!r} ({error}); start one with"
                    " `ray start --head`, or remove ray.address for a local one. If the cluster"
                    " needs a token, set RAY_AUTH_MODE=token and RAY_AUTH_TOKEN in the environment",
                    "ray.address",
                ) from None
            cluster.callback(ray.shutdown)
            if check:
                check_addresses()
        else:
            cluster.enter_context(private_token())
            # Ray counts CPUs, and a laptop may run more workers than it has cores.
            needed = unit_workers(config, workers) * config.cpus_per_worker
            cpus = max(os.cpu_count() or 1, math.ceil(needed))
            folder = cluster.enter_context(private_folder())
            start_cluster(cpus, folder, cluster.enter_context(fork_server(folder, module)), logs)
            cluster.callback(ray.shutdown)
        return cluster.pop_all()


@contextmanager
def private_folder() -> Iterator[str]:
    """Create a temporary folder for the files and sockets of a local cluster, and yield its path.

    Only this user can access the folder. Ray's default folder is writable by other users of the
    machine, who could use it to run commands as this user.

    Raises:
        UserError: If no writable location has a path that is short enough for sockets.
    """
    name = "decentral-"
    max_bytes = MAX_SOCKET_PATH_BYTES - len(f"/{name}12345678{SOCKET_SUFFIX}")
    default = tempfile.gettempdir()
    parent = default if len(os.fsencode(default)) <= max_bytes else "/tmp"
    try:
        folder = tempfile.mkdtemp(prefix=name, dir=parent)
    except OSError as error:
        raise UserError(
            f"Ray needs a folder whose path has at most {max_bytes} bytes, and {parent} cannot be"
            f" written ({error.strerror}); set TMPDIR to another folder",
            "TMPDIR",
        ) from None
    try:
        yield folder
    finally:
        remove_folder(folder)


def start_cluster(cpus: int, folder: str, address: str | None, logs: bool = True) -> None:
    """Start a cluster that only this machine can reach, and join it.

    Ray waits 30 s for its processes. That may be too short on a busy machine, so the start is
    retried.

    Args:
        cpus: The number of CPUs that the cluster offers.
        folder: The folder for Ray's files and sockets, from `private_folder`.
        address: The address of a `fork_server` for the workers, or None.
        logs: Whether Ray prints the output of its processes.

    Raises:
        WorkerError: If Ray has not started after `MAX_STARTS` attempts.
    """
    for attempt in range(1, MAX_STARTS + 1):
        before = set(psutil.Process().children())
        try:
            with (
                # Ray's processes listen only on 127.0.0.1, as by default on macOS and Windows.
                # `_node_ip_address="127.0.0.1"` would be replaced by the host's own address.
                _patched(ray_constants, ENABLE_RAY_CLUSTER=False),
                # On a single machine the dashboard and the autoscaler have no use, and take
                # seconds. `include_dashboard=False` leaves out only a part of the dashboard.
                _patched(Node, start_api_server=_start_nothing, start_monitor=_start_nothing),
                workers_from(address),
                signals_blocked(signal.SIGHUP),
            ):
                ray.init(
                    address="local",
                    num_cpus=cpus,
                    include_dashboard=False,
                    logging_level=logging.ERROR,
                    log_to_driver=logs,
                    object_store_memory=128 * 2**20,
                    _temp_dir=f"{folder}/ray",  # Ray lets all users read this folder
                )
            _check_loopback()
            return
        except BaseException as error:
            ray.shutdown()
            _kill_ray_processes(set(psutil.Process().children()) - before)
            # A failed start raises a plain Exception, so it cannot be caught by a subclass.
            if isinstance(error, RunError) or not isinstance(error, Exception):
                raise
            if attempt == MAX_STARTS:
                raise WorkerError(
                    f"Ray has not started in {MAX_STARTS} attempts: {error} If the machine is busy,"
                    " try again later"
                ) from None
            log.warning("Ray has not started; trying again: %s", error)


def _check_loopback() -> None:
    """Raise RunError if the cluster that was just started listens on a non-loopback address."""
    host = ray.get_runtime_context().gcs_address.rpartition(":")[0].strip("[]")
    if host not in ("127.0.0.1", "::1", "localhost"):
        raise RunError(
            f"a local Ray cluster must only be reachable from this machine, but Ray"
            f" {ray.__version__} has started it at {host}; upgrade decentral, or start a cluster"
            " with `ray start --head` and set ray.address"
        )


def _kill_ray_processes(processes: Collection[psutil.Process]) -> None:
    """Kill those of `processes` whose command line refers to Ray's package."""
    package = os.path.dirname(ray.__file__)
    for process in processes:
        with suppress(psutil.Error):
            if any(word.startswith(package) for word in process.cmdline()):
                process.kill()


@contextmanager
def private_token() -> Iterator[None]:
    """Protect a cluster that is started in this context with an authentication token.

    A new token is generated unless the user has set one in the environment. It is passed only
    through environment variables, whereas Ray would write its own token to the home directory.
    """
    if os.environ.get("RAY_AUTH_MODE", "token").lower() not in ("token", ""):
        yield
        return
    values = {"RAY_AUTH_MODE": "token"}
    if not (os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH")):
        values["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
        # The user does not know this token, but must be able to read the metrics.
        values[METRICS] = os.environ.get(METRICS, "1")
    try:
        with _environment(values):
            reread_token()
            yield
    finally:
        reread_token()


def reread_token() -> None:
    """Make Ray reload the authentication mode and token, which it otherwise reads only once."""
    try:
        from ray._raylet import AuthenticationTokenLoader  # pyright: ignore
        from ray._raylet import Config as RaySettings  # pyright: ignore
    except ImportError:
        return  # a Ray without token authentication
    RaySettings.initialize("")  # first: in token mode, Ray aborts if there is no token
    AuthenticationTokenLoader.instance().reset_cache()


@contextmanager
def _keeping_signal_handlers() -> Iterator[None]:
    """Keep Ray from replacing this process's SIGTERM handler when it connects in this context.

    Ray's own handlers would exit or abort the process. Signals are also delayed while Ray connects,
    because Ray crashes if it is interrupted then.
    """
    connect = ray_worker.connect

    def connect_uninterrupted(*arguments: Any, **options: Any) -> None:
        with delayed_signals():
            connect(*arguments, **options)

    with ExitStack() as changes:
        changes.enter_context(_patched(ray_worker, connect=connect_uninterrupted))
        if callable(signal.getsignal(signal.SIGTERM)):
            changes.enter_context(_patched(ray_utils, set_sigterm_handler=lambda _: None))
            name = "RAY_DISABLE_FAILURE_SIGNAL_HANDLER"
            if hasattr(ray_constants, name):  # Ray 2.40 has no such setting
                changes.enter_context(_patched(ray_constants, **{name: True}))
        yield


def _start_nothing(self: Node, **options: Any) -> None:
    """Do nothing; replaces the methods of `Node` that start unneeded services."""


@contextmanager
def _patched(part: ModuleType | type, **values: Any) -> Iterator[None]:
    """Set the attributes `values` on Ray's module or class `part`, and restore them on exit."""
    before = {name: require_attribute(part, name) for name in values}
    set_existing(part, **values)
    try:
        yield
    finally:
        set_existing(part, **before)


@contextmanager
def workers_from(address: str | None) -> Iterator[None]:
    """Make nodes started in this context fork their workers from the fork server at `address`."""
    if address is None:
        yield
        return
    name = "RAY_prestart_worker_first_driver"  # whether Ray starts workers before it needs them
    with (
        _environment({name: os.environ.get(name, "0"), worker_script.ADDRESS: address}),
        _patched(ray_constants, SETUP_WORKER_FILENAME=worker_script.__file__),
    ):
        yield


@contextmanager
def _environment(values: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables until the end of the block, for the processes started in it."""
    before = {name: os.environ.get(name) for name in values}
    os.environ.update(values)
    try:
        yield
    finally:
        for name, value in before.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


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
