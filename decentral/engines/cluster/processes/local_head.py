"""Starts a Ray cluster on this machine, which is protected from the machine's other users.

This requires private names of Ray, so ray_cluster.py imports the module only to start a cluster.
See docs/security.md.
"""

import logging
import os
import secrets
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager, suppress
from types import ModuleType
from typing import Any

import psutil
import ray
import torch
from ray._private import ray_constants, services
from ray._private.node import Node
from ray._raylet import AuthenticationTokenLoader, persist_port  # pyright: ignore
from ray._raylet import Config as RaySettings  # pyright: ignore

from decentral.engines.cluster.processes import worker_script
from decentral.engines.cluster.processes.fork_server import (
    fork_server,
    remove_folder,
    signals_blocked,
)
from decentral.errors import RunError, UserError, WorkerError, require_attribute, set_existing
from decentral.utils.environment import with_variables
from decentral.utils.messages import say

MAX_SOCKET_PATH_BYTES = 107 if sys.platform == "linux" else 103  # limit of Unix sockets
# The suffix that Ray appends to the folder's path, with the longest possible process id.
SOCKET_SUFFIX = "/ray/session_2026-01-01_00-00-00_000000_4194304/sockets/plasma_store"
METRICS = "RAY_AUTH_SKIP_METRICS"  # exempts metrics from the token, as before Ray 2.61
FREE_BATCH = "RAY_free_objects_batch_size"  # the number of objects that Ray frees together
MAX_STARTS = 3  # attempts to start Ray
START_TIMEOUT_S = 600  # for a process of Ray that is alive, but still starting
AGENT_PORTS = (
    "metrics_agent_port",
    "metrics_export_port",
    "dashboard_agent_listen_port",
    "runtime_env_agent_port",
)
# By default, Ray stops sending the workers' output to a driver that was suspended for 5 minutes.
SUBSCRIBER_TIMEOUT_MS = 7 * 24 * 3600 * 1000


@contextmanager
def local_cluster(cpus: int, module: str, logs: bool) -> Iterator[None]:
    """Run a cluster within the context. Its processes import `module` in advance."""
    with private_token(), private_folder() as folder, fork_server(folder, module) as address:
        start_cluster(cpus, folder, address, logs)
        try:
            yield
        finally:
            stop_cluster()


def stop_cluster() -> None:
    """Leave the local cluster and kill its processes, which do not react to Ray's SIGTERM."""
    kill = require_attribute(Node, "kill_all_processes")

    def kill_at_once(node: Node, **options: Any) -> None:
        for _, process in node.live_processes():
            with suppress(psutil.Error):
                for agent in psutil.Process(process.pid).children():
                    agent.kill()  # it would outlive the raylet, and write to the cluster's folder
        kill(node, check_alive=False)

    with _patched(Node, kill_all_processes=kill_at_once):
        ray.shutdown()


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

    A slow start is awaited. If one of Ray's processes exits, the start is repeated.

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
                _waiting_for_node(is_retry=attempt > 1),
                # By default, Ray frees objects once a second, so a model's pieces fill the store.
                with_variables({FREE_BATCH: os.environ.get(FREE_BATCH, "1")}),
                signals_blocked(signal.SIGHUP, signal.SIGTERM, signal.SIGTSTP),
            ):
                ray.init(
                    address="local",
                    num_cpus=cpus,
                    # Ray would count Apple's GPU, but workers with a GPU use CUDA.
                    num_gpus=0 if torch.backends.mps.is_built() else None,
                    include_dashboard=False,
                    logging_level=logging.ERROR,
                    log_to_driver=logs,
                    object_store_memory=128 * 2**20,
                    _temp_dir=f"{folder}/ray",  # Ray lets all users read this folder
                    _system_config={
                        "subscriber_timeout_ms": SUBSCRIBER_TIMEOUT_MS,
                        "agent_register_timeout_ms": 1000 * START_TIMEOUT_S,
                    },
                )
            _check_loopback()
            return
        except BaseException as error:
            stop_cluster()
            _kill_ray_processes(set(psutil.Process().children()) - before)
            # A failed start raises a plain Exception, so it cannot be caught by a subclass.
            if isinstance(error, RunError) or not isinstance(error, Exception):
                raise
            if attempt == MAX_STARTS:
                raise WorkerError(
                    f"Ray has not started in {MAX_STARTS} attempts: {error} If the machine is busy,"
                    " try again later"
                ) from None
            say(f"Ray has not started; trying again: {error}")


@contextmanager
def _waiting_for_node(is_retry: bool) -> Iterator[None]:
    """Make `ray.init` wait for its node while the node's processes live, and not only for 30 s.

    The raylet exits if its agents are slow to report their ports, and Ray has no setting for that.
    So a retry chooses the ports, at the small risk that another program takes one. It also waits
    longer for the head's port, although Ray does not notice a dead head in that wait.
    """
    start = require_attribute(Node, "start_ray_processes")

    def start_and_wait(node: Node) -> None:
        if is_retry:
            _choose_ports(node)
        start(node)
        deadline = time.monotonic() + START_TIMEOUT_S
        while time.monotonic() < deadline:
            if dead := node.dead_processes():
                node.kill_all_processes(check_alive=False, wait=True)
                raise ChildProcessError(f"Ray's {dead[0][0]} has exited.")
            with suppress(RuntimeError):  # the node has not registered yet
                services.get_node(node.gcs_address, node.node_id)
                return
            time.sleep(0.05)

    name = "RAY_gcs_server_port_wait_time_s"
    timeout = {name: os.environ.get(name, str(START_TIMEOUT_S))} if is_retry else {}
    with _patched(Node, start_ray_processes=start_and_wait), with_variables(timeout):
        yield


def _choose_ports(node: Node) -> None:
    """Give the agents of `node` different free ports, and report these on their behalf."""
    with ExitStack() as stack:
        for name in AGENT_PORTS:
            reserved = stack.enter_context(socket.socket())
            reserved.bind(("127.0.0.1", 0))
            port = reserved.getsockname()[1]
            set_existing(require_attribute(node, "_ray_params"), **{name: port})
            persist_port(node.get_session_dir_path(), node.node_id, name, port)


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
        with with_variables(values):
            reread_token()
            yield
    finally:
        reread_token()


def reread_token() -> None:
    """Make Ray reload the authentication mode and token, which it otherwise reads only once."""
    RaySettings.initialize("")  # first: in token mode, Ray aborts if there is no token
    AuthenticationTokenLoader.instance().reset_cache()


def _start_nothing(self: Node, **options: Any) -> None:
    """Do nothing; replaces the methods of `Node` that start unneeded services."""


@contextmanager
def workers_from(address: str | None) -> Iterator[None]:
    """Make nodes started in this context fork their workers from the fork server at `address`."""
    if address is None:
        yield
        return
    name = "RAY_prestart_worker_first_driver"  # whether Ray starts workers before it needs them
    with (
        with_variables({name: os.environ.get(name, "0"), worker_script.ADDRESS: address}),
        _patched(ray_constants, SETUP_WORKER_FILENAME=worker_script.__file__),
    ):
        yield


@contextmanager
def _patched(part: ModuleType | type, **values: Any) -> Iterator[None]:
    """Set the attributes `values` on Ray's module or class `part`, and restore them on exit."""
    before = {name: require_attribute(part, name) for name in values}
    set_existing(part, **values)
    try:
        yield
    finally:
        set_existing(part, **before)
