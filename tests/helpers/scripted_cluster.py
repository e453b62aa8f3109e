"""A worker group in one process, whose workers fail at chosen steps and whose clock is manual.

The worker group, the rendezvous, the elastic group and the timeouts are the real ones. Threads
stand for Ray's actors, a dict for the network, and one number for the model.
"""

import threading
from bisect import insort
from collections import defaultdict
from concurrent.futures import Future
from contextlib import contextmanager, nullcontext
from itertools import count
from types import SimpleNamespace
from unittest import mock

import torch.distributed as dist
from ray.exceptions import RayActorError

from decentral.engines.cluster.processes.ray_processes import Needs
from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.errors import PeerError
from decentral.network.peer import Left
from decentral.network.rendezvous.control_channel import ControlChannel
from decentral.network.rendezvous.group import ElasticGroup
from decentral.network.rendezvous.rendezvous import RendezvousClient
from decentral.network.timeout import FixedTimeout
from decentral.utils.messages import sent_to
from tests.helpers.manual_clock import LockstepClock

PERIOD = 4
STEP_S = 1.0
STALLS_S = 35.0
THREADS = "worker", "decentral-alerts", "decentral-heartbeat"
NEVER_S = 3600.0  # a timeout that no test reaches


class Killed(RuntimeError):
    """Ends the threads of a process."""


class Cluster:
    """Workers that run local SGD, and the threads that stand for `RayProcesses`.

    faults: (action, worker, moment, step), each of which happens once. The action is "die", "hang",
        "vanish" (with its machine), or "stall" (for STALLS_S). The moment is "start", "prepare",
        "join", "step", "average" (when only worker 0 has the message), "state" (its transfer
        after a rendezvous) or "call" (any call without exchanges).
    step_s: the duration of each worker's steps.
    room: for so many workers.
    nodes: of workers, if they tell them. free_nodes: others that have room.
    starts: (worker, node, time) of each start.
    said: what the worker group tells the user.
    broken: the failed exchanges, sorted, as (worker, step, the event that ended the wait).
    """

    def __init__(self, workers, faults, timeout_s, room, **needs):
        self.clock = LockstepClock(lambda thread: thread.name in THREADS)
        self.store = dist.HashStore()
        self.faults, self.timeout_s, self._room = [*faults], timeout_s, room
        self.said, self.broken, self.mail = [], [], defaultdict(dict)
        self._has_begun, self.starts, self.silent = False, [], []
        self.nodes, self.free_nodes = defaultdict(str), []
        self.step_s = defaultdict(lambda: STEP_S)
        needs = Needs(workers, [1] * workers, cpus=4, gpus=0, timeout_s=timeout_s, **needs)
        self.group = WorkerGroup(needs, room, self._begin, clock=self.clock, processes=self)
        for worker in range(workers):
            self.group.start(worker)

    def _begin(self, handle):
        handle.call(Worker.join)

    def train(self, steps, on_poll=lambda: None):
        """Let the present workers train up to a step. Returns the model of each that is left."""
        handles = self.group.workers.values()
        while not self._has_begun:
            list(self.group.poll())
            self._has_begun = sum(h.has_state and h.is_idle for h in handles) == self._room
        present = [handle.worker for handle in handles if handle.has_state]
        answers = self.group.ask(present, Worker.train, steps, phase="training", on_poll=on_poll)
        return {worker: model for worker, (model,) in answers.items()}

    def admit(self):
        """Hold a rendezvous between two calls, at which new workers join."""
        handles = self.group.workers
        while not all(handle.is_waiting or handle.has_state for handle in handles.values()):
            list(self.group.poll())
        present = [worker for worker, handle in handles.items() if handle.has_state]
        new = [handle for handle in handles.values() if not handle.has_state]
        self.group.ask(present, Worker.join)
        while any(handles.get(each.worker) is each and not each.is_idle for each in new):
            list(self.group.poll())

    # What `RayProcesses` does.

    def open_store(self):
        return self.store

    def start(self, worker, incarnation):
        self.starts.append((worker, self.nodes[worker], self.clock.now()))
        return [self._new_worker(worker, incarnation)]

    def _new_worker(self, worker, incarnation):
        return Worker(self, worker, incarnation)

    def rename(self, names):
        pass

    def move(self, worker, avoided):
        free = [node for node in self.free_nodes if node not in avoided]
        if free:
            self.nodes[worker] = free[0]
        return bool(free)

    def vanished(self):
        found, self.silent = self.silent, []
        return found

    def wait(self, calls, timeout_s):
        self.clock.sleep(timeout_s)
        assert self.clock.now() < NEVER_S / 4, "nothing has ended a wait"
        return [call for call in calls if call.done()]

    def result(self, call):
        return call.result()

    def is_reserved(self, worker):
        return worker < self._room

    def free_resources(self):
        return {"CPU": 2}

    def kill(self, actors):
        for actor in actors:
            actor.is_alive = False
            actor.heartbeat._clock = actor.heartbeat.gate._clock = actor  # its `sleep` raises

    def close(self):
        while self.clock.threads:
            self.clock.sleep(0)


