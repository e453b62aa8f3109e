"""Several hosts on one machine: network namespaces with their own addresses and network cards.

A bridge connects them. A token bucket (tc tbf) limits the rate of each card in each direction.
`ray_hosts` starts a Ray cluster with one node per host. Hosts need root and iproute2: `why_not`
says what is missing. At the end all their processes are killed, and the namespaces are removed.
"""

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import psutil

from tests.helpers.offline_ray import offline_environment

RAY_PORT = 6379
SUBNET = "10.77.0."
BURST = 70_000  # bytes: the least that a card lets through at once


def why_not() -> str | None:
    """Why hosts cannot be created here, or None."""
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    if os.geteuid() != 0:
        return "network namespaces need root"
    for tool in ("ip", "tc"):
        if shutil.which(tool) is None:
            return f"{tool} is missing: install iproute2"
    name = f"dc{secrets.token_hex(3)}"
    try:
        _do("ip", "netns", "add", name)
        pair = ("name", "left", "type", "veth", "peer", "name", "right")
        _do("ip", "-n", name, "link", "add", *pair)
        _do("tc", "-n", name, "qdisc", "add", "dev", "left", "root", *_bucket(100))
    except subprocess.CalledProcessError as error:
        return f"this kernel cannot limit the rate of a network: {error.stderr.strip()}"
    finally:
        subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
    return None


