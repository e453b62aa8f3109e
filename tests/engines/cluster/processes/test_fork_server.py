"""Processes from the fork server behave like those that Python starts."""

import json
import os
import resource
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, closing

import psutil
import pytest

from decentral.config.reading import load
from decentral.engines.cluster.processes import worker_script
from decentral.engines.cluster.processes.fork_server import (
    _early,
    _end_early,
    fork_server,
    start_early,
)
from decentral.engines.experiment import build

pytestmark = [
    pytest.mark.slow,  # a fork server imports torch
    pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a fork server"),
]

# What a process is, and where it comes from.
LOOK = """
import json, os, random, signal, sys
is_ = {
    "arguments": sys.argv,
    "environment": dict(os.environ),
    "folder": os.getcwd(),
    "input": sys.stdin.read(),
    "main": [__name__, __file__, sys.modules["__main__"].__dict__ is globals()],
    "path": sys.path,
    "niceness": os.nice(0),
    "oom_score": open("/proc/self/oom_score_adj").read(),
    "blocked": sorted(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
    "handlers": [str(signal.getsignal(n)).split(" at ")[0] for n in sorted(signal.valid_signals())],
    "files": sorted(os.listdir("/proc/self/fd")),
    "group": os.getpgid(0),
}
comes = {"id": os.getpid(), "parent": os.getppid(), "ready": "torch" in sys.modules}
import numpy as np
comes["drawn"] = [random.random(), np.random.random()]
print(json.dumps([is_, comes]))
print("an error", file=sys.stderr)
"""

# In place of Ray's, which starts a worker without the fork server.
SETUP = "import os, sys; os.execv(sys.executable, [sys.executable, *sys.argv[2:]])"


@pytest.fixture
def look(tmp_path):
    """Run LOOK with a command, in an unusual environment. Returns the state of its process, and
    where the process comes from.

    `group` in the state says whether the process group is the one that the command began with.
    """
    script = tmp_path / "look.py"
    script.write_text(LOOK)
    (tmp_path / "setup_worker.py").write_text(SETUP)
    folder = tmp_path / "folder"
    folder.mkdir()

    def surroundings():
        os.setpgid(0, 0)
        os.nice(3)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGUSR1])
        with open("/proc/self/oom_score_adj", "w") as file:
            file.write("500")

    def run(command):
        process = subprocess.Popen(
            [*command, script, "--option=a b", ""],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            env=os.environ | {"ODD": "\udcff ü\n", "LONG": "x" * 100_000},
            cwd=folder,
            preexec_fn=surroundings,
            text=True,
        )
        output, error = process.communicate("something to read", timeout=60)
        assert error == "an error\n"
        is_, comes = json.loads(output)
        is_["group"] = is_["group"] == process.pid
        comes["forked"] = comes.pop("id") != process.pid
        return is_, comes

    return run


def launching(address):
    """The command with which Ray starts a worker."""
    context = json.dumps({"env_vars": {worker_script.ADDRESS: address}, "command_prefix": []})
    option = f"--serialized-runtime-env-context={context}"
    return [sys.executable, worker_script.__file__, option]


@pytest.fixture(autouse=True)
def without_early_ones():
    """Another test may have started one for a run that joined the shared cluster."""
    for module in [*_early]:
        _end_early(module)


def fork_servers_of(process):
    """The fork servers that a process has started. The shared cluster may have one."""
    return {
        p
        for p in process.children()
        if "decentral.engines.cluster.processes.fork_server" in p.cmdline()
    }


@pytest.mark.system
def test_a_forked_process_equals_one_that_python_started(look, tmp_path):
    others = fork_servers_of(psutil.Process())
    with fork_server(str(tmp_path)) as address:
        (there,) = fork_servers_of(psutil.Process()) - others
        ordinary, comes = look([sys.executable])
        assert not comes["ready"]
        assert ordinary["group"]
        assert ordinary["niceness"] >= 3
        drawn = [comes["drawn"]]
        for _ in range(2):
            is_, comes = look(launching(address))
            assert is_ == ordinary
            assert comes["forked"]
            assert comes["parent"] == there.pid
            assert comes["ready"]
            drawn.append(comes["drawn"])
        # Their generators are their own: Python's, and NumPy's, which was seeded before the fork.
        assert all(len(set(numbers)) == 3 for numbers in zip(*drawn, strict=True))

        there.kill()  # Python starts them again
        is_, comes = look(launching(address))
        assert is_ == ordinary
        assert not comes["forked"]
        assert not comes["ready"]


@pytest.mark.system
@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[0] < 2048, reason="needs more files")
@pytest.mark.nightly
def test_a_driver_with_over_1024_open_files_has_a_fork_server(look, tmp_path):
    with ExitStack() as stack:
        for _ in range(1024):
            stack.enter_context(open(os.devnull))
        address = stack.enter_context(fork_server(str(tmp_path)))
        _, comes = look(launching(address))
    assert comes["forked"]


