"""Per-worker metrics for Ray's dashboard. The run's metrics are in records/loggers/ray.py."""

import math

import numpy as np

from decentral.core.segment import Report, Segment
from decentral.records.loggers.ray import Gauges

WORKER_GAUGES = {
    "loss": "training loss, mean over the steps since the last record",
    "consensus_distance": "||x_i - mean|| before the averaging",
    "bytes_sent": "bytes sent since the start",
    "step_s": "seconds of a step, mean since the last record",
    "compute_s": "seconds in the gradient",
    "wait_s": "seconds in exchanges",
}


class WorkerGauges:
    """The dashboard gauges of one worker, updated whenever the run records metrics."""

    def __init__(self, run: str, worker: int):
        self._gauges = Gauges({"run": run, "worker": str(worker)})
        self._sums, self._steps = np.zeros(4), 0

    def show(self, segment: Segment, report: Report, seconds: float) -> None:
        """Add the loss and timings of the step range `segment`, which took `seconds`, to sums.

        If the run records metrics after these steps, publish the per-step means and reset the sums.
        """
        assert report.compute_s is not None, "cluster workers measure their compute time"
        assert report.wait_s is not None, "cluster workers measure their waiting time"
        measured = (report.loss[0], seconds, report.compute_s[0], report.wait_s[0])
        self._sums += measured
        self._steps += report.stop - segment.start
        is_complete = report.deviation is not None or report.sketch is not None
        if not (segment.record and is_complete and self._steps):
            return
        loss, *times = self._sums / self._steps
        distance = math.nan if report.deviation is None else math.sqrt(report.deviation[0])
        values = loss, distance, report.bytes_sent, *times
        for (name, text), value in zip(WORKER_GAUGES.items(), values, strict=True):
            self._gauges.set(f"worker_{name}", f"of a worker: {text}", float(value))
        self._sums, self._steps = np.zeros(4), 0

    def close(self) -> None:
        self._gauges.close()
