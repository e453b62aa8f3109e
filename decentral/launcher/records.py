"""What a launched run leaves: its run directory, and the records that loggers get."""

import math
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any

from decentral.config.reading import load
from decentral.errors import RunError
from decentral.launcher.request import Request
from decentral.records.progress import Watcher
from decentral.records.run_directory import Record
from decentral.records.summary import summary_of
from decentral.records.writer import RecordWriter, bytes_of_absent


class Records:
    """Makes records of what the workers log, and shows them to `watcher`."""

    def __init__(self, request: Request, watcher: Watcher):
        self.config, self._watcher = request.config, watcher
        self._writer = RecordWriter(request.out, watcher.say)
        self._parameters = 0  # of the model
        # By step and the incarnation of a worker: the bytes that it has sent, and its numbers.
        self._logged: dict[int, dict[str, tuple[int, Mapping[str, float]]]] = {}
        self._sent: dict[str, int] = {}  # until the last record, also by workers that failed
        self._sent_at_start: dict[str, int] = {}  # more than 0 in a resumed run
        self._recorded_at_start = 0  # bytes in the last record before that
        self._step = -1  # of the last record; -1: nobody trains yet
        self._started = self._began = time.monotonic()

    def begin(
        self,
        incarnation: str,
        step: int,
        steps: int,
        sent: int,
        chosen: Mapping[str, Any],
        parameters: int,
    ) -> None:
        """A worker trains from `step` to `steps`, and has sent so many bytes before.

        chosen: what its loop has chosen, by the key of a config.
        """
        self._sent_at_start.setdefault(incarnation, sent)
        is_first = self._step < 0
        if not is_first and steps <= self.config.steps:
            return
        self._watcher.begin(steps, step)  # from now on, a signal ends the run with a checkpoint
        self.config = load(self.config, {**chosen, "steps": steps})
        if not is_first:  # the function has another loop
            if self._writer.directory is not None:
                self._writer.directory.save_config(self.config)
            return
        self._step, self._parameters, self._began = step, parameters, time.monotonic()
        self._writer.open_loggers(self.config)
        self._writer.start(self.config, step)
        for last in self._writer.records[-1:]:
            self._began -= last["time_s"] or 0
            self._recorded_at_start = int(last.get("bytes_sent") or 0)

    def add(self, incarnation: str, step: int, sent: int, values: Mapping[str, float]) -> None:
        """What a worker has logged at a step, and how many bytes it had sent by then."""
        if step > self._step:  # a worker that was behind may be late
            _, others = self._logged.setdefault(step, {}).get(incarnation, (0, {}))
            self._logged[step][incarnation] = sent, {**others, **values}

    def write(self, members: Collection[str], absent: Mapping[str, int]) -> None:
        """Write the steps that all members have logged.

        The last one is written in `close`, because a function may log more after its loop.
        """
        complete = [step for step, of in self._logged.items() if {*members} <= {*of}]
        self._write(min(max(complete, default=0), self.config.steps - 1), absent)

    def close(
        self,
        status: str,
        failures: Sequence[dict[str, Any]],
        absent: Mapping[str, int],
        **error: str,
    ) -> None:
        """Write what is left, also what only some workers have logged, and how the run has ended.

        status: done, stopped or failed.
        """
        if self._step < 0:
            return
        try:
            self._write(self.config.steps, absent)
            topology = self.config.topology
            summary = summary_of(
                self.config,
                status,
                seconds=time.monotonic() - self._started,
                parameters=self._parameters,
                topology=topology and (topology.name or topology.file),
                final=self._writer.records[-1] if self._writer.records else None,
                failures=failures,
            )
            self._writer.finish(summary | error)
        except RunError:
            if not error:  # else the caller raises what ended the run
                raise
        finally:
            self._writer.close_loggers(status)

    def _write(self, newest: int, absent: Mapping[str, int]) -> None:
        """Write the records up to the step `newest`."""
        sent_by_gone = bytes_of_absent(self._recorded_at_start, sum(self._sent_at_start.values()))
        for step in sorted(step for step in self._logged if step <= newest):
            self._step, of = step, self._logged.pop(step)
            self._sent |= {incarnation: sent for incarnation, (sent, _) in of.items()}
            record: Record = {"step": step}
            for name in dict.fromkeys(name for _, values in of.values() for name in values):
                numbers = [values[name] for _, values in of.values() if name in values]
                finite = all(map(math.isfinite, numbers))
                record[name] = math.fsum(numbers) / len(numbers) if finite else None
            record |= {
                "step": step,
                "bytes_sent": sent_by_gone + sum(self._sent.values()),
                "time_s": time.monotonic() - self._began,
                "workers": len(of),
                **absent,
            }
            self._writer.add(record)
            self._watcher.advance(step, record)
