"""Runs the points of a sweep in this process."""

from decentral.analysis.sweeps.job import Job, Outcome, run


class InProcess:
    """A Runner of this process, that keeps what it was asked to run."""

    slots = 2

    def __init__(self):
        self.jobs: list[Job] = []
        self._under_way: list[Job] = []

    def start(self, job):
        assert len(self._under_way) < self.slots
        self.jobs.append(job)
        self._under_way.append(job)

    def wait(self, timeout_s):
        job = self._under_way.pop(0)
        return [Outcome(job, run(job, threads=1))]

    def close(self):
        self._under_way = []
