"""The driver of `launch`: runs the user's function on the workers and collects their records."""

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

import ray

from decentral.cluster.capacity import workers_to_start
from decentral.cluster.fork_server import LAUNCHED
from decentral.cluster.ray_cluster import connect
from decentral.cluster.shipping import Shipped
from decentral.cluster.worker_group import WorkerGroup, needs_of
from decentral.cluster.worker_handle import WorkerHandle
from decentral.launcher.process import ProcessSettings, train
from decentral.launcher.records import Records
from decentral.launcher.request import Request, naming_arguments
from decentral.records.progress import Watcher


class Driver:
    """A context manager that runs a function on the workers that a `Request` describes."""

    def __init__(self, function: Callable[[Any], Any], request: Request, watcher: Watcher):
        self._function = function
        self._request = request
        self._watcher = watcher
        self._records = Records(request, watcher)
        self._results: dict[int, Any] = {}

    def __enter__(self) -> "Driver":
        """Start or join the Ray cluster, and create the group that will manage the workers."""
        config = self._request.config
        with ExitStack() as stack:
            stays_connected = ray.is_initialized()
            with naming_arguments():
                # Preload a module that does not import Ray, which reads the environment on import.
                stack.push(connect(config.ray, config.workers, module=LAUNCHED))
                expected = workers_to_start(config)
            saves = config.checkpoint.every is not None
            remedy = "continue from the last checkpoint with resume" if saves else ""
            sent = Shipped((self._function, self._request, ProcessSettings.current()))
            shipped: Any = ray.put(sent)  # in a call, Ray replaces the reference by its value

            def begin(handle: WorkerHandle) -> None:
                handle.is_last = True
                handle.call(train, shipped)

            # A user's loop may select the GPU `rank % device_count()`, so it sees only its own.
            needs = replace(needs_of(config), shares_gpus=False)
            self._worker_group = WorkerGroup(
                needs, expected, begin, lambda: remedy, stays_connected
            )
            stack.callback(self._worker_group.close)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        """Stop the workers, and leave or shut down the cluster that `__enter__` connected to."""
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
        stopped_at: int | None = None
        worker_group.reserve()
        for worker in range(self._request.config.workers):
            worker_group.start(worker)
        while not self._is_done():
            self._forward_stop()
            for handle, message in worker_group.poll():
                kind = message.pop("kind")
                if kind == "begin":
                    self._records.begin(handle.incarnation, **message)
                elif kind == "stopped":
                    stopped_at = message["step"]
                else:
                    self._records.add(handle.incarnation, **message)
            members = [
                handle.incarnation for handle in worker_group.workers.values() if handle.has_state
            ]
            self._records.save_failures(worker_group.failures)
            self._records.write(members, worker_group.absent)
        if stopped_at is not None:
            raise KeyboardInterrupt(f"stopped after step {stopped_at}")

    def _forward_stop(self) -> None:
        """If the user has asked to stop, let the workers agree on their last step.

        Raises:
            KeyboardInterrupt: If the user has asked to stop and there is no directory to save to.
        """
        if not self._watcher.wants_stop():
            return
        if self._request.out is None:
            raise KeyboardInterrupt
        self._worker_group.request_stop()
        self._worker_group.decide_stop()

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
