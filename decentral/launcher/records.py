"""The output of a launched run: its run directory, and the records for loggers."""

import math
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from decentral.config.reading import load
from decentral.core.coordinator.columns import Record, bytes_of_absent
from decentral.core.coordinator.failures import Failure
from decentral.errors import RunError
from decentral.launcher.request import Request
from decentral.records.progress import Watcher
from decentral.records.summary import summary_of
from decentral.records.writer import RecordWriter


class Records:
    """Combines the values that workers log into records, and passes them to `watcher`."""

    def __init__(self, request: Request, watcher: Watcher):
        self.config = request.config
        self._watcher = watcher
        self._writer = RecordWriter(request.out)
        self._parameters = 0  # the number of trained parameters
        # step -> incarnation of a worker -> (bytes sent so far, logged values)
        self._logged: dict[int, dict[str, tuple[int, Mapping[str, float]]]] = {}
        self._sent: dict[str, int] = {}  # up to the last record; includes failed workers
        self._sent_at_start: dict[str, Sequence[int]] = {}  # see `begin`
        self._recorded_at_start = 0  # `bytes_sent` of the last record before the run resumed
        self._resumes_at_record = False  # whether that record is of the checkpoint's step
        self._step = -1  # of the last record; -1 until training begins
        self._started = self._began = time.monotonic()

    @property
    def has_begun(self) -> bool:
        """Whether a worker has entered a training loop."""
        return self._step >= 0

    def begin(
        self,
        incarnation: str,
        step: int,
        steps: int,
        sent: Sequence[int],
        chosen: Mapping[str, Any],
        parameters: int,
    ) -> None:
        """Register that a worker has entered a training loop.

        Args:
            incarnation: Identifies the worker. A replacement has a new incarnation.
            step: The step at which the worker starts.
            steps: The step at which the loop ends.
            sent: The bytes that the worker had sent at its last periodic record, and until now.
            chosen: The optimizer, algorithm and topology of the loop, as config sections.
            parameters: The number of trained parameters.
        """
        self._sent_at_start.setdefault(incarnation, sent)
        is_first = not self.has_begun
        if not is_first and steps <= self.config.steps:
            return
        self._watcher.begin(steps, step)  # from now on, a signal ends the run with a checkpoint
        self.config = load(self.config, {**chosen, "steps": steps})
        if not is_first:  # the function has entered a further loop
            if self._writer.directory is not None:
                self._writer.directory.save_config(self.config)
            return
        self._step = step
        self._parameters = parameters
        self._began = time.monotonic()
        self._start_s = self._began - self._started
        self._writer.open_loggers(self.config)
        self._writer.start(self.config, step)
        for last in self._writer.records[-1:]:
            self._began -= last["time_s"] or 0
            self._recorded_at_start = int(last.get("bytes_sent") or 0)
            self._resumes_at_record = last["step"] == step

    def add(self, incarnation: str, step: int, sent: int, values: Mapping[str, float]) -> None:
        """Store the `values` that a worker has logged at `step`, and its total bytes `sent`."""
        if step > self._step:  # ignore late values for steps that are already written
            _, earlier = self._logged.setdefault(step, {}).get(incarnation, (0, {}))
            self._logged[step][incarnation] = sent, {**earlier, **values}

    def write(
        self, members: Collection[str], failures: Sequence[Failure], absent: Mapping[str, int]
    ) -> None:
        """Write the metrics of each step up to the latest step that all `members` have logged.

        `absent` holds the counts of lost and waiting workers, which are added to each record. The
        run's final step is left to `close`, because user code may log more after its loop. The
        worker `failures` so far are saved too.
        """
        self._writer.save_incidents(failures)  # in case the driver is killed
        complete = [step for step, by_worker in self._logged.items() if {*members} <= {*by_worker}]
        self._write(min(max(complete, default=0), self.config.steps - 1), absent)

    def close(
        self,
        status: str,
        failures: Sequence[Failure],
        absent: Mapping[str, int],
        **error: str,
    ) -> None:
        """Write the remaining records, including incomplete ones, and the run's summary.

        `status` is "done", "stopped" or "failed". `absent` holds the counts of lost and waiting
        workers, which are added to each record. `error` adds entries to the summary.
        """
        if not self.has_begun:
            return
        try:
            self._write(self.config.steps, absent)
            topology = self.config.topology
            summary = summary_of(
                self.config,
                status,
                time=self._time(failures),
                parameters=self._parameters,
                topology=topology and (topology.name or topology.file),
                final=self._writer.records[-1] if self._writer.records else None,
                failures=failures,
            )
            self._writer.finish(summary | error)
        except RunError:
            if not error:  # otherwise the caller raises the error that ended the run
                raise
        finally:
            self._writer.close_loggers(status)

    def _time(self, failures: Sequence[Failure]) -> dict[str, float]:
        """Return the seconds of each part of the run. The user's function is a single part."""
        rest_s = time.monotonic() - self._started - self._start_s
        recovery_s = min(rest_s, sum(failure.recovery_s for failure in failures))
        return {"start": self._start_s, "loop": rest_s - recovery_s, "recovery": recovery_s}

    def _write(self, newest: int, absent: Mapping[str, int]) -> None:
        """Write the records up to step `newest`, averaging each logged value over the workers."""
        of_present = sum(
            now if self._resumes_at_record else at_record
            for at_record, now in self._sent_at_start.values()
        )
        sent_by_absent = bytes_of_absent(self._recorded_at_start, of_present)
        for step in sorted(step for step in self._logged if step <= newest):
            self._step = step
            by_worker = self._logged.pop(step)
            self._sent |= {incarnation: sent for incarnation, (sent, _) in by_worker.items()}
            record: Record = {"step": step}
            for name in dict.fromkeys(name for _, values in by_worker.values() for name in values):
                numbers = [values[name] for _, values in by_worker.values() if name in values]
                finite = all(map(math.isfinite, numbers))
                record[name] = math.fsum(numbers) / len(numbers) if finite else None
            record |= {
                "step": step,
                "bytes_sent": sent_by_absent + sum(self._sent.values()),
                "time_s": time.monotonic() - self._began,
                "workers": len(by_worker),
                **absent,
            }
            self._writer.add(record)
            self._watcher.advance(step, record)
