"""A worker dies in each phase of a start, a resume and a join. No untrained model may count.

`Membership` and the engine's changes of workers are the real ones, on the scripted cluster. Every
model of the run is `RUN`, and a process that has not received it has `UNTRAINED`.
"""

from contextlib import contextmanager
from unittest import mock

import pytest

from decentral.config.reading import load
from decentral.core.coordinator.extensions import RunClock
from decentral.core.coordinator.membership import Membership
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.worker_start import join_rendezvous
from decentral.engines.coordinator.run_coordinator import plan_of
from decentral.engines.experiment import build
from decentral.errors import WorkerError
from tests.helpers.scripted_cluster import Cluster, Worker, scripted

pytestmark = pytest.mark.slow

RUN, UNTRAINED = 6.0, -100.0


class Process(Worker):
    """Like a `ClusterWorker`, it gets no state from peers that have not begun."""

    has_begun = False

    @property
    def state(self):
        return self

    def build(self, number, is_late):
        self.number = number
        self.reach("start")
        self.x = UNTRAINED if is_late else self.cluster.initial

    def rendezvous(self):
        self.reach("rendezvous")
        self._elastic.rendezvous(may_join=True)

    def begin_together(self, assignment, root):
        self.reach("connected")

    def transfer_state(self, assignment, root):
        self.reach("transfer")
        self.has_begun = True

    def load(self):
        self.reach("load")
        self.x, self.has_begun = RUN, True

    def step(self):
        self.has_begun = True
        return self.x


class DrivenCluster(Cluster):
    """Its new workers wait for the driver's call to join, as in `decentral run`."""

    initial = RUN

    def _new_worker(self, worker, incarnation):
        return Process(self, worker, incarnation)

    def _begin(self, handle):
        handle.call(Process.build, handle.worker, bool(self.group.members))


class ScriptedEngine(RayEngine):
    def __init__(self, cluster):
        self._worker_group = group = cluster.group
        self._begin = cluster._begin
        self._evaluation = mock.Mock()
        self._error, self._last_members, self._sent, self._sent_before = None, (), {}, 0
        workers = [*group.workers]
        group.wait_for(workers)
        group.rendezvous(workers, join_rendezvous)
        self._call_members(Process.reach, "check")


class Run:
    def __init__(self, cluster, config):
        self.cluster = cluster
        self.engine = ScriptedEngine(cluster)
        experiment = build(config)
        self.membership = Membership(plan_of(experiment), self.engine, RunClock(config.workers))

    def resume(self, state):
        self.membership.restore(state, lambda sources: self.engine._call_members(Process.load))

    def step(self, step):
        """Admit all replacements, and return the models with which the members take `step`."""
        self.cluster.group.wait_for([*self.cluster.group.workers])
        self.membership.update(step, step)
        return {worker: x for worker, (x,) in self.engine._call_members(Process.step).items()}


@pytest.fixture
def start(small):
    """A context that starts a `Run` of `workers` with the scripted `deaths`."""

    @contextmanager
    def start(workers, *deaths, policy="replace", initial=RUN):
        config = load(small | {"workers": workers, "on_worker_failure": policy})
        faults = [("die", worker, moment, 0) for worker, moment in deaths]
        with (
            mock.patch.object(DrivenCluster, "initial", initial),
            scripted(*faults, workers=workers, on_failure=policy, kind=DrivenCluster) as cluster,
        ):
            yield Run(cluster, config)

    return start


@pytest.fixture
def saved(start):
    """Returns the state of a run of `workers`, of which only `members` were left."""

    def saved(workers, members=None):
        with start(workers) as run:
            state = run.membership.state() | {"drawn": 8}
        return state | {"members": members or state["members"]}

    return saved


def assert_all_get_the_state(run, step, workers):
    assert {*run.step(step).values()} == {RUN}
    assert run.step(step + 1) == dict.fromkeys(range(workers), RUN)


START = ["start", "rendezvous", "connected", "check"]


@pytest.mark.parametrize("worker", [0, 2])
@pytest.mark.parametrize("phase", START)
@pytest.mark.nightly_except("connected-0")
def test_after_a_death_in_a_start_all_workers_have_the_initial_model(start, phase, worker):
    with start(3, (worker, phase)) as run:
        assert_all_get_the_state(run, 0, 3)


RESUMES = {"same": (3, 3), "fewer": (4, 3), "more": (2, 3), "gap": (3, 3, [0, 2])}


@pytest.mark.parametrize(
    ("resume", "phase", "worker"),
    [
        *[(name, phase, 0) for name in RESUMES for phase in [*START, "load"]],
        *[("more", phase, i) for phase in ("check", "transfer", "state") for i in (1, 2)],
        ("fewer", "load", 2),
    ],
)
@pytest.mark.nightly_except("fewer-load-0", "more-load-0", "same-check-0", "more-state-1")
def test_after_a_death_in_a_resume_all_workers_have_the_saved_model(
    start, saved, resume, phase, worker
):
    before, workers, *members = RESUMES[resume]
    state = saved(before, *members)
    with start(workers, (worker, phase), initial=UNTRAINED) as run:
        run.resume(state)
        assert_all_get_the_state(run, 8, workers)


@pytest.mark.parametrize("failed_replacements", [0, 2])
def test_another_worker_loads_the_only_state_if_its_worker_has_died(
    start, saved, failed_replacements
):
    state = saved(3, [0])
    with start(3, (0, "check"), initial=UNTRAINED) as run:
        group = run.cluster.group
        for _ in range(failed_replacements):  # after two, the next must wait
            group.drop(group.workers[0], "died")
        run.resume(state)
        run.cluster.clock.sleep(10)
        assert_all_get_the_state(run, 8, 3)


def test_a_run_that_may_shrink_does_not_restart_a_worker_that_dies_in_a_resume(start, saved):
    state = saved(4)
    with start(3, (1, "load"), policy="shrink", initial=UNTRAINED) as run:
        run.resume(state)
        assert run.step(8) == {0: RUN, 2: RUN}


def test_a_resume_fails_if_only_untrained_workers_are_left(start, saved):
    state = saved(2, [0])
    with (
        start(2, (0, "load"), initial=UNTRAINED) as run,
        pytest.raises(WorkerError, match="no workers are left"),
    ):
        run.resume(state)


@pytest.mark.parametrize("worker", [0, 2], ids=["member", "new"])
@pytest.mark.parametrize("phase", ["rendezvous", "transfer", "state"])
@pytest.mark.nightly_except("state-member")
def test_after_a_death_in_a_join_all_workers_have_the_model(start, phase, worker):
    with start(3, (2, "check")) as run:
        run.step(0)
        run.cluster.faults.append(("die", worker, phase, 0))
        assert_all_get_the_state(run, 1, 3)


def start_join_in_which_worker_0_dies(run, members, new):
    """The driver notices the death while it waits for the workers to answer."""
    run.step(0)
    run.cluster.faults.append(("die", 0, "call", 0))
    run.cluster.group.workers[0].call(Process.reach, "call")
    run.engine.regroup(members, new)


def test_the_replacement_of_a_member_that_dies_before_a_join_is_new_too(start):
    with start(3) as run:
        start_join_in_which_worker_0_dies(run, [0, 1, 2], new=[2])
        assert_all_get_the_state(run, 1, 3)


def test_a_join_fails_if_the_last_worker_with_the_model_dies(start):
    with start(2) as run, pytest.raises(WorkerError, match="no workers are left"):
        start_join_in_which_worker_0_dies(run, [0, 1], new=[1])
