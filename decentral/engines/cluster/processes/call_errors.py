"""Decides what an exception of a worker or of Ray means for a run.

A failure of a worker or its machine is handled as `on_worker_failure` says. An error in the user's
code stops the run, and so does any other error, because nothing suggests that a replacement would
help. `WorkerGroup` acts on the decision, and lets the healthy workers save before a run ends.
"""

import importlib.util
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import NamedTuple

import torch.distributed as dist
from ray import exceptions

from decentral.config.user_code import has_user_frame, user_traceback
from decentral.errors import (
    NodeError,
    StepError,
    WorkerError,
    first_line,
    is_connection_loss,
    is_device_fault,
)

ON_ALL_NODES = (
    "install it on all machines, start from a folder that they share, or let Ray send this folder:"
    " ray job submit --working-dir . -- decentral ..."
)
NO_KERNEL = "no kernel image is available"  # CUDA's error for code that was built for other GPUs
GET_KERNELS = (
    "install a build of torch, and of any CUDA extension, that supports this GPU. Torch's own"
    " builds require Turing (T4, RTX 20) or newer, and driver 580. A recent GPU may require a"
    " build for a newer CUDA"
)
# Ray raises these if a process has exited, or if its answer was lost with its machine.
PROCESS_IS_GONE = (
    exceptions.RayActorError,
    exceptions.WorkerCrashedError,
    exceptions.NodeDiedError,
    exceptions.OutOfMemoryError,
    exceptions.ObjectLostError,
)
PROCESS_HAS_NO_PLACE = (
    exceptions.ActorUnschedulableError,
    exceptions.TaskUnschedulableError,
    exceptions.ActorPlacementGroupRemoved,
    exceptions.TaskPlacementGroupRemoved,
)


class Cause(Enum):
    """What is at fault."""

    USER_CODE = auto()
    WORKER = auto()  # its process, its GPU or its machine
    OTHER = auto()


class CallError(NamedTuple):
    """The failure of a call to a worker's process.

    Attributes:
        description: The error, worded to follow the worker's name.
        cause: What is at fault.
        has_died: Whether the process has exited, or has lost its GPU.
        is_node_specific: Whether the machine lacks something, so that another machine may work.
        missing: The module that could not be imported, if that is the cause.
    """

    description: str
    cause: Cause
    has_died: bool = False
    is_node_specific: bool = False
    missing: str | None = None


def of_process(error: Exception, processes: int) -> CallError:
    """Classify an exception in one of the `processes` of a worker. Call this in that process."""
    if is_device_fault(error):
        line = _root_line(error)
        if NO_KERNEL in line:  # a replacement would have the same build and the same GPU
            description = f"cannot use its GPU: {line}; {GET_KERNELS}"
            return CallError(description, Cause.OTHER, is_node_specific=True)
        return CallError(f"has a fault of its GPU: {line}", Cause.WORKER, True)
    if isinstance(error, NodeError):
        return CallError(str(error), Cause.WORKER, is_node_specific=True)
    if isinstance(error, StepError):
        return CallError(f"failed at step {error.step}: {error.reason}", Cause.USER_CODE)
    has_lost_driver = isinstance(error, dist.DistNetworkError)
    if has_lost_driver or (processes > 1 and is_connection_loss(error)):
        return CallError(f"lost a connection: {_summary(error)}", Cause.WORKER)
    cause = Cause.USER_CODE if has_user_frame(error) else Cause.OTHER
    return CallError(f"failed: {user_traceback(error)}", cause, missing=missing_module(error))


