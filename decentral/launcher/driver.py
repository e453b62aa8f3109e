"""The driver of `launch`: runs the user's function on the workers and collects their records."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import ray

from decentral.engines.cluster.processes.call_errors import converting_ray_errors
from decentral.engines.cluster.processes.capacity import report_unused_gpus, workers_to_start
from decentral.engines.cluster.processes.draining import Drains
from decentral.engines.cluster.processes.fork_server import LAUNCHED
from decentral.engines.cluster.processes.ray_cluster import connect
from decentral.engines.cluster.processes.worker_group import WorkerGroup, needs_of
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.engines.cluster.shipping import Shipped
from decentral.errors import WorkerError
from decentral.launcher.equal_batches import EqualBatches
from decentral.launcher.process import train
from decentral.launcher.records import Records
from decentral.launcher.request import Request, naming_arguments
from decentral.launcher.worker import HAS_FAILED
from decentral.records.checkpoint_timer import CheckpointTimer
from decentral.records.progress import Watcher
from decentral.utils.messages import say
from decentral.wrapper.saving import folder as checkpoint_folder


class Driver:
    """A context manager that runs a function on the workers that a `Request` describes."""

    def __init__(self, function: Callable[[Any], Any], request: Request, watcher: Watcher):
        self._function = function
        self._request = request
        self._watcher = watcher
        self._records = Records(request, watcher)
        self._equal_batches = EqualBatches(request.config.workers)
        self._results: dict[int, Any] = {}
        self._stopped_at: int | None = None
        self._timer = CheckpointTimer(request.config.checkpoint)
        self._drains = Drains()
        self._saved_drains = self._drains.nodes  # those that were known at the last pause
        self._in_loop: set[str] = set()  # the incarnations of the workers in `worker.steps`
        self._paused: dict[str, float] = {}  # the seconds of those that have finished this pause

    @converting_ray_errors()
    def __enter__(self) -> Driver:
        config = self._request.config
        with ExitStack() as stack:
            stays_connected = ray.is_initialized()
            with naming_arguments():
                # Preload a module that does not import Ray, which reads the environment on import.
                stack.push(connect(config.ray, config.workers, module=LAUNCHED))
                expected = workers_to_start(config)
            report_unused_gpus(config.ray, "--gpus-per-worker 1")
            sent = Shipped((self._function, self._request))
            shipped: Any = ray.put(sent)  # in a call, Ray replaces the reference by its value

            def begin(handle: WorkerHandle) -> None:
                handle.is_last = True
                handle.call(train, shipped)

            needs = replace(needs_of(config), is_users_loop=True)
            self._worker_group = WorkerGroup(needs, expected, begin, self._remedy, stays_connected)
            stack.callback(self._worker_group.close)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        self._stack.__exit__(*error)

    def run(self) -> list[Any]:
        """Run the user's function on all workers; return each worker's result from process 0."""
        worker_group = self._worker_group
        status, error = "failed", {}
        try:
            self._run()
            status = "done"
        except KeyboardInterrupt:
            status = "stopped"
            raise
        except BaseException as raised:
            error = {"error": str(raised)}
            raise
        finally:
            self._records.close(status, worker_group.failures, worker_group.absent, **error)
            self._watcher.end()
        return [self._results[worker] for worker in sorted(self._results)]

    def _run(self) -> None:
        """Start the workers, and record their messages until they have finished or stopped."""
        worker_group = self._worker_group
        request = self._request
        worker_group.reserve()
        if request.out is not None and request.config.saves_after_worker_failure:
            worker_group.defer_stops()
        for worker in range(request.config.workers):
            worker_group.start(worker)
        while not self._is_done():
            self._forward_stop()
            for handle, message in worker_group.poll():
                self._receive(handle.incarnation, message)
            members = [handle for handle in worker_group.workers.values() if handle.has_state]
            incarnations = {handle.incarnation for handle in members}
            self._records.write(incarnations, worker_group.failures, worker_group.absent)
            if worker_group.stop_reason is not None and not incarnations & self._in_loop:
                break  # the healthy workers have saved, or have nothing to save
            if request.out is not None:
                self._drains.poll([handle.node for handle in members])
                self._pause_to_save(incarnations & self._in_loop)
        if worker_group.stop_reason is not None:
            raise WorkerError("; ".join(filter(None, [worker_group.stop_reason, self._remedy()])))
        if self._stopped_at is not None:
            raise KeyboardInterrupt(f"stopped after step {self._stopped_at}")

    def _receive(self, incarnation: str, message: dict[str, Any]) -> None:
        kind = message.pop("kind")
        if kind == "begin":
            if not self._records.has_begun:
                self._timer.restart()
                if self._request.resumes:
                    say(f"resuming from step {message['step']}")
                if self._request.out is not None:
                    say(f"run directory: {self._request.out}")
            self._in_loop.add(incarnation)
            self._records.begin(incarnation, **message)
        elif kind == "end":
            self._in_loop.discard(incarnation)
        elif kind == "batches":
            self._equal_batches.add(**message)
        elif kind == "paused":
            self._paused[incarnation] = message["seconds"]
        elif kind == "stopped":
            self._stopped_at = message["step"]
        else:
            self._records.add(incarnation, **message)

    def _forward_stop(self) -> None:
        """If the run must end, let the workers agree on their last step.

        Raises:
            KeyboardInterrupt: If the user has asked to stop and there is no directory to save to.
        """
        worker_group = self._worker_group
        if self._watcher.wants_stop() and self._request.out is None:
            raise KeyboardInterrupt
        if worker_group.stop_reason is not None:
            worker_group.write_note(HAS_FAILED, worker_group.stop_reason)
            worker_group.stops.stop()
        elif self._watcher.wants_stop() or self._drains.ends_run:
            worker_group.stops.stop()
        worker_group.decide_stop()

    def _pause_to_save(self, training: set[str]) -> None:
        """Request a pause if a checkpoint is due. End it when all `training` workers are ready."""
        worker_group = self._worker_group
        has_new_drain = self._drains.nodes != self._saved_drains
        if worker_group.stops.is_open:
            if self._paused and self._paused.keys() >= training:
                self._timer.add_pause(max(self._paused.values()))  # the others wait for the slowest
                self._paused.clear()
                worker_group.end_pause()
                worker_group.is_in_a_hurry = False
        elif training and (self._timer.is_due or has_new_drain):
            self._timer.restart()
            self._saved_drains = self._drains.nodes
            worker_group.stops.pause()
        worker_group.is_in_a_hurry |= has_new_drain

    def _remedy(self) -> str:
        """Return the advice for a run that a failure has ended, or "" if there is none."""
        request = self._request
        if request.out is None or checkpoint_folder.find(request.checkpoint) is None:
            return ""
        return "continue from the last checkpoint with resume"

    def _is_done(self) -> bool:
        """Store the workers' return values so far, and return whether all have finished.

        Workers that are still waiting to join the run are ignored, unless no worker has joined yet.
        """
        handles = self._worker_group.workers.values()
        for handle in handles:
            if 0 in handle.answers:
                self._results[handle.worker] = handle.answers[0]
        trained = [handle for handle in handles if handle.has_state] or handles
        return all(handle.has_finished for handle in trained)
