"""Real workers on a cluster that is busy, or whose machines lack something.

test_scripted_failures.py has the failures that need no real process.
"""

import importlib.util
import json
import multiprocessing
import os
import signal
import socket
import sys
import threading
import time
from contextlib import ExitStack
from datetime import timedelta

import pytest
import ray
import torch
import torch.distributed as dist
from ray import cloudpickle
from ray.util.placement_group import placement_group, remove_placement_group

import decentral
from decentral.engines.cluster.processes import actor, ray_processes
from decentral.engines.cluster.processes.ray_processes import Needs, RayProcesses
from decentral.errors import UserError, WorkerError
from decentral.network.tcp.gloo_sockets import OwnSockets
from decentral.records.storage import Storage
from tests.helpers import hosts
from tests.helpers.sharing import CPUS


def loop(worker, steps=8, before=None):
    model = torch.nn.Linear(4, 1)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), "local_sgd", period=2)
    for step, number in worker.steps(float, steps):
        if before is not None:
            before(worker, step)
        model(torch.full((1, 4), number)).sum().backward()
        optimizer.step()


@pytest.mark.nightly
def test_a_run_that_waits_for_room_keeps_none(launch, monkeypatch):
    monkeypatch.setattr(ray_processes, "PLACEMENT_TIMEOUT_S", 1.0)
    held, free = placement_group([{"CPU": 1}]), []
    assert held.wait(60)

    def waits():
        rest = placement_group([{"CPU": CPUS - 1}])  # as another run would
        free.append(rest.wait(60))
        for group in (held, rest):
            remove_placement_group(group)

    processes = RayProcesses(Needs(CPUS, [1] * CPUS, cpus=1, gpus=0), stays_connected=True)
    processes.open_store()
    try:
        processes.reserve(range(CPUS), waits)
        assert free[0]
        assert all(map(processes.is_reserved, range(CPUS)))
        assert processes.move(0, avoided=[ray.util.get_node_ip_address()]) is False
    finally:
        processes.close()


def test_custom_resources_choose_machines(launch):
    node = f"node:{ray.util.get_node_ip_address()}"

    def assigned(worker):
        return ray.get_runtime_context().get_assigned_resources()

    assert launch(assigned, 1, resources={node: 0.5})[0][node] == 0.5
    with pytest.raises(UserError, match="resources: 1 workers x 1 a100 needed, the cluster has 0"):
        launch(assigned, 1, resources={"a100": 1})


def test_a_launched_run_ends_at_its_start_if_a_worker_does_not_see_its_folder(launch, tmp_path):
    def elsewhere(worker):
        sys.modules["decentral.launcher.worker"].MAX_FOLDER_CHECKS = 1
        worker._request = worker._request._replace(out=tmp_path / "other")
        loop(worker)

    with pytest.raises(WorkerError, match=r"on node .* does not see the files in .* all machines"):
        launch(elsewhere, 1, out=tmp_path / "run")


LAB = """
import os, decentral, torch
if "RAY_RAYLET_PID" in os.environ:  # a worker, on a machine without this file
    raise ModuleNotFoundError("No module named 'only_here'", name="only_here")

def train(worker): ...

def task(workers: int, seed: int):
    x = torch.ones(8, 1)
    return decentral.Task(torch.nn.Linear(1, 1), torch.nn.functional.mse_loss, (x, x))
"""


@pytest.mark.parametrize("command", ["run", "launch"])
def test_code_that_only_the_driver_has_is_named(launch, write_module, quick, command, monkeypatch):
    write_module("only_here", LAB)
    monkeypatch.delitem(sys.modules, "only_here", raising=False)
    keys = {"engine": "ray", "workers": 2, "task": {"name": "only_here:task", "batch_size": 2}}
    starts = {
        "run": lambda: decentral.run(quick | keys),
        "launch": lambda: launch(__import__("only_here").train, 1),
    }
    with pytest.raises(WorkerError, match=r"cannot import only_here, .* --working-dir") as error:
        starts[command]()
    assert "\n" not in str(error.value)


def test_a_module_that_was_loaded_by_its_path_is_named(launch, tmp_path, monkeypatch):
    (tmp_path / "small.py").write_text("def train(worker):\n    return 7\n")
    spec = importlib.util.spec_from_file_location("chosen", tmp_path / "small.py")
    assert spec is not None
    assert spec.loader is not None
    monkeypatch.setitem(sys.modules, "chosen", chosen := importlib.util.module_from_spec(spec))
    spec.loader.exec_module(chosen)
    reason = r"cannot import chosen, .* from \S+small.py: .*sys.path.*register_pickle_by_value"
    with pytest.raises(WorkerError, match=reason):
        launch(chosen.train, 1)
    cloudpickle.register_pickle_by_value(chosen)
    try:
        assert launch(chosen.train, 1) == [7]
    finally:
        cloudpickle.unregister_pickle_by_value(chosen)


