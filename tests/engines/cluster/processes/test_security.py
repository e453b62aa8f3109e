"""Who can reach a run, and what a file from somebody else can do: see docs/security.md."""

import contextlib
import functools
import inspect
import ipaddress
import os
import runpy
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
import ray
import ray._private.worker
import yaml

from decentral.config.reading import load
from decentral.config.schema import RayConfig
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.processes import local_head
from decentral.engines.cluster.processes.local_head import (
    MAX_SOCKET_PATH_BYTES,
    SOCKET_SUFFIX,
    private_folder,
    private_token,
    reread_token,
)
from decentral.engines.cluster.processes.ray_cluster import connect
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.experiment import build
from decentral.errors import RunError
from decentral.network.tcp.sockets import interface_of
from decentral.records.signals import handling
from decentral.utils.messages import sent_to
from tests.helpers.offline_ray import offline_environment
from tests.helpers.processes import new_context
from tests.helpers.rendezvous import hosting, joined_worker

pytestmark = pytest.mark.usefixtures("alone")  # tokens are of the process

METRICS = "RAY_AUTH_SKIP_METRICS"
TOKEN_NAMES = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH", METRICS)


@pytest.fixture
def no_token(tmp_path):
    """An environment without any of Ray's settings. Returns its empty home directory."""
    with pytest.MonkeyPatch.context() as environment:
        for name in TOKEN_NAMES:
            environment.delenv(name, raising=False)
        environment.setenv("HOME", str(tmp_path))
        yield tmp_path
    reread_token()  # Ray sets a mode itself, where a home directory has a token


def token_settings() -> dict[str, str]:
    return {name: os.environ[name] for name in TOKEN_NAMES if name in os.environ}


# Tokens


def test_a_cluster_has_a_new_token_while_it_runs(no_token):
    tokens, default = [], mode_in_force()
    for _ in range(2):
        with private_token():
            settings = token_settings()
            assert settings.pop("RAY_AUTH_MODE") == "token"
            tokens.append(settings.pop("RAY_AUTH_TOKEN"))
            assert settings == {METRICS: "1"}  # nobody could read them with this token
            assert mode_in_force() == "token"
        assert token_settings() == {}
        assert mode_in_force() == default
    assert len(set(tokens)) == 2
    assert all(len(token) == 64 for token in tokens)  # 256 bits in hexadecimal digits


def mode_in_force() -> str:
    """The mode that Ray uses in this process, which may differ from the environment."""
    from ray._private.authentication import authentication_utils as ray_authentication

    return "token" if ray_authentication.is_token_auth_enabled() else "disabled"


@pytest.mark.parametrize(
    "settings",
    [
        {"RAY_AUTH_TOKEN": "5" * 64},
        {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "5" * 64},
        {"RAY_AUTH_TOKEN_PATH": "/home/user/token"},
        {"RAY_AUTH_MODE": "disabled"},
    ],
)
def test_the_users_own_settings_are_used_and_kept(no_token, monkeypatch, settings):
    for name, value in settings.items():
        monkeypatch.setenv(name, value)
    with contextlib.suppress(ZeroDivisionError), private_token():
        assert token_settings() == {"RAY_AUTH_MODE": "token"} | settings
        raise ZeroDivisionError
    assert token_settings() == settings


# Clusters

JOIN = """
import sys, ray
ray.init(sys.argv[1], logging_level="CRITICAL", log_to_driver=False)
print(ray.cluster_resources()["CPU"])
"""


