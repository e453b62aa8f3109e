"""The Ray cluster that workers run on: starts one on this machine, or joins one.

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
from decentral.cluster.room import as_equal
from decentral.config.schema import RayConfig
from decentral.errors import RunError, UserError, WorkerError, require_attribute, set_existing
from decentral.network.tcp.sockets import GIVE_ADDRESS, unreachable
from decentral.network.wall_clock import REAL_TIME, WallClock
from decentral.records.progress import delayed_signals

log = logging.getLogger(__name__)

LONGEST = 107 if sys.platform == "linux" else 103  # bytes of a Unix socket's address
# What Ray adds to the folder's path, with the longest process id.
SOCKET = "/ray/session_2026-01-01_00-00-00_000000_4194304/sockets/plasma_store"
METRICS = "RAY_AUTH_SKIP_METRICS"  # whether they need no token, as before Ray 2.61
STARTS = 3  # attempts to start Ray
CHECK_S = 2.0  # seconds between checks of the head
GONE_S = 30.0  # for so long the head of a joined cluster may not answer: it may be restarting
MISSES = 3  # and so many checks in a row must have failed
REMEDY = "start the cluster again, and continue from the last checkpoint with --resume"


def connect(
    config: RayConfig,
    workers: int,
    logs: bool = True,
    notify: Callable[[str], None] = log.warning,
    module: str = WORKER,
    check: bool = True,
) -> ExitStack:
    """Join the cluster of the config, or start a local one for so many workers.

    logs    whether Ray prints the output of its processes
    notify     is called with a line that names the cluster, if one is joined
    module  what the workers of a local cluster have imported when they start
    check   whether to refuse a cluster whose nodes cannot reach each other's addresses

    Close the result to leave the cluster, or to shut down the local one. Does nothing if this
    process is in a cluster already.
    """
    with ExitStack() as cluster, _keeping_signal_handlers():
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
            cluster.enter_context(own_token())
            # Ray counts CPUs, and a laptop may run more workers than it has cores.
            needed = as_equal(config, workers) * config.cpus_per_worker
            cpus = max(os.cpu_count() or 1, math.ceil(needed))
            folder = cluster.enter_context(private_folder())
            start_cluster(cpus, folder, cluster.enter_context(fork_server(folder, module)), logs)
            cluster.callback(ray.shutdown)
        return cluster.pop_all()


@contextmanager
def private_folder() -> Iterator[str]:
    """A folder for the files and sockets of a local cluster.

    Other users of the machine cannot enter it. In the folder that Ray makes by default they could
    put files, and so run commands as this user.

    Raises UserError if there is no place for it where paths are short enough for sockets.
    """
    name = "decentral-"
    room = LONGEST - len(f"/{name}12345678{SOCKET}")
    chosen = tempfile.gettempdir()
    place = chosen if len(os.fsencode(chosen)) <= room else "/tmp"
    try:
        folder = tempfile.mkdtemp(prefix=name, dir=place)
    except OSError as error:
        raise UserError(
            f"Ray needs a folder whose path has at most {room} bytes, and {place} cannot be"
            f" written ({error.strerror}); set TMPDIR to another folder",
            "TMPDIR",
        ) from None
    try:
        yield folder
    finally:
        remove_folder(folder)


def start_cluster(cpus: int, folder: str, address: str | None, logs: bool = True) -> None:
    """Start a cluster that only this machine can reach, and join it.

    folder   for Ray's files and sockets (`private_folder`)
    address  of a `fork_server` for the workers

    Ray waits 30 s for its processes. On a busy machine that may be too short, so this tries again.
    Raises WorkerError after STARTS attempts.
    """
    for attempt in range(1, STARTS + 1):
        before = set(psutil.Process().children())
        try:
            with (
                # Ray's processes listen only on 127.0.0.1, as by default on macOS and Windows.
                # `_node_ip_address="127.0.0.1"` would be replaced by the host's own address.
                _changed(ray_constants, ENABLE_RAY_CLUSTER=False),
                # On a single machine the dashboard and the autoscaler have no use, and take
                # seconds. `include_dashboard=False` leaves out only a part of the dashboard.
                _changed(Node, start_api_server=_start_nothing, start_monitor=_start_nothing),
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
            _end_ray(set(psutil.Process().children()) - before)
            # Ray raises Exception itself, no subclass.
            if isinstance(error, RunError) or not isinstance(error, Exception):
                raise
            if attempt == STARTS:
                raise WorkerError(
                    f"Ray has not started in {STARTS} attempts: {error} If the machine is busy, try"
                    " again later"
                ) from None
            log.warning("Ray has not started; trying again: %s", error)


def _check_loopback() -> None:
    """Raise RunError if the cluster that was just started has an address beyond loopback."""
    host = ray.get_runtime_context().gcs_address.rpartition(":")[0].strip("[]")
    if host not in ("127.0.0.1", "::1", "localhost"):
        raise RunError(
            f"a local Ray cluster must only be reachable from this machine, but Ray"
            f" {ray.__version__} has started it at {host}; upgrade decentral, or start a cluster"
            " with `ray start --head` and set ray.address"
        )


def _end_ray(processes: Collection[psutil.Process]) -> None:
    package = os.path.dirname(ray.__file__)
    for process in processes:
        with suppress(psutil.Error):
            if any(word.startswith(package) for word in process.cmdline()):
                process.kill()


@contextmanager
def own_token() -> Iterator[None]:
    """Protect the cluster that is started inside with a token.

    It is a new one, unless the user has set one in the environment. It is only in the environment
    of this process and Ray's. Ray itself would write one to the home directory.
    """
    if os.environ.get("RAY_AUTH_MODE", "token").lower() not in ("token", ""):
        yield
        return
    values = {"RAY_AUTH_MODE": "token"}
    if not (os.environ.get("RAY_AUTH_TOKEN") or os.environ.get("RAY_AUTH_TOKEN_PATH")):
        values["RAY_AUTH_TOKEN"] = secrets.token_hex(32)
        # The user does not know this token, and wants to read the metrics.
        values[METRICS] = os.environ.get(METRICS, "1")
    try:
        with _environment(values):
            reread_token()
            yield
    finally:
        reread_token()


def reread_token() -> None:
    """Let Ray read mode and token again. Otherwise it does so only once."""
    try:
        from ray._raylet import AuthenticationTokenLoader  # pyright: ignore
        from ray._raylet import Config as RaySettings  # pyright: ignore
    except ImportError:
        return  # a Ray without token authentication
    RaySettings.initialize("")  # first: in token mode, Ray aborts if there is no token
    AuthenticationTokenLoader.instance().reset_cache()


@contextmanager
def _keeping_signal_handlers() -> Iterator[None]:
    """Keep this process's signal handlers while it joins a cluster, and afterwards.

    Ray would replace a handler of SIGTERM by one that exits with code 15, and by one that aborts.
    Signals are delayed while Ray connects, because Ray crashes if it is interrupted then.
    """
    connect = ray_worker.connect

    def connect_first(*arguments: Any, **options: Any) -> None:
        with delayed_signals():
            connect(*arguments, **options)

    with ExitStack() as changes:
        changes.enter_context(_changed(ray_worker, connect=connect_first))
        if callable(signal.getsignal(signal.SIGTERM)):
            changes.enter_context(_changed(ray_utils, set_sigterm_handler=lambda _: None))
            name = "RAY_DISABLE_FAILURE_SIGNAL_HANDLER"
            if hasattr(ray_constants, name):  # Ray 2.40 has no such setting
                changes.enter_context(_changed(ray_constants, **{name: True}))
        yield


def _start_nothing(self: Node, **options: Any) -> None:
    pass


@contextmanager
def _changed(part: ModuleType | type, **values: Any) -> Iterator[None]:
    """Inside, a module or class of Ray has these values, which Ray's API does not let us set."""
    before = {name: require_attribute(part, name) for name in values}
    set_existing(part, **values)
    try:
        yield
    finally:
        set_existing(part, **before)


