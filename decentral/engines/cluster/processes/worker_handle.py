"""The driver's handle to one worker: its processes, and the state of its current call."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.cluster.processes.call_errors import CallError, converting_ray_errors
from decentral.errors import StepError
from decentral.network.rendezvous.rendezvous_server import Participant


@dataclass
class WorkerHandle(Participant):
    """The driver's handle to a worker and its processes.

    Attributes:
        actors: The Ray actor of each process.
        calls: Maps Ray's reference to each pending call to the index of its process.
        answers: The results of the current call, by process.
        is_last: Whether the current call is the worker's last.
        failure: The time and the description of the first error in one of the processes.
        started_at: The time at which the worker was started.
        is_replacement: Whether the worker replaces a failed worker.
        is_spread: Whether the worker's processes are on several machines.
        joined_at: The time at which the worker began to train with its peers.
    """

    actors: list[Any] = field(default_factory=list)
    calls: dict[Any, int] = field(default_factory=dict)
    answers: dict[int, Any] = field(default_factory=dict)
    is_last: bool = False
    failure: tuple[float, CallError] | None = None
    started_at: float = 0.0
    is_replacement: bool = False
    is_spread: bool = False
    joined_at: float | None = None

    def call[*Ts](self, function: Callable[[ProcessActor, *Ts], Any], *arguments: *Ts) -> None:
        """Start `function(process, *arguments)` on each process, without waiting for it."""
        self.answers = {}
        self.is_idle = False
        calls = (actor.call.remote(function, *arguments) for actor in self.actors)
        with converting_ray_errors():
            self.calls = {call: process for process, call in enumerate(calls)}

    @property
    def busy_processes(self) -> list[str]:
        """The names of the processes that have not returned from the current call."""
        return [f"{self.incarnation}/{process}" for process in self.calls.values()]

    @property
    def has_answered(self) -> bool:
        """Whether all processes have returned from the current call."""
        return len(self.answers) == len(self.actors)

    @property
    def is_over(self) -> bool:
        """Whether all processes have returned from the call, or one has returned a `StepError`.

        After such an error the other processes block on the failed process and never return.
        """
        return self.has_answered or self.step_error is not None

    @property
    def step_error(self) -> StepError | None:
        """The error that a process has returned from its steps, or None."""
        lasts = (
            answer[-1] for answer in self.answers.values() if isinstance(answer, tuple) and answer
        )
        return next((last for last in lasts if isinstance(last, StepError)), None)
