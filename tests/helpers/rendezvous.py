"""The rendezvous of workers that are plain processes, without Ray."""

import threading
import time
from contextlib import contextmanager
from datetime import timedelta

import torch.distributed as dist

from decentral.config.reading import load
from decentral.core.segment import merge_workers
from decentral.engines.cluster.calls import training
from decentral.engines.cluster.shared_evaluation import SharedEvaluation
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.engine import RunEngine
from decentral.engines.experiment import build
from decentral.engines.preflight import with_evaluation
from decentral.network.rendezvous.control_channel import ControlChannel
from decentral.network.rendezvous.rendezvous import RendezvousClient
from decentral.network.rendezvous.rendezvous_server import Participant, RendezvousServer
from decentral.network.tcp.sockets import open_store

LOCAL = "127.0.0.1"


@contextmanager
def hosting(workers, runs=1, address=LOCAL):
    """Ports of so many drivers, at each of which workers meet: so many, or those with these
    numbers."""
    numbers = range(workers) if isinstance(workers, int) else workers
    stores, servers, has_ended = [], [], threading.Event()
    for _ in range(runs):
        stores.append(open_store(address, timedelta(seconds=60)))
        server = RendezvousServer(stores[-1][0], len(numbers), lambda result: None)
        server.participants = {
            number: Participant(number, f"worker-{number}") for number in numbers
        }
        servers.append(server)

    def serve():
        while not has_ended.is_set():
            for server in servers:
                list(server.read())
                server.complete_rendezvous()
            time.sleep(0.002 * runs)  # polling many stores as often as one would occupy a core

    earlier, thread = set(threading.enumerate()), threading.Thread(target=serve)
    thread.start()
    try:
        yield [port for _, port in stores]
    finally:
        has_ended.set()
        thread.join()
        # As a driver does. Torch prints a stack trace for a thread that waits in a store that ends.
        for server in servers:
            server.disconnect()
        for other in set(threading.enumerate()) - earlier:
            if other.name == "decentral-alerts":
                other.join()


def rendezvous(port, worker, address=LOCAL):
    """The end of a worker."""
    store, alerts = (dist.TCPStore(address, port, is_master=False) for _ in range(2))
    return RendezvousClient(0, ControlChannel(store, f"worker-{worker}/0"), store, alerts, address)


def joined_worker(config, port, number, device="cpu", address=LOCAL):
    """A worker that has met the others."""
    made = ClusterWorker(
        with_evaluation(build(load(config))), number, rendezvous(port, number, address), device
    )
    try:
        made.rendezvous()
    except BaseException:
        made.close()
        raise
    return made


@contextmanager
def alone(config, number=0):
    """A worker without others."""
    with hosting([number]) as (port,):
        made = joined_worker(config, port, number)
        try:
            yield made
        finally:
            made.close()


class OneProcess:
    """The engine of a process that is one worker. Each process runs its own coordinator."""

    ahead_s, absent, failures, machines = 0.0, {}, (), {}
    event_queue = RunEngine.event_queue

    def __init__(self, worker, workers):
        self._worker, self.members = worker, tuple(range(workers))
        machines = dict.fromkeys(self.members, LOCAL)
        self._shared = SharedEvaluation(
            worker.experiment, self._call, lambda: machines, lambda *_: []
        )
        self.evaluate, self.average_model = self._shared.evaluate, self._shared.average_model
        self.evaluate_workers = self._shared.evaluate_workers

    def evaluate_ema(self, grace_s):
        return self._shared.evaluate(grace_s, ema=True)[0]

    def train(self, segment, ahead=()):
        self._shared.forget_mean()
        reports = [None] * len(self.members)
        dist.all_gather_object(reports, training.run_segments(self._worker, [segment])[0][0])
        return merge_workers(reports)

    def _call(self, method, *arguments, only=None):
        answers = [None] * len(self.members)
        dist.all_gather_object(answers, [method(self._worker, *arguments)])
        return dict(enumerate(answers))