def joins(address: str, settings: dict[str, str]) -> bool:
    """Whether a process with these settings of Ray can join the cluster at `address`."""
    done = subprocess.run(
        [sys.executable, "-c", JOIN, address],
        env={k: v for k, v in os.environ.items() if k not in TOKEN_NAMES} | settings | QUICKLY,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    if done.returncode != 0:
        assert "Failed to connect" in done.stderr or "AuthenticationError" in done.stderr
    return done.returncode == 0


QUICKLY = {
    "RAY_NUM_REDIS_GET_RETRIES": "2",  # attempts to join, a second each
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # else Ray looks for 127.0.0.1 at the host's address
}


@contextlib.contextmanager
def engine(quick, **overrides) -> Iterator[RayEngine]:
    made = RayEngine(build(load({**quick, "workers": 2, "engine": "ray"}, overrides)))
    try:
        yield made
    finally:
        made.close()


def listening(process: psutil.Process, port: int | None = None) -> list[str]:
    """Addresses at which a process listens, at one port or at any."""
    sockets = [c for c in process.net_connections("inet") if c.status == psutil.CONN_LISTEN]
    return [c.laddr.ip for c in sockets if port in (None, c.laddr.port)]


def own_addresses(worker: ClusterWorker) -> list[str]:
    return listening(psutil.Process())


@pytest.mark.system
def test_a_process_without_the_token_cannot_join_a_run(no_token, quick):
    """Processes on other machines cannot even connect."""
    tokens = []
    me = psutil.Process()
    others = me.children(recursive=True)  # that earlier tests have left, for later ones
    for turn in range(2):  # the second finds what Ray keeps in this process of the first
        with engine(quick) as made:
            assert made.step_seconds().shape == (2,)
            tokens.append(os.environ["RAY_AUTH_TOKEN"])
            address = ray.get_runtime_context().gcs_address
            if turn == 0:
                wrong = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "5" * 64}
                asked = [token_settings(), {}, {"RAY_AUTH_MODE": "disabled"}, wrong]
                with ThreadPoolExecutor() as strangers:
                    join = functools.partial(joins, address)
                    assert list(strangers.map(join, asked)) == [True, False, False, False]
                everywhere = [ip for ips in made.ask(own_addresses) for ip in ips]
                for process in {me, *me.children(recursive=True)}.difference(others):
                    everywhere += listening(process)
                assert len(everywhere) > 4  # of Ray's own processes and of the workers
                for ip in everywhere:
                    assert ipaddress.ip_address(ip.removeprefix("::ffff:")).is_loopback
                node = ray._private.worker._global_node
                assert node is not None
                session = node.get_session_dir_path()
                assert not holds(Path(session), tokens[0])
        assert token_settings() == {}
    assert tokens[0] != tokens[1]
    assert not list(no_token.rglob("*token*"))


@pytest.mark.slow
@pytest.mark.parametrize("name", ["ray_constants.ENABLE_RAY_CLUSTER", "node.Node.start_api_server"])
def test_no_cluster_starts_if_ray_has_renamed_the_setting_that_keeps_it_local(monkeypatch, name):
    """Ray's API server would query the metadata addresses of clouds."""
    monkeypatch.delattr(f"ray._private.{name}")
    monkeypatch.setattr(ray, "shutdown", lambda: None)  # other tests may share a cluster
    monkeypatch.setattr(ray, "init", lambda **_: pytest.fail("Ray was started"))
    with pytest.raises(RunError, match=f"requires the attribute {name.split('.')[-1]}"):
        local_head.start_cluster(1, "unused", None)


@pytest.mark.slow
def test_joining_a_cluster_needs_no_private_name_of_ray(monkeypatch):
    for module in ("node", "ray_constants", "utils", "worker"):
        monkeypatch.setitem(sys.modules, f"ray._private.{module}", None)  # importing it fails
    monkeypatch.delitem(sys.modules, local_head.__name__)
    fresh = runpy.run_path(inspect.getfile(connect))["connect"]
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    monkeypatch.setattr(ray, "init", lambda **_: signal.signal(signal.SIGTERM, signal.SIG_IGN))
    with (
        sent_to(print) as told,
        handling([signal.SIGTERM], print),
        fresh(RayConfig(address="auto"), 1, check=False),
    ):
        assert signal.getsignal(signal.SIGTERM) is print
    assert "has no worker.connect, so a signal may crash" in told.warnings[0]


@pytest.mark.slow
def test_ray_installs_no_signal_handler_while_it_connects(monkeypatch):
    def init(**_):
        ray._private.utils.set_sigterm_handler(signal.SIG_IGN)
        assert signal.getsignal(signal.SIGTERM) is print
        assert ray._private.ray_constants.RAY_DISABLE_FAILURE_SIGNAL_HANDLER

    original = ray._private.utils.set_sigterm_handler
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "shutdown", lambda: None)
    monkeypatch.setattr(ray, "init", init)
    with (
        sent_to(print) as told,
        handling([signal.SIGTERM], print),
        connect(RayConfig(address="auto"), 1, check=False),
    ):
        assert ray._private.utils.set_sigterm_handler is original
    assert not told.warnings


NOBODY = 65534  # the account that has nothing


@pytest.mark.system
@pytest.mark.skipif(os.geteuid() != 0, reason="only root can start processes as another user")
def test_other_users_cannot_read_the_files_of_a_cluster(no_token):
    """A file such as gcs_server_port_NODE in Ray's session folder decides where the run connects
    to.
    """
    with connect(RayConfig(), workers=1):
        node = ray._private.worker._global_node
        assert node is not None
        session = Path(node.get_session_dir_path())
        planted = session / "gcs_server_port_planted"
        for command in (["touch", planted], ["ls", session], ["ls", session.parents[1]]):
            done = subprocess.run(
                command,
                user=NOBODY,
                group=NOBODY,
                extra_groups=[],
                capture_output=True,
                check=False,
            )
            assert b"Permission denied" in done.stderr
        assert not planted.exists()
    assert not session.parents[1].exists()