class Worker:
    """An actor, and the trainee of an elastic group. A step adds its number to its model."""

    has_begun = True  # the start of a run needs no special treatment

    def __init__(self, cluster, number, incarnation):
        self.cluster, self.number, self._incarnation = cluster, number, incarnation
        self.is_alive, self.steps, self.x = True, 0, 0.0
        self.call = SimpleNamespace(remote=self._call_in_thread)
        store = Store(self)
        channel = ControlChannel(store, f"{incarnation}/0")
        if node := cluster.nodes[number]:
            channel.send(kind="here", node=node, pid=1)
        self.client = RendezvousClient(0, channel, store, store, clock=cluster.clock)
        self.heartbeat = self.client.heartbeat
        self.heartbeat.timeout = FixedTimeout(cluster.timeout_s, cluster.clock)
        self.heartbeat.start(store, channel.name)
        self._elastic = Group(self.client, self)

    def _call_in_thread(self, function, *arguments):
        answer = Future()

        def run():
            try:
                self.sleep(0)
                with self.heartbeat.working():
                    answer.set_result(function(self, *arguments))
            except Killed:
                answer.set_exception(RayActorError())
            except Exception as error:
                answer.set_exception(error)

        threading.Thread(target=run, name="worker", daemon=True).start()
        self.cluster.clock.settle()
        return answer

    def sleep(self, seconds):
        self.cluster.clock.sleep(seconds)
        self.require_alive()

    def require_alive(self):
        if not self.is_alive:
            raise Killed

    def reach(self, moment):
        """Die or hang, if the script says so."""
        for action in ("die", "hang", "vanish", "stall"):
            if (fault := (action, self.number, moment, self.steps)) in self.cluster.faults:
                self.cluster.faults.remove(fault)
                if action == "stall":
                    return self.sleep(STALLS_S)
                self.is_alive = action != "die"
                self.cluster.silent += [self._incarnation] * (action == "vanish")
                while True:
                    self.sleep(0)
        return None

    def prepare(self):
        """What a new worker of `decentral run` does before the driver asks it to join."""

    def join(self):
        while not self.cluster.is_reserved(self.number):
            self.sleep(0)
        self.reach("start")
        if self.cluster.nodes[self.number]:
            self.sleep(STEP_S)  # in which the driver learns its node
            self.reach("prepare")
        self._elastic.rendezvous(may_join=True)

    def train(self, steps):
        elastic = self._elastic
        while self.steps < steps and not self.heartbeat.gate.stops_before(self.steps):
            self.reach("step")
            self.sleep(self.cluster.step_s[self.number])
            self.x += self.number
            self.steps += 1
            if self.steps % PERIOD == 0:
                self._average("average")
                if self.has_failed():
                    elastic.owes_average = True
                    elastic.alone_until = elastic.alone_until or self.steps
            if elastic.alone_until == self.steps:
                elastic.rendezvous(may_join=False)
        return self.x

    def _average(self, moment, without=()):
        models = self._elastic.comm.gather(self.x, moment)
        counted = [x for worker, x in models.items() if worker not in without]
        if counted:
            self.x = sum(counted) / len(counted)

    def plan_connection(self, assignment):
        return SimpleNamespace(backend="gloo", comm=Comm(self, assignment))

    def switch_to(self, assignment, comm):
        self.steps = assignment.step

    def transfer_state(self, assignment, root):
        if self.number in assignment.new and assignment.step:
            self.reach("join")
            if self.client.has_failure:  # the others have closed their connections meanwhile
                self._elastic.comm.leave(self.steps)

    def change_workers(self, assignment, root):
        if assignment.averages or assignment.new:
            self._average("state", without=assignment.new)

    def repeat_average(self, is_owed):
        """Only count the average, because `change_workers` gives the mean to all workers."""
        if is_owed and not self.has_failed():
            self._elastic.comm.bytes_sent += 1

    def has_failed(self):
        return self._elastic.comm.failure is not None

    def on_any_process(self, value):
        return value