@contextmanager
def workers_from(address: str | None) -> Iterator[None]:
    """Nodes that start inside take their workers from the fork server at this address."""
    if address is None:
        yield
        return
    name = "RAY_prestart_worker_first_driver"  # whether Ray starts workers before it needs them
    with (
        _environment({name: os.environ.get(name, "0"), worker_script.ADDRESS: address}),
        _changed(ray_constants, SETUP_WORKER_FILENAME=worker_script.__file__),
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
    """Raise OSError or ValueError if nobody listens there. ray.init would try for minutes."""
    if address != "auto" and "://" not in address:
        host, _, port = address.rpartition(":")
        socket.create_connection((host.strip("[]"), int(port)), timeout=10).close()  # [::1]:6379


def check_addresses() -> None:
    """Raise UserError if others cannot reach the address of a node: Ray would wait for ever."""
    wrong = unreachable([node["NodeManagerAddress"] for node in ray.nodes() if node["Alive"]])
    if wrong:
        raise UserError(
            f"a node of the Ray cluster has the address {wrong[0]}, at which workers cannot reach"
            f" it; {GIVE_ADDRESS}",
            "ray.address",
        )


class ClusterHead:
    """The head of the Ray cluster that this process is in: it notices when the head is gone.

    Ray ends a process that has lost the head for 60 s, which can then neither write its records
    nor say why.
    """

    def __init__(self, clock: WallClock = REAL_TIME) -> None:
        self._clock = clock
        self._address = ray.get_runtime_context().gcs_address
        # If this process has started the cluster, the head is one of its children. If Ray did not
        # start at the first attempt, the dead head of that attempt is another.
        children = filter(_is_alive, psutil.Process().children())
        self._process = next((child for child in children if "gcs_server" in child.name()), None)
        self._looked = self._clock.now()
        self._misses: list[float] = []  # when it did not answer, since it last did

    def wait(self, calls: list[Any], timeout_s: float) -> tuple[list[Any], list[Any]]:
        """`ray.wait` for one of the calls. Raises WorkerError if the head is gone."""
        end = self._clock.now() + timeout_s
        while True:
            if self._clock.now() - self._looked >= CHECK_S:
                self.check()
            left_s = max(0.0, end - self._clock.now())
            done, waiting = ray.wait(calls, timeout=min(left_s, CHECK_S))
            if done or left_s <= CHECK_S:
                return done, waiting

    def check(self) -> None:
        """Raise WorkerError if the head is gone: its process has ended, or, on a cluster that was
        joined, it has not answered for GONE_S. On a busy machine it may answer late."""
        self._looked = self._clock.now()
        if self._process is not None:
            if not _is_alive(self._process):
                raise WorkerError(f"{self._name} has died{_how_it_ended(self._process)}; {REMEDY}")
            return
        try:
            _check_address(self._address)
            self._misses.clear()
        except OSError as error:
            self._misses.append(self._looked)
            gone_s = self._clock.now() - self._misses[0]
            # This process may have been busy too, and have checked only now and then.
            if gone_s > GONE_S and len(self._misses) >= MISSES:
                raise WorkerError(
                    f"{self._name} has not answered for {gone_s:.0f} s ({error}); {REMEDY}"
                ) from None

    @property
    def _name(self) -> str:
        return f"the head of the Ray cluster, at {self._address},"


def _how_it_ended(process: psutil.Process) -> str:
    """The exit code of a process that this one has started, or the signal that killed it."""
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
