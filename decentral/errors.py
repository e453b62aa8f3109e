"""Errors for users. Each message states the rule, the received value and the remedy.

The command line turns these errors into exit codes.
"""

import re
from types import ModuleType
from typing import Any

WITHOUT_NCCL = "Set ray.backend=gloo to train without NCCL"
# Errors of a GPU that the program has caused. It would cause them on any other GPU too.
PROGRAM_FAULTS = re.compile(
    "device-side assert|out of memory|invalid (argument|configuration|device ordinal)|BLAS_STATUS"
)


class UserError(ValueError):
    """The input is invalid, and nothing was started. The command line exits with code 2.

    Args:
        message: The rule, the received value and the remedy.
        key: The invalid config key, such as "topology.name". It is prepended to the message.
    """

    def __init__(self, message: str, key: str | None = None):
        super().__init__(f"{key}: {message}" if key else message)
        self.message = message
        self.key = key


class RunError(RuntimeError):
    """A run has started and cannot continue. The command line exits with code 1.

    Attributes:
        metrics: The records so far, as in `Result`, if the run has no directory. Otherwise None.
        best_model: Likewise, the best model so far.
    """

    metrics: Any = None
    best_model: Any = None


class WorkerError(RunError):
    """A worker failed or died during a run. The message names the worker and the step."""


class EvaluationError(RunError):
    """An evaluation has failed. The workers and their models are intact."""


class OwnEvaluationError(RunError):
    """A task's `evaluate` has failed, which ends the run. The workers can still save."""


class EvaluationInterrupted(Exception):
    """A request to stop the run has ended an evaluation early. A resume repeats the evaluation."""


class NodeError(RunError):
    """A worker's machine lacks a requirement. Raised on that worker; another machine may work."""


class StepError(RuntimeError):
    """A worker could not finish a step. Raised on that worker.

    Args:
        rank: The rank of the worker.
        step: The step that failed, counted from 0.
        reason: A description of the failure.
    """

    def __init__(self, rank: int, step: int, reason: str):
        super().__init__(f"worker {rank} at step {step}: {reason}")
        self.rank = rank
        self.step = step
        self.reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        return StepError, (self.rank, self.step, self.reason)


class PeerError(StepError):
    """An exchange with other workers failed, for example because one of them died.

    Args:
        rank: The rank of the worker that raises the error.
        step: The step that failed, counted from 0.
        peer: The worker at the other end of the exchange, or None for an all-reduce.
        reason: A description of the failure.
        remaining_s: The seconds that remained of the timeout when the exchange failed.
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


def is_connection_loss(error: BaseException) -> bool:
    """Return whether the death of another process may have caused this error of torch."""
    words = "gloo/", "NCCL", "Connection reset", "Connection closed", "Broken pipe", "TCPStore"
    return isinstance(error, RuntimeError) and any(word in str(error) for word in words)


def is_device_fault(error: BaseException | None) -> bool:
    """Return whether `error`, or an error that led to it, may mean that a GPU is broken.

    The process cannot use its GPU again after most of these errors, such as an ECC error. An
    unknown error of the GPU counts as a fault, because replacing one worker costs little.
    """
    while error is not None:
        text = first_line(error)
        # Errors of cuBLAS and of CUDA's driver are plain RuntimeErrors.
        is_of_device = type(error).__name__ == "AcceleratorError" or (
            isinstance(error, RuntimeError) and re.match("(CUDA|HIP)( driver)? error", text)
        )
        if is_of_device:
            return not PROGRAM_FAULTS.search(text)
        error = error.__context__
    return False


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, for quoting in another message."""
    return str(error).strip().split("\n")[0]


class StorageError(Exception):
    """A file could not be written, read or used."""