class Hosts:
    """k hosts, 10.77.0.1 to 10.77.0.k, in one network. `hosts` creates them.

    routed: hosts that are behind a router, each in its own network 10.78.i.0/24.
    """

    def __init__(self, k: int, routed: Sequence[int] = ()):
        token = secrets.token_hex(3)  # for two test runs on one machine
        self.names = [f"dc{token}-{i}" for i in range(k)]
        self.addresses = [f"10.78.{i}.1" if i in routed else f"10.77.0.{i + 1}" for i in range(k)]
        self._switch = f"dc{token}-switch"
        self._started: list[subprocess.Popen[str]] = []

    def make(self, rate_mbit: float) -> None:
        switch = self._switch
        _do("ip", "netns", "add", switch)
        _do("ip", "-n", switch, "link", "add", "bridge", "type", "bridge")
        _do("ip", "-n", switch, "link", "set", "bridge", "up")
        _do("ip", "-n", switch, "address", "add", f"{SUBNET}254/24", "dev", "bridge")
        _do("ip", "netns", "exec", switch, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        for i, (name, address) in enumerate(zip(self.names, self.addresses, strict=True)):
            router = address.rpartition(".")[0] + ".254"
            port = f"port{i}"
            _do("ip", "netns", "add", name)
            pair = ("eth0", "netns", name, "type", "veth", "peer", "name", port)
            _do("ip", "-n", switch, "link", "add", *pair)
            if address.startswith(SUBNET):
                _do("ip", "-n", switch, "link", "set", port, "master", "bridge", "up")
            else:
                _do("ip", "-n", switch, "address", "add", f"{router}/24", "dev", port)
                _do("ip", "-n", switch, "link", "set", port, "up")
            _do("ip", "-n", name, "address", "add", f"{address}/24", "dev", "eth0")
            for device in ("lo", "eth0"):
                _do("ip", "-n", name, "link", "set", device, "up")
            # A host without a default route does not find its own address.
            _do("ip", "-n", name, "route", "add", "default", "via", router)
        # Every kernel has reno. Some machines use BBR, which is slow on such short links.
        self.configure("net.ipv4.tcp_congestion_control=reno")
        self.set_rate(rate_mbit)

    def configure(self, setting: str) -> None:
        """Change a setting of the system on every host."""
        for name in self.names:
            _do("ip", "netns", "exec", name, "sysctl", "-qw", setting)

    def set_rate(
        self,
        rate_mbit: float,
        burst: int | None = None,
        only: int | None = None,
    ) -> None:
        """Limit every card, or that of `only` one host, to `rate_mbit` in each direction.

        burst: bytes that an idle card sends at once. Set it to time messages smaller than BURST.
        """
        bucket = _bucket(rate_mbit, burst)
        for i, name in enumerate(self.names) if only is None else [(only, self.names[only])]:
            for namespace, device in ((name, "eth0"), (self._switch, f"port{i}")):
                where = ("dev", device, "root")
                _do("tc", "-n", namespace, "qdisc", "replace", *where, *bucket)

    def control_congestion(self, algorithm: str) -> None:
        """Choose TCP's congestion control for connections that open from now on.

        `configure` can do that only for those that every user may choose.
        """
        for name in self.names:
            route = (f"{SUBNET}0/24", "dev", "eth0", "congctl", algorithm)
            _do("ip", "-n", name, "route", "replace", *route)

    def part(self, a: int, b: int) -> None:
        """Drop all packets from host a to host b, as a firewall does."""
        where = (self.addresses[b], "lladdr", "02:00:00:00:00:01", "dev", "eth0")  # nobody's card
        _do("ip", "-n", self.names[a], "neighbour", "replace", *where)
        _do("ip", "-n", self.names[a], "route", "replace", self.addresses[b], "dev", "eth0")

    def reconnect(self, a: int, b: int) -> None:
        """Undo `part`."""
        _do("ip", "-n", self.names[a], "route", "delete", self.addresses[b], "dev", "eth0")
        _do("ip", "-n", self.names[a], "neighbour", "delete", self.addresses[b], "dev", "eth0")

    def unplug(self, host: int, back: bool = False) -> None:
        """Pull the cable of a host out of the switch, or put it `back`."""
        _do("ip", "-n", self._switch, "link", "set", f"port{host}", "up" if back else "down")

    def run(
        self,
        host: int,
        *command: str,
        timeout_s: float = 120,
        environment: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command on a host and wait. Raises CalledProcessError if it fails."""
        done = subprocess.run(
            ["ip", "netns", "exec", self.names[host], *command],
            capture_output=True,
            text=True,
            timeout=timeout_s,
            env={**os.environ, **(environment or {})},
            check=False,
        )
        if done.returncode != 0:
            print(done.stdout, done.stderr, file=sys.stderr)
            done.check_returncode()
        return done

    def start(self, host: int, *command: str) -> subprocess.Popen[str]:
        """Start a command on a host. `remove` kills it."""
        exec_there = ["ip", "netns", "exec", self.names[host]]
        process = subprocess.Popen([*exec_there, *command], stdout=subprocess.PIPE, text=True)
        self._started.append(process)
        return process

    def processes(self, host: int | None = None) -> list[psutil.Process]:
        """All processes on the hosts, or on one."""
        found = []
        for name in self.names if host is None else [self.names[host]]:
            listed = subprocess.run(
                ["ip", "netns", "pids", name], capture_output=True, text=True, check=False
            )
            for pid in listed.stdout.split():
                with contextlib.suppress(psutil.NoSuchProcess):
                    found.append(psutil.Process(int(pid)))
        return found

    def remove(self) -> None:
        """Kill all processes on the hosts, and remove the network."""
        for process in self._started:  # a process may not have entered its namespace yet
            process.kill()
            process.wait()
            if process.stdout is not None:
                process.stdout.close()
        while running := self.processes():  # repeat, because a process may start another one
            for process in running:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.send_signal(signal.SIGKILL)
            psutil.wait_procs(running, timeout=5)
            if all(p.is_running() and p.status() == psutil.STATUS_ZOMBIE for p in running):
                break
        for name in (*self.names, self._switch):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


def hosts(
    k: int, rate_mbit: float = 1000, routed: Sequence[int] = ()
) -> contextlib.AbstractContextManager[Hosts]:
    """k hosts, which are removed at the end, also after a failure."""
    return made_for_now(Hosts(k, routed), rate_mbit)


@contextlib.contextmanager
def made_for_now[Made: "Hosts"](made: Made, rate_mbit: float) -> Iterator[Made]:
    """Make hosts, and remove them at the end."""
    try:
        made.make(rate_mbit)
        yield made
    finally:
        made.remove()


@contextlib.contextmanager
def ray_hosts(
    k: int,
    rate_mbit: float = 1000,
    cpus: int = 1,
    network: contextlib.AbstractContextManager[Hosts] | None = None,
) -> Iterator[tuple[Hosts, dict[str, str]]]:
    """k hosts that are the nodes of one Ray cluster with token authentication.

    Yields the hosts, and the environment in which a driver on host 0 joins the cluster. Its address
    is `auto` or 10.77.0.1:6379.

    network: of k hosts, by default `hosts`. `far_hosts` of distance.py has distance between them.
        Further hosts of the network can join with `restart`.
    """
    folder = Path(tempfile.mkdtemp(prefix="dc", dir="/tmp"))  # Ray's socket paths must be short
    environment = offline_environment(folder) | {
        "RAY_AUTH_MODE": "token",
        "RAY_AUTH_TOKEN": secrets.token_hex(32),
        "RAY_TMPDIR": str(folder),
        "RAY_raylet_start_wait_time_s": "60",  # 30 are too few on busy cores
        "OMP_NUM_THREADS": "1",
        "RAY_worker_niceness": str(os.nice(0)),  # else 15: workers would yield to all others
        "PYTHONPATH": os.pathsep.join(p for p in sys.path if p),
    }
    try:
        with network or hosts(k, rate_mbit) as made:
            _start_ray(made, 0, environment, cpus)
            with ThreadPoolExecutor() as others:
                list(others.map(lambda i: _start_ray(made, i, environment, cpus), range(1, k)))
            yield made, environment
    finally:
        for own in (folder, *folder.parent.glob(f"{folder.name}-*")):
            shutil.rmtree(own, ignore_errors=True)


def restart(made: Hosts, host: int, environment: Mapping[str, str], cpus: int) -> None:
    """Let a host of `ray_hosts` come back after `unplug`, without its processes, as a new node."""
    for process in made.processes(host):
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    made.unplug(host, back=True)
    _start_ray(made, host, environment, cpus)


def _start_ray(made: Hosts, i: int, environment: Mapping[str, str], cpus: int) -> None:
    """Start Ray on host i with its own folder for files. Host 0 is the head, where drivers run."""
    folder = environment["RAY_TMPDIR"]
    own = f"{folder}-{i}" if i else folder
    Path(own).mkdir(exist_ok=True)
    mounted = ("sh", "-ec", f'mount --bind {own} {folder}; exec "$@"', "start")
    head = "--head", f"--port={RAY_PORT}", "--include-dashboard=false"
    start = partial(
        made.run,
        i,
        *(*mounted, sys.executable, "-m", "ray.scripts.scripts", "start"),
        *([f"--address={made.addresses[0]}:{RAY_PORT}"] if i else head),
        f"--node-ip-address={made.addresses[i]}",
        f"--num-cpus={cpus}",
        f"--object-store-memory={100 * 2**20}",
        "--disable-usage-stats",
        "--include-log-monitor=false",  # each is one more process to start
        environment=environment,
    )
    retry_ray_start(made, i, start)


def retry_ray_start(made: Hosts, host: int, start: Callable[[], object]) -> None:
    """Call `start`, which runs `ray start` on `host`, up to three times.

    A node fails if its agent takes over 15 s to start, which happens on busy cores. That limit
    cannot be configured: github.com/ray-project/ray/issues/65983
    """
    before = {*made.processes(host)}
    for _ in range(2):
        try:
            start()
            return
        except subprocess.CalledProcessError:
            for process in {*made.processes(host)} - before:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
    start()


def _bucket(rate_mbit: float, burst: int | None = None) -> list[str]:
    """The options of a token bucket.

    It passes the kernel's segments of 64 kB whole: cutting them into packets of 1500 bytes is too
    slow above 200 Mbit/s on busy cores. So an idle card may send BURST bytes at once. The queue
    holds 100 ms, because with less TCP loses packets when several hosts send to one.
    """
    burst = burst or max(BURST, round(rate_mbit * 1e6 / 8 * 1e-3))
    return ["tbf", "rate", f"{rate_mbit}mbit", "burst", str(burst), "latency", "100ms"]


def _do(*command: str) -> None:
    subprocess.run(command, capture_output=True, text=True, check=True)
