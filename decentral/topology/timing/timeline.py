"""The timeline of a run on the simulated clock: who computed, exchanged, and waited for whom.

`record.timeline` turns it on. Perfetto (ui.perfetto.dev) and chrome://tracing open the file, which
is in the Trace Event Format, with a track for each worker.
"""

import json
from pathlib import Path
from typing import Any, NamedTuple

from decentral.records.run_directory import write_atomically

# Process ids in the trace. Exchanges that overlap with computation have their own tracks.
WORKERS, OVERLAPPED = 0, 1


class Slice(NamedTuple):
    """One activity of a worker: compute, wait, exchange or all-reduce."""

    worker: int
    kind: str
    step: int
    start_s: float
    end_s: float
    facts: dict[str, Any]  # shown with the slice, such as whom it waits for
    hidden: bool = False  # an exchange while the worker computes


class Timeline:
    """Collects the activities of the workers in the first `steps` steps."""

    def __init__(self, steps: int):
        self.slices: list[Slice] = []
        self._steps = steps
        self._first: int | None = None

    def covers(self, step: int) -> bool:
        """Return whether `step` is recorded. The recording begins at the first call's `step`."""
        if self._first is None:
            self._first = step
        return step < self._first + self._steps

    def add(self, slice: Slice) -> None:
        """Record the activity `slice`, unless its duration is zero."""
        if slice.end_s > slice.start_s:
            self.slices.append(slice)

    def trace(self) -> dict[str, Any]:
        """Return the timeline in the Trace Event Format, with times in microseconds."""
        names = {WORKERS: "workers", OVERLAPPED: "exchanges behind compute"}
        tracks = sorted({(OVERLAPPED if s.hidden else WORKERS, s.worker) for s in self.slices})
        processes = sorted({process for process, _ in tracks})
        events = [
            _metadata_event("process_name", process, 0, name=names[process])
            for process in processes
        ]
        for process, worker in tracks:
            events.append(_metadata_event("thread_name", process, worker, name=f"worker {worker}"))
            # Viewers sort tracks by name otherwise: 10 before 2.
            events.append(_metadata_event("thread_sort_index", process, worker, sort_index=worker))
        for slice in self.slices:
            events.append(
                {
                    "name": slice.kind,
                    "cat": slice.kind,
                    "ph": "X",
                    "ts": slice.start_s * 1e6,
                    "dur": (slice.end_s - slice.start_s) * 1e6,
                    "pid": OVERLAPPED if slice.hidden else WORKERS,
                    "tid": slice.worker,
                    "args": {"step": slice.step} | slice.facts,
                }
            )
        return {"traceEvents": events, "displayTimeUnit": "ms"}

    def write(self, path: Path) -> None:
        """Write the trace. An interrupted write leaves no partial file."""
        write_atomically(path, json.dumps(self.trace()).encode())


def _metadata_event(kind: str, process: int, thread: int, **facts: Any) -> dict[str, Any]:
    """Return a Trace Event Format entry that names or orders a track. `facts` are its args."""
    return {"name": kind, "ph": "M", "pid": process, "tid": thread, "args": facts}
