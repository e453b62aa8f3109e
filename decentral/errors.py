"""Errors for users. Each message states the rule, what came instead, and what to do.

The command line turns them into exit codes.
"""

from types import ModuleType
from typing import Any


class UserError(ValueError):
    """The input is wrong, and nothing was started. The command line exits with 2.

    `key` is the config key that is wrong, such as "topology.name". The message begins with it.
    """

    def __init__(self, message: str, key: str | None = None):
        super().__init__(f"{key}: {message}" if key else message)
        self.message = message
        self.key = key


class RunError(RuntimeError):
    """A run has started and cannot go on. The command line exits with 1."""


class WorkerError(RunError):
    """A worker failed or died during a run. The message names worker and step."""


class NodeError(RunError):
    """The machine of a worker lacks something. Raised on that worker; another machine may do."""


class StepError(RuntimeError):
    """Worker `rank` could not finish step `step`, counted from 0. Raised on that worker."""

    def __init__(self, rank: int, step: int, reason: str):
        super().__init__(f"worker {rank} at step {step}: {reason}")
        self.rank = rank
        self.step = step
        self.reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        return StepError, (self.rank, self.step, self.reason)


class PeerError(StepError):
    """An exchange with other workers has failed, for example because one of them has died.

    peer: the worker at its other end; None for an all-reduce.
    remaining_s: how much longer the worker would have waited for the others.
    """

    def __init__(
        self, rank: int, step: int, peer: int | None, reason: str, remaining_s: float = 0.0
    ):
        super().__init__(rank, step, reason)
        self.peer = peer
        self.remaining_s = remaining_s

    def __reduce__(self) -> tuple[Any, ...]:
        return PeerError, (self.rank, self.step, self.peer, self.reason, self.remaining_s)


def require_attribute(owner: Any, name: str) -> Any:
    """Return an attribute that belongs to another library's internals.

    Call this before assigning such an attribute. If the library has renamed it, the assignment
    would succeed and have no effect.

    Args:
        owner: A module, class or object of that library.
        name: The name of the attribute.

    Raises:
        RunError: If `owner` has no such attribute.
    """
    if not hasattr(owner, name):
        named = owner if isinstance(owner, type | ModuleType) else type(owner)
        raise RunError(
            f"decentral requires the attribute {name} of {named.__name__}, but the installed"
            " version of that library does not have it; upgrade decentral, or install the version"
            " that decentral's constraints.txt lists"
        )
    return getattr(owner, name)


def set_existing(owner: Any, **values: Any) -> None:
    """Assign attributes of another library's object, after checking that they exist."""
    for name in values:
        require_attribute(owner, name)
    for name, value in values.items():
        setattr(owner, name, value)


def first_line(error: BaseException) -> str:
    """The first line of an error's message, to be quoted in a message of decentral."""
    return str(error).strip().split("\n")[0]