def test_a_cluster_has_its_own_folder_even_with_long_paths(tmp_path, monkeypatch):
    long = tmp_path / ("x" * 60)  # no socket of Ray's could be there
    long.mkdir()
    for place in (tempfile.gettempdir(), str(long)):
        monkeypatch.setattr(tempfile, "tempdir", place)
        with private_folder() as folder:
            assert stat.S_IMODE(os.stat(folder).st_mode) == 0o700
            assert len(folder + SOCKET_SUFFIX) <= MAX_SOCKET_PATH_BYTES
        assert not os.path.exists(folder)


def holds(folder: Path, text: str) -> bool:
    files = [p for p in folder.rglob("*") if p.is_file() and not p.is_symlink()]
    assert files
    return any(text.encode() in p.read_bytes() for p in files)


@pytest.mark.nightly
def test_a_run_joins_a_cluster_with_the_users_token_only(no_token, quick, monkeypatch):
    settings = {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": "6" * 64}
    with cluster(settings, no_token) as address:
        for name, value in QUICKLY.items():
            monkeypatch.setenv(name, value)
        with ThreadPoolExecutor() as at_once:
            run_with = functools.partial(run, quick, no_token, address)
            done, tokenless, joined = at_once.map(
                run_with, [{}, {"RAY_AUTH_MODE": "token"}, settings], ["a", "b", "c"]
            )
        assert done.returncode == 2, done.stderr
        joining = f"running 2 workers with Ray, on the CPUs of the cluster at {address}\n"
        joining += f"starting the workers on Ray\njoining the Ray cluster at {address}\n"
        assert done.stdout == joining
        error = f"error: ray.address: cannot join a Ray cluster at '{address}'"
        assert any(line.startswith(error) for line in done.stderr.splitlines())
        assert "Set the cluster's token as RAY_AUTH_TOKEN" in done.stderr
        assert "Traceback" not in done.stderr
        assert tokenless.returncode == 2, tokenless.stderr
        assert "ray.address: cannot join" in tokenless.stderr
        assert joined.returncode == 0, joined.stderr
        assert joined.stdout.startswith(joining)


def run(quick, folder: Path, address: str, settings: dict[str, str], out: str):
    (folder / "config.yaml").write_text(yaml.safe_dump(quick))
    words = ("steps=6", "workers=2", "engine=ray", f"ray.address={address}")
    return subprocess.run(
        [sys.executable, "-m", "decentral", "run", "config.yaml", *words, "--out", out],
        env=os.environ | settings,
        cwd=folder,
        capture_output=True,
        text=True,
        timeout=200,
        check=False,
    )


CLUSTER = """
import ray, sys
ray.init("local", num_cpus=2, include_dashboard=False, object_store_memory=10**8)
print(ray.get_runtime_context().gcs_address, flush=True)
sys.stdin.read()
"""


@contextlib.contextmanager
def cluster(settings: dict[str, str], home: Path) -> Iterator[str]:
    """A cluster that another process starts with these settings. Returns its address."""
    process = subprocess.Popen(
        [sys.executable, "-c", CLUSTER],
        env=os.environ | offline_environment(home) | settings,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )
    with process:  # waits, after it has closed standard input, on which the cluster ends
        assert process.stdout is not None
        yield process.stdout.readline().strip()


# Interfaces


def own_address() -> str:
    """An IPv4 address of this machine, if possible not a loopback address."""
    addresses = [
        a.address
        for interface in psutil.net_if_addrs().values()
        for a in interface
        if a.family == socket.AF_INET
    ]
    return max(addresses, key=lambda address: not ipaddress.ip_address(address).is_loopback)


def own_sockets(address, port, number, config):
    """Where a worker listens that has met the others."""
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(address)
    worker = joined_worker(config, port, number, address=address)
    return own_addresses(worker)


@pytest.mark.slow
def test_workers_listen_on_the_address_of_their_node_alone(quick):
    address = own_address()
    config = load(quick, {"workers": 2}).model_dump(exclude_none=True)
    with hosting(2, address=address) as (port,), contextlib.ExitStack() as stack:
        assert {ip.removeprefix("::ffff:") for ip in listening(psutil.Process(), port)} == {address}
        processes = [
            stack.enter_context(ProcessPoolExecutor(1, mp_context=new_context())) for _ in range(2)
        ]
        seen = [
            process.submit(own_sockets, address, port, number, config)
            for number, process in enumerate(processes)
        ]
        for listens in seen:
            assert set(listens.result()) == {address}
