"""A run on Ray that goes on in a thread, while a test lets its workers fail."""

import os
import signal
from contextlib import contextmanager

from decentral.config.reading import load
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.worker_start import on_worker
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.utils.messages import sent_to
from decentral.utils.wall_clock import REAL_TIME


class Running:
    """A run on Ray, and its messages."""

    def __init__(self, config, clock, lines):
        self.lines = lines
        self.engine = RayEngine(build(load(config)), clock)
        self.experiment = self.engine.experiment
        self.coordinator = RunCoordinator(self.experiment, self.engine)
        self._segments = self.coordinator.records()
        self.records = []

    def until(self, step):
        """Run to the end of the segment that contains `step`."""
        while self.coordinator.step < step:
            record = next(self._segments)
            if record is not None:
                self.records.append(record)

    def end(self):
        self.until(self.experiment.config.steps)
        assert next(self._segments, "over") == "over"
        every = self.experiment.config.record.every
        assert [r["step"] for r in self.records] == list(
            range(every, self.experiment.config.steps + 1, every)
        )

    def on(self, worker, function, *arguments):
        """Call a function in the worker's process, with its ClusterWorker."""
        return self.engine._worker_group.ask([worker], on_worker, function, *arguments)[worker][0]

    def pid(self, worker):
        return self.engine._worker_group.workers[worker].pid

    def kill(self, worker):
        os.kill(self.pid(worker), signal.SIGKILL)

    def at_each_turn(self, act):
        """Call `act` with the present workers, by number, whenever the driver polls them."""
        group = self.engine._worker_group
        turn = group.poll

        def hooked():
            act(group.workers)
            return turn()

        group.poll = hooked


@contextmanager
def running(config, clock=REAL_TIME, **changes):
    # Segment by segment, so that the workers hear of what a test does between two before the next.
    options = {"ahead_s": 0} | changes.pop("ray", {})
    with sent_to((lines := []).append):
        run = Running(config | {"engine": "ray", "ray": options} | changes, clock, lines)
        try:
            yield run
        finally:
            run.engine.close()
