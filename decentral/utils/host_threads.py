"""Controls the number of CPU threads that torch uses in this process."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import torch

from decentral.utils.resources import allowed_cores


@contextmanager
def host_threads(count: int | None) -> Iterator[None]:
    """Raise torch's number of CPU threads to `count` within the context.

    Nothing changes if `count` is None or not above the current number.
    """
    before = torch.get_num_threads()
    if count is None or count <= before:
        yield
        return
    torch.set_num_threads(count)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def own_cores() -> int | None:
    """Return this process's share of the CPU cores under torchrun, or None without torchrun.

    torchrun limits each process to one thread by default.
    """
    processes = os.environ.get("LOCAL_WORLD_SIZE")
    if processes is None or "TORCHELASTIC_RUN_ID" not in os.environ:
        return None
    return max(1, allowed_cores() // int(processes))
