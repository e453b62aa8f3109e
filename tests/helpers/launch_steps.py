"""Runs the steps of launch/README.md on hosts in network namespaces."""

import contextlib
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.helpers import hosts
from tests.helpers.offline_ray import offline_environment

ROOT = Path(__file__).parents[2]
LAUNCH = ROOT / "launch"
README = (LAUNCH / "README.md").read_text()
HERE = str(Path(sys.executable).parent)  # of `ray` and `decentral`

TOKEN = "export RAY_AUTH_MODE=token\n"


def shell_blocks(section: str = "") -> list[str]:
    """The bash blocks of the README, or of one section of it."""
    text = README if not section else README.split(f"\n## {section}\n")[1].split("\n## ")[0]
    found = re.findall(r"^( *)```bash\n(.*?)^ *```$", text, flags=re.DOTALL | re.MULTILINE)
    return [re.sub(f"^{indent}", "", block, flags=re.MULTILINE) for indent, block in found]


def block(section: str, containing: str) -> str:
    (found,) = [b for b in shell_blocks(section) if containing in b]
    return found


class Machines:
    """Hosts with their own names, home folders and folders for Ray's files.

    All of them see `shared`. `environment` is that of a user who has installed decentral and Ray.
    """

    def __init__(self, made: hosts.Hosts, shared: Path):
        self.hosts = made
        self.shared = shared
        self.names = [f"node{i}" for i in range(len(made.names))]
        self.environment = {
            "PATH": os.pathsep.join([HERE, os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join([str(ROOT), *(p for p in sys.path if p)]),
            "HOME": str(shared / "home"),
            "RAY_TMPDIR": str(shared / "local"),
            "RAY_worker_niceness": str(os.nice(0)),  # else 15: workers would yield to all others
            "RAY_raylet_start_wait_time_s": "60",  # 30 are too few on busy cores
            "OMP_NUM_THREADS": "1",
        }
        for folder in ("home", "local"):
            (shared / folder).mkdir()
            for name in self.names:
                (shared / f"{folder}-{name}").mkdir()
        for home in shared.glob("home*"):  # `command` mounts a machine's own folder on HOME
            self.environment = offline_environment(home) | self.environment
        for name in self.names:  # as Debian has it: a host name that stands for loopback
            (shared / f"names-{name}").write_text(f"127.0.0.1 localhost\n127.0.1.1 {name}\n")

    def command(self, i: int, script: str) -> list[str]:
        """The command that runs a bash script on machine i. Only the script sees the mounts."""
        own = [f"hostname {self.names[i]}"]
        for folder in ("home", "local"):
            mounted = self.shared / folder
            own.append(f"mount --bind {mounted}-{self.names[i]} {mounted}")
        own.append(f"mount --bind {self.shared}/names-{self.names[i]} /etc/hosts")
        return ["unshare", "--uts", "bash", "-ec", "\n".join([*own, f"cd {ROOT}", script])]

    def run(self, i: int, script: str, timeout_s: float = 300) -> str:
        done = self.hosts.run(
            i, *self.command(i, script), timeout_s=timeout_s, environment=self.environment
        )
        return done.stdout


@contextlib.contextmanager
def machines(k: int, routed: Sequence[int] = ()) -> Iterator[Machines]:
    folder = Path(tempfile.mkdtemp(prefix="dc", dir="/tmp"))  # Ray's socket paths must be short
    try:
        with hosts.hosts(k, routed=routed) as made:
            yield Machines(made, folder)
    finally:
        shutil.rmtree(folder, ignore_errors=True)


def start_by_hand(made: Machines, cpus: int, head_settings: str = "") -> None:
    """Start a Ray cluster with the README's commands. Each machine gets `cpus` logical CPUs."""
    start = f"ray start --num-cpus={cpus}"
    made.run(0, block("By hand", "get-auth-token"))
    token = made.shared / "home-node0/.ray/auth_token"
    assert token.stat().st_mode & 0o777 == 0o600
    for i in range(1, len(made.names)):
        folder = made.shared / f"home-node{i}/.ray"
        folder.mkdir()
        shutil.copy(token, folder)
    first = f"FIRST={made.hosts.addresses[0]}\n"

    def start_node(i: int) -> None:
        script = block("By hand", "--address=") if i else head_settings + block("By hand", "--head")
        script = first + script.replace("ray start", start)
        hosts.retry_ray_start(made.hosts, i, lambda: made.run(i, script))

    start_node(0)
    with ThreadPoolExecutor() as others:
        list(others.map(start_node, range(1, len(made.names))))
