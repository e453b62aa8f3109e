"""Lets the user's code evaluate in a single process of a worker that has several.

These processes form torch's default process group, and run each training step together. In an
evaluation they take different batches, or the same ones under FSDP, or only one of them works. A
collective in a loss or a metric would then wait forever, or count samples twice. The driver
has no default group, so it gets one if the user's code fails without.
"""

import os
import sys
import traceback
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

# Its functions keep the default group of the time of this import, so there must be none yet.
import torch.distributed.nn.functional  # noqa: F401
from torch.overrides import TorchFunctionMode

from decentral.config.schema import Config
from decentral.errors import UserError, first_line
from decentral.network.tcp.sockets import LOCAL, interface_of

RULE = (
    "each process evaluates in a default process group of its own, so do not store a group or its"
    " size; pass no `group`, and call get_world_size() and get_rank() in each pass"
)
_GROUPS_OF_ONE: WeakKeyDictionary[dist.ProcessGroup, Any] = WeakKeyDictionary()  # by default group


@contextmanager
def single_process() -> Iterator[None]:
    """Replace the default process group by one that contains only this process.

    FSDP is not affected, because it passes its group to each collective.
    """
    if not _has_other_processes():
        yield
        return
    world = dist.group.WORLD
    assert world is not None, "it has several processes"
    if world not in _GROUPS_OF_ONE:
        ranks = [dist.get_rank()]
        _GROUPS_OF_ONE[world] = dist.new_group(
            ranks, backend="gloo", use_local_synchronization=True
        )
    dist.group.WORLD = _GROUPS_OF_ONE[world]
    try:
        yield
    finally:
        dist.group.WORLD = world


def retry_in_group[T](function: Callable[[], T], config: Config) -> T:
    """Call `function`, which runs the user's code. If it fails, call it in a group of one process.

    Workers on Ray have a default process group, so the user's code may require one. Code that works
    without a group never sees this one, and the user's own group is never replaced.
    """
    try:
        return function()
    except Exception:
        if config.engine != "ray" or dist.is_initialized():
            raise
    with _default_group_of_one():
        return function()


@contextmanager
def _default_group_of_one() -> Iterator[None]:
    """Initialize a temporary default process group, which no other machine can reach."""
    excepthook = sys.excepthook  # torch replaces it, to prefix each traceback with the rank
    interface = os.environ.get("GLOO_SOCKET_IFNAME")
    os.environ["GLOO_SOCKET_IFNAME"] = interface_of(LOCAL)
    try:
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    finally:
        sys.excepthook = excepthook
        del os.environ["GLOO_SOCKET_IFNAME"]
        if interface is not None:
            os.environ["GLOO_SOCKET_IFNAME"] = interface
    try:
        yield
    finally:
        dist.destroy_process_group()


def checking_collectives() -> AbstractContextManager[Any]:
    """Return a context for trials, which refuses collectives that bypass `single_process`."""
    return _CheckingCollectives() if _has_other_processes() else nullcontext()


def _has_other_processes() -> bool:
    return dist.is_initialized() and dist.get_world_size() > 1


class _CheckingCollectives(TorchFunctionMode):
    """Raises UserError if a collective of the user's code fails, or involves other processes."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__module__", None) != dist.all_reduce.__module__ or _is_in_fsdp():
            return func(*args, **kwargs)
        if (size := dist.get_world_size(kwargs.get("group"))) > 1:
            raise UserError(f"{func.__name__} uses a group of {size} processes, but {RULE}")
        try:
            return func(*args, **kwargs)
        except (RuntimeError, ValueError) as error:
            raise UserError(f"{func.__name__} fails ({first_line(error)}); {RULE}") from error


def _is_in_fsdp() -> bool:
    """Return whether FSDP is among the callers. Its hooks return before the user's layers run."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(None))
    return any(name.startswith("torch.distributed.fsdp") for name in modules)