def of_ray(error: Exception) -> CallError:
    """Classify an exception that Ray has raised in the driver instead of a call's result."""
    if isinstance(error, exceptions.RayTaskError):  # outside of the call, as in pickling its result
        return CallError(f"failed: {error}", Cause.OTHER)
    if isinstance(error, exceptions.RayActorError) and error.actor_init_failed:
        return CallError(f"cannot start: {error}", Cause.WORKER)
    if isinstance(error, exceptions.OutOfMemoryError):
        return CallError("died, because its machine ran out of memory", Cause.WORKER, True)
    if isinstance(error, PROCESS_IS_GONE):
        return CallError("died", Cause.WORKER, has_died=True)
    if isinstance(error, PROCESS_HAS_NO_PLACE):
        return CallError(f"has lost its resources: {_summary(error)}", Cause.WORKER)
    if isinstance(error, exceptions.RuntimeEnvSetupError):
        return CallError(f"cannot start: {error}", Cause.WORKER, is_node_specific=True)
    return CallError(f"failed in Ray: {type(error).__name__}: {error}", Cause.OTHER)


def in_run(error: CallError, has_begun: bool, is_new: bool) -> CallError:
    """Revise a classification with what only the driver knows.

    Args:
        error: The result of `of_process` or `of_ray`.
        has_begun: Whether the first workers have connected to each other.
        is_new: Whether the worker has not joined the others yet.
    """
    if error.missing is not None and _has_module(error.missing):
        advice = _import_advice(error.missing)
        error = CallError(f"cannot import {error.missing}, {advice}", Cause.WORKER, False, True)
    if has_begun and is_new:  # the same code has worked on the other workers
        return error._replace(cause=Cause.WORKER)
    if error.is_node_specific and not has_begun:  # the user can still correct the setup at no cost
        return error._replace(cause=Cause.OTHER)
    return error


def describe_driver_error(error: Exception) -> str:
    """Describe an unexpected exception that the driver has met while it managed the workers."""
    if isinstance(error, exceptions.RayError):
        return f"a request to Ray has failed: {type(error).__name__}: {error}"
    return f"managing the workers has failed: {user_traceback(error)}"


@contextmanager
def converting_ray_errors() -> Iterator[None]:
    """Convert an exception of Ray within the context into WorkerError."""
    try:
        yield
    except exceptions.RayError as error:
        raise WorkerError(describe_driver_error(error)) from error


def is_from_ray(error: BaseException) -> bool:
    """Return whether `converting_ray_errors` has raised `error`."""
    return isinstance(error.__cause__, exceptions.RayError)


def missing_module(error: BaseException | None) -> str | None:
    """Return the name of the module whose failed import led to `error`, or None."""
    while error is not None and not isinstance(error, ModuleNotFoundError):
        error = error.__context__
    return None if error is None else error.name


def _has_module(name: str) -> bool:
    try:
        return importlib.util.find_spec(name) is not None
    except ImportError, ValueError:
        return False


def _import_advice(name: str) -> str:
    """Return why a worker cannot import the driver's module `name`, and the remedy."""
    file = getattr(sys.modules.get(name), "__file__", None)
    if file is None or _is_on_import_path(name):
        return f"which only the driver's machine has; {ON_ALL_NODES}"
    return (
        f"which the driver has loaded from {file}: workers import modules by name, and sys.path has"
        " no module of this name. Keep the module's folder in sys.path and import it under the name"
        " of its file, or send its code to the workers: call"
        f" ray.cloudpickle.register_pickle_by_value(sys.modules[{name!r}]) before the run"
    )


def _is_on_import_path(name: str) -> bool:
    """Return whether an import would find the module `name` if `sys.modules` lacked it."""
    package = name.rpartition(".")[0]
    path = getattr(sys.modules.get(package), "__path__", []) if package else None
    finders = [finder for finder in sys.meta_path if hasattr(finder, "find_spec")]
    return any(finder.find_spec(name, path) is not None for finder in finders)


def _summary(error: BaseException) -> str:
    return f"{type(error).__name__}: {first_line(error)}"


def _root_line(error: BaseException) -> str:
    """Return the first line of the innermost device fault that has led to `error`."""
    while error.__context__ is not None and is_device_fault(error.__context__):
        error = error.__context__
    return first_line(error)
