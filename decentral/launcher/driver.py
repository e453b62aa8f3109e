"""The driver of `launch`: it lets workers run the user's function, and keeps their records."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import ray

from decentral.cluster.fork_server import LAUNCHED
from decentral.cluster.ray_cluster import connect, workers_to_start
from decentral.cluster.worker_group import Crew, Island, needs_of
from decentral.launcher.process import train
from decentral.launcher.records import Records
from decentral.launcher.request import Request, naming_arguments
from decentral.records.progress import Watcher


class Driver:
    """Runs a function on the workers of a `request`, inside `with`."""

    def __init__(self, function: Callable[[Any], Any], request: Request, watcher: Watcher):
        self._function, self._request, self._watcher = function, request, watcher
        self._records = Records(request, watcher)
        self._results: dict[int, Any] = {}

    def __enter__(self) -> "Driver":
        config, say = self._request.config, self._watcher.say
        with ExitStack() as stack:
            stays = ray.is_initialized()
            with naming_arguments():
                # Without Ray, which reads the environment when it is imported.
                stack.push(connect(config.ray, config.workers, say=say, module=LAUNCHED))
                expected = workers_to_start(config)
            saves = config.checkpoint.every is not None
            remedy = "continue from the last checkpoint with resume" if saves else ""
            function = ray.put(self._function)

            def begin(island: Island) -> None:
                island.is_last = True
                island.call(train, function, self._request)

            self._crew = Crew(needs_of(config), expected, begin, say, lambda: remedy, stays)
            stack.callback(self._crew.close)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *error: Any) -> None:
        self._stack.__exit__(*error)

    def run(self) -> list[Any]:
        """Run to the end: what the first process of each worker returned, by worker."""
        crew, status, error = self._crew, "failed", {}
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
            self._records.close(status, crew.failures, crew.absent, **error)
            self._watcher.end()
        return [self._results[worker] for worker in sorted(self._results)]

    def _run(self) -> None:
        crew, organizer = self._crew, self._crew.organizer
        for worker in range(self._request.config.workers):
            crew.start(worker)
        while not self._is_done():
            organizer.stops = organizer.stops or self._wants_stop()
            for island, message in crew.turn():
                kind = message.pop("kind")
                if kind == "begin":
                    self._records.begin(island.life, **message)
                else:
                    self._records.add(island.life, **message)
            members = [island.life for island in crew.workers.values() if island.has_state]
            self._records.write(members, crew.absent)
        if organizer.has_stopped:
            raise KeyboardInterrupt(f"stopped after step {organizer.step}")

    def _wants_stop(self) -> bool:
        """Whether workers stop when they meet; raises KeyboardInterrupt if nothing is saved."""
        if not self._watcher.wants_stop():
            return False
        if self._request.out is None:
            raise KeyboardInterrupt
        self._crew.organizer.end_meeting()
        return True

    def _is_done(self) -> bool:
        """Whether all have finished, but for workers that were about to join."""
        islands = self._crew.workers.values()
        for island in islands:
            if 0 in island.answers:
                self._results[island.worker] = island.answers[0]
        trained = [island for island in islands if island.has_state] or islands
        return all(island.has_finished for island in trained)