class Group(ElasticGroup):
    """An elastic group that opens no process group."""

    def _connect(self, assignment, plan):
        return plan.comm


class Store:
    """A worker's connection to the store. It waits by the manual clock."""

    def __init__(self, worker):
        self._worker = worker

    def __getattr__(self, name):
        self._worker.require_alive()
        return getattr(self._worker.cluster.store, name)

    def wait(self, keys, timeout):
        while not self.check(keys):
            self._worker.sleep(0)


class Comm:
    """Stands for the `PeerComm` of one rendezvous.

    A failed worker closes no connection, as if its machine had vanished. So only the driver or the
    timeout can end a wait for it.
    """

    def __init__(self, worker, assignment):
        self._worker, self._assignment, self._exchanges = worker, assignment, count()
        self.failure = None
        self.bytes_sent = 0

    def gather(self, value, moment):
        """The value of each member, or nothing if the exchange fails."""
        worker, members, timeout = (
            self._worker,
            self._assignment.members,
            self._worker.heartbeat.timeout,
        )
        if self.failure is not None:
            return {}
        mail, exchange = worker.cluster.mail, (self._assignment.number, next(self._exchanges))
        for member in members:
            mail[exchange, member][worker.number] = value
            worker.reach(moment)
        with timeout:
            while len(received := mail[exchange, worker.number]) < len(members):
                if worker.client.has_failure or not timeout.remaining_s:
                    event = "closed" if timeout.remaining_s else "timeout"
                    insort(worker.cluster.broken, (worker.number, worker.steps, event))
                    self.failure = PeerError(0, worker.steps, None, event, timeout.remaining_s)
                    return {}
                worker.sleep(0)
        self.bytes_sent += 1
        return received

    def share(self, value, root, step):
        """The root's `has_begun`, which is all that the elastic group shares."""
        handle = self._worker.cluster.group.workers.get(self._assignment.members[root])
        return value if handle is None else handle.actors[0].has_begun

    def doing(self, purpose):
        return nullcontext()

    def leave(self, step):
        self.failure = self.failure or Left(0, step, None, "left")

    def close(self):
        pass


@contextmanager
def scripted(*faults, workers=3, timeout_s=NEVER_S, room=None, kind=Cluster, **needs):
    """A `Cluster`, or its subclass `kind`. At the end, all its faults must have happened."""
    cluster = kind(workers, faults, timeout_s, room or workers, **needs)
    try:
        with sent_to(cluster.said.append):
            yield cluster
    finally:
        # The server would wait in real time for threads that only the manual clock wakes.
        with mock.patch("decentral.network.rendezvous.rendezvous_server.LEAVING_S", 0):
            cluster.group.close()
    assert not cluster.faults