@pytest.mark.nightly
def test_a_resumed_run_remembers_its_failures(launch, tmp_path):
    def dies(worker, step):
        if (worker.number, step) == (1, 3) and not (tmp_path / "died").exists():
            (tmp_path / "died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    options = {"out": tmp_path / "run", "on_worker_failure": "shrink", "record_every": 2}
    launch(lambda worker: loop(worker, 8, dies), 2, **options)
    launch(lambda worker: loop(worker, 12), 2, resume=True, **options)
    summary = json.loads((tmp_path / "run" / "summary.json").read_text())
    assert [each["lost"] for each in summary["failures"]] == [[1]]
    assert summary["final"]["workers_lost"] == 1


@pytest.mark.parametrize("url", ["memory://run/a", "abfs://box@account.blob.core.windows.net/run"])
def test_workers_get_the_whole_url_of_a_storage(url):
    if url.startswith("abfs"):
        pytest.importorskip("adlfs")
    assert Storage(url, anon=True).address == url


WATCHES = """
import sys, time
from decentral.network.tcp import keepalive
keepalive.IDLE_S, keepalive.EVERY_S, keepalive.PROBES = 1, 1, 3
watcher = keepalive.Watcher(sys.argv[1])
print(watcher.port, flush=True)
while not (found := watcher.vanished()):
    time.sleep(0.05)
print(*found, flush=True)
"""
IS_WATCHED = """
import sys, time
from decentral.network.tcp import keepalive
kept = keepalive.connect_to_watcher((sys.argv[1], int(sys.argv[2])), sys.argv[3])
print(kept is not None, flush=True)
time.sleep(1000)
"""


@pytest.mark.skipif(hosts.why_not() is not None, reason=str(hosts.why_not()))
@pytest.mark.nightly
def test_a_machine_that_is_cut_off_has_vanished_and_a_stopped_or_dead_process_has_not():
    with hosts.hosts(3) as made:
        watcher = made.start(0, sys.executable, "-c", WATCHES, made.addresses[0])
        call = sys.executable, "-c", IS_WATCHED, made.addresses[0], watcher.stdout.readline()
        places = {"stopped": 1, "dead": 1, "cut": 2}
        started = {name: made.start(host, *call, name) for name, host in places.items()}
        assert [each.stdout.readline() for each in started.values()] == ["True\n"] * 3
        started["stopped"].send_signal(signal.SIGSTOP)
        started["dead"].kill()
        time.sleep(6)  # longer than all probes take
        made.part(0, 2)
        assert watcher.stdout.readline() == "cut\n"


ACCEPTS = """
import socket, time
server = socket.create_server(("", 5000))
print(flush=True)
time.sleep(1000)
"""
EXCHANGES = """
import select, socket, sys, time
from decentral.network.tcp import keepalive
from decentral.network.tcp.gloo_sockets import OwnSockets
keepalive.IDLE_S, keepalive.EVERY_S, keepalive.CUT_S = 1, 1, 3
with OwnSockets() as sockets:
    peers = {socket.create_connection((there, 5000)): there for there in sys.argv[1:] * 2}
sockets.close_when_cut(lambda: print("cut", flush=True))
print(flush=True)
while not (closed := select.select(peers, [], [], 0.1)[0]):
    list(peers)[1].send(b"data that nobody confirms")
time.sleep(1)
print(*[peers[each] for each in select.select(peers, [], [], 0)[0]], flush=True)
"""


@pytest.mark.system
@pytest.mark.skipif(hosts.why_not() is not None, reason=str(hosts.why_not()))
@pytest.mark.nightly
def test_workers_close_their_connections_over_a_cut_link_and_keep_those_to_a_busy_worker():
    with hosts.hosts(3) as made:
        busy, cut = (made.start(host, sys.executable, "-c", ACCEPTS) for host in (1, 2))
        assert busy.stdout.readline() == cut.stdout.readline() == "\n"
        worker = made.start(0, sys.executable, "-c", EXCHANGES, *made.addresses[1:])
        worker.stdout.readline()
        busy.send_signal(signal.SIGSTOP)
        time.sleep(4)  # longer than a silence may be
        made.part(2, 0)
        assert worker.stdout.readline() == "cut\n"
        assert worker.stdout.readline().split() == [made.addresses[2]] * 2


LOGS = """
import pathlib, decentral, torch

def task(workers: int, seed: int, logs: str, data: str):
    def loss(output, target):
        with pathlib.Path(logs, "log").open("a") as file:
            file.write("a step")
        return (output - target).square().mean()

    return decentral.Task(torch.nn.Linear(1, 1), loss, (torch.ones(8, 1), torch.ones(8, 1)))
"""


@pytest.mark.slow
def test_a_folder_that_a_task_writes_to_is_no_data(write_module, small, tmp_path):
    write_module("with_logs", LOGS)
    (tmp_path / "logs").mkdir()
    (tmp_path / "data").write_text("1")
    task = {"name": "with_logs:task", "logs": "logs", "data": "data", "batch_size": 1}
    decentral.run(small | {"task": task, "checkpoint": {"every": 2}}, steps=2, out="run")
    decentral.resume("run", steps=4)
    (tmp_path / "data").write_text("2")
    with pytest.raises(UserError, match="data has changed since this run began"):
        decentral.resume("run", steps=6)


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux closes the connection")
def test_only_connections_between_workers_are_closed_after_a_failure():
    """Each of two workers opens one to the other, and meanwhile a logger opens its own."""
    with socket.create_server(("127.0.0.1", 0)) as server, ExitStack() as stack:

        def connect():
            return stack.enter_context(socket.create_connection(server.getsockname()))

        store, first, second = dist.HashStore(), OwnSockets(), OwnSockets()
        with first:
            to_worker, of_logger = connect(), connect()
        with second:
            stack.enter_context(server.accept()[0])
        limit = timedelta(hours=1)
        other = threading.Thread(target=second.keep_shared, args=(store, 2, limit))
        other.start()
        first.keep_shared(store, 2, limit)
        other.join()
        assert store.num_keys() == 3  # two of the barrier, and that of the logger
        first.close(), second.close()
        of_logger.sendall(b"loss 0.1")
        with pytest.raises(BrokenPipeError):
            to_worker.sendall(b"a model")


LISTENS = """
import datetime, psutil, sys, torch.distributed as dist
from decentral.network.tcp import sockets
from decentral.network.tcp.groups import open_groups
sockets.use_interface_of(sys.argv[1], lambda: True)
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
limit = datetime.timedelta(seconds=60)
groups = open_groups(dist.HashStore(), 0, 1, [], limit, address=sys.argv[1])
print(*sorted({c.laddr.ip for c in psutil.Process().net_connections() if c.status == "LISTEN"}))
"""


@pytest.mark.system
@pytest.mark.skipif(hosts.why_not() is not None, reason=str(hosts.why_not()))
def test_gloo_does_not_listen_on_another_address_of_the_nodes_interface():
    with hosts.hosts(1) as made:
        made.run(0, "ip", "address", "add", "10.99.0.1/24", "dev", "eth0")
        listens = made.run(0, sys.executable, "-c", LISTENS, "10.99.0.1").stdout
    assert listens.split() == ["10.99.0.1", "127.0.0.1"]


@pytest.mark.parametrize("command", ["run", pytest.param("launch", marks=pytest.mark.nightly)])
def test_an_elastic_run_starts_with_what_is_free(launch, quick, monkeypatch, command):
    monkeypatch.setattr(ray_processes, "PLACEMENT_TIMEOUT_S", 2.0)
    held = placement_group([{"CPU": CPUS - 2}])
    assert held.wait(60)
    try:
        if command == "launch":
            assert len(launch(loop, CPUS, min_workers=1)) == 2
        else:
            result = decentral.run(quick, engine="ray", workers={"min": 1, "max": CPUS})
            assert {*result.metrics.workers} == {2}
    finally:
        remove_placement_group(held)


def survive_sigterm(worker):
    """Return the exit code of a child process, after SIGTERM to it and to this process."""
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # as launch/slurm.sbatch does
    actor._ignore_blocked_sigterm()
    signal.raise_signal(signal.SIGTERM)
    context = multiprocessing.get_context("fork")
    has_started = context.Event()
    child = context.Process(target=lambda: has_started.set() or time.sleep(60))
    child.start()
    has_started.wait()
    child.terminate()
    child.join()
    return child.exitcode


@pytest.mark.nightly
def test_a_worker_on_slurm_ignores_sigterm_and_its_children_do_not(launch):
    assert launch(survive_sigterm, 1) == [-signal.SIGTERM]