@pytest.mark.nightly
def test_a_fork_server_with_threads_does_not_fork(look, tmp_path, monkeypatch):
    others = fork_servers_of(psutil.Process())
    code = "import threading, time; threading.Thread(target=time.sleep, args=[60], daemon=True)"
    (tmp_path / "sitecustomize.py").write_text(f"{code}.start()")
    with monkeypatch.context() as patch:
        patch.setenv("PYTHONPATH", str(tmp_path))
        # A command of another test may have started one.
        patch.setattr("decentral.engines.cluster.processes.fork_server._early", {})
        start = fork_server(str(tmp_path))
        address = start.__enter__()
    try:
        _, comes = look(launching(address))
        assert not comes["forked"]
        assert not comes["ready"]
        (there,) = fork_servers_of(psutil.Process()) - others
        assert there.is_running()
    finally:
        start.__exit__(None, None, None)


@pytest.mark.nightly
def test_a_launcher_that_has_waited_too_long_is_the_only_worker(tmp_path, monkeypatch):
    class Impatient(socket.socket):
        def recv(self, size, flags=0):
            assert super().recv(size, flags) == b"1"
            raise TimeoutError

    (tmp_path / "worker.py").write_text(f"open({str(tmp_path / 'has_run')!r}, 'w')")
    # A command of another test may have started one.
    monkeypatch.setattr("decentral.engines.cluster.processes.fork_server._early", {})
    others = fork_servers_of(psutil.Process())
    with fork_server(str(tmp_path)) as address:
        assert address is not None
        with monkeypatch.context() as patch:
            patch.setattr(socket, "socket", Impatient)
            assert not worker_script.fork(address, [str(tmp_path / "worker.py")], dict(os.environ))
        (there,) = fork_servers_of(psutil.Process()) - others
        psutil.wait_procs(there.children(), timeout=30)
    assert not (tmp_path / "has_run").exists()


@pytest.mark.system
@pytest.mark.nightly
def test_a_fork_server_ends_when_its_driver_is_killed():
    code = """
import sys
from decentral.engines.cluster.processes.fork_server import fork_server
from decentral.engines.cluster.processes.local_head import private_folder
with private_folder() as folder, fork_server(folder) as address:
    print(address, flush=True)
    sys.stdin.read()
"""
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as driver:
        assert driver.stdout is not None
        address = driver.stdout.readline().strip()
        (there,) = psutil.Process(driver.pid).children()  # its command line may still be empty
        driver.kill()
    there.wait(timeout=60)
    assert not os.path.exists(os.path.dirname(address))


@pytest.mark.slow
def test_workers_on_ray_are_forked(cluster, quick):
    from decentral.engines.cluster.engine import RayEngine

    def look(_):
        return os.getppid(), psutil.Process().cmdline()[0], dict(os.environ)

    there = {server.pid for server in fork_servers_of(psutil.Process())}
    with closing(RayEngine(build(load(quick, {"workers": 2, "engine": "ray"})))) as engine:
        seen = engine.ask(look)
        raylet = psutil.Process(int(seen[0][2]["RAY_RAYLET_PID"])).name()
    assert "raylet" in raylet
    for parent, command, environment in seen:
        assert parent in there
        assert command.startswith("ray::Process")
        # Ray's, that of its workers, and not the fork server's.
        assert environment["OMP_NUM_THREADS"] == "1"
        assert "OPENBLAS_NUM_THREADS" not in environment


def test_a_fork_server_that_nobody_needs_ends_with_its_process():
    code = "from decentral.engines.cluster.processes.fork_server import start_early\n"
    code += "start_early(); print(); input()"
    with subprocess.Popen(
        [sys.executable, "-c", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as driver:
        assert driver.stdout is not None
        driver.stdout.readline()
        (there,) = fork_servers_of(psutil.Process(driver.pid))
        driver.communicate("\n", timeout=60)
    assert not there.is_running()


@pytest.mark.system
@pytest.mark.nightly
def test_a_run_takes_the_fork_server_that_was_started_early(look, tmp_path):
    before = fork_servers_of(psutil.Process())
    start_early()
    (early,) = fork_servers_of(psutil.Process()) - before
    with fork_server(str(tmp_path)) as address:
        _, comes = look(launching(address))
        assert comes["parent"] == early.pid


def test_a_fork_server_that_has_died_early_ends_no_run(tmp_path):
    start_early("no_module")
    early, _ = _early["no_module"]
    os.waitid(os.P_PID, early.pid, os.WEXITED | os.WNOWAIT)
    with fork_server(str(tmp_path), "no_module") as address:
        assert address is not None


LATE = """
import os, signal, sys, time
from decentral.engines.cluster.processes import fork_server
signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # as in the fork server
if os.fork() == 0:
    time.sleep(5)
    os.makedirs(sys.argv[1])
    os._exit(0)
fork_server._remove_for_good(sys.argv[1])
"""


@pytest.mark.system
@pytest.mark.nightly
def test_a_worker_that_ends_late_leaves_no_folder(tmp_path):
    """On a busy machine it may notice only after many seconds that its driver has been killed."""
    folder = tmp_path / "cluster"
    folder.mkdir()
    command = [sys.executable, "-c", LATE, folder]
    subprocess.run(command, check=True, timeout=60, stdout=subprocess.PIPE)  # waits for both
    assert not folder.exists()
