"""Lets the user's code evaluate in a single process of a worker that has several.

These processes form torch's default process group, and run each training step together. In an
evaluation they take different batches, or the same ones under FSDP, or only one of them works. A
collective in a loss or a metric would then wait forever, or count samples twice. The driver
has no default group, so it gets one if the user's code fails without.
"""

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch.distributed as dist

# Its functions keep the default group of the time of this import, so there must be none yet.
import torch.distributed.nn.functional  # noqa: F401

from decentral.config.schema import Config
from decentral.network.tcp.sockets import LOCAL, interface_of
from decentral.utils.environment import with_variables

_GROUPS_OF_ONE: WeakKeyDictionary[dist.ProcessGroup, Any] = WeakKeyDictionary()  # by default group


@contextmanager
def single_process() -> Iterator[None]:
    """Replace the default process group by one that contains only this process.

    FSDP is not affected, because it passes its group to each collective.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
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
    excepthook = sys.excepthook  # torch replaces it, to prefix each traceback with the rank
    try:
        with with_variables({"GLOO_SOCKET_IFNAME": interface_of(LOCAL)}):  # for this machine only
            dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    finally:
        sys.excepthook = excepthook
    try:
        return function()
    finally:
        dist.destroy_process_group()
