"""Checks that all processes of a group were called with the same arguments.

`wrap` runs this check first. Without it, processes that disagree would train incorrectly without an
error, hang, or crash inside the backend. Values are exchanged through the store of the default
process group, which works with every backend and device, and reveals which processes are missing.
"""

import json
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

import torch
import torch.distributed as dist

from decentral.errors import UserError
from decentral.utils.units import first_few

MAX_LISTED = 4  # differences, or ranks with the same value, that an error message lists
LEAVING_S = 5.0  # how long rank 0 waits for the other ranks to read the result


def find_disagreement(local: Mapping[str, Any] | str, timeout_s: float) -> str | None:
    """Compare settings across the processes of the default group, and describe the differences.

    All processes must call this the same number of times.

    Args:
        local: This process's settings by name. Values that are not JSON-serializable are compared
            by type only. Alternatively a string that says why this process cannot continue, which
            all processes then report.
        timeout_s: How long to wait for the other processes.

    Returns:
        The same description on all processes, or None if they agree.
    """
    difference = _gather_and_combine(local, _difference, timeout_s)
    if difference is not None:
        _leave_together()
    return difference


def differing(*settings: Mapping[str, Any]) -> list[str]:
    """Return the keys whose values differ between the mappings. A missing key counts as None."""
    names = dict.fromkeys(name for each in settings for name in each)
    return [
        name for name in names if any(each.get(name) != settings[0].get(name) for each in settings)
    ]


def gather(value: Any, timeout_s: float) -> list[Any]:
    """Gather a JSON-serializable value from each process of the default group, ordered by rank.

    Raises:
        UserError: If a process does not call this within `timeout_s`.
    """
    values = _gather_and_combine(value, lambda values: values, timeout_s)
    if isinstance(values, str):
        _leave_together()
        raise UserError(f"all ranks must call this, but {values}")
    return values


def _gather_and_combine(local: Any, combine: Callable[[list[Any]], Any], timeout_s: float) -> Any:
    """Gather the `local` values of all processes, and return `combine(values)` on each.

    Returns an error text instead if a process does not call this within `timeout_s`, or if any
    `local` is a string. A string is the reason why its process cannot continue.
    """
    store = default_store()
    rank, n = dist.get_rank(), dist.get_world_size()
    call = store.add(f"decentral/calls/{rank}", 1)
    keys = [f"decentral/{call}/{other}" for other in range(n)]
    result_key = f"decentral/{call}/answer"
    store.set(keys[rank], json.dumps(local, default=lambda value: type(value).__name__))
    # Only rank 0 reads all values, or the load on the store would grow quadratically. If rank 0 is
    # missing, the other ranks compute the result, and the first one written is used.
    answered = wait_for_keys(store, keys if rank == 0 else [result_key], timeout_s)
    if rank == 0 or not answered:
        missing = [other for other, key in enumerate(keys) if not store.check([key])]
        if missing:
            result = f"{_ranks(missing)} did not do so within {timeout_s:g} s"
        else:
            values = [json.loads(store.get(key)) for key in keys]
            reasons = [
                f"rank {other} refuses: {value}"
                for other, value in enumerate(values)
                if isinstance(value, str)
            ]
            result = first_few(reasons, MAX_LISTED, "; ") if reasons else combine(values)
        store.compare_set(result_key, "", json.dumps(result))
    return json.loads(store.get(result_key))


def _leave_together() -> None:
    """Make rank 0 wait until the other ranks have read the result of the last gather.

    Call this before raising an error: rank 0 may host the store, which closes when it exits.
    """
    store = default_store()
    rank, n = dist.get_rank(), dist.get_world_size()
    call = int(store.add(f"decentral/calls/{rank}", 0))
    store.set(f"decentral/{call}/{rank}/left", "1")
    if rank == 0:
        keys = [f"decentral/{call}/{other}" for other in range(n)]
        wait_for_keys(store, [f"{key}/left" for key in keys if store.check([key])], LEAVING_S)


def default_store() -> dist.Store:
    """Return the store of the default process group."""
    return dist.distributed_c10d._get_default_store()


def wait_for_keys(store: dist.Store, keys: list[str], timeout_s: float) -> bool:
    """Wait until `store` has all `keys`, and return False on timeout.

    Unlike `store.wait`, this can be interrupted with Ctrl-C.
    """
    end = time.monotonic() + timeout_s
    pause_s = 0.001
    while not store.check(keys):
        if time.monotonic() > end:
            return False
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.1)
    return True


def _difference(calls: list[dict[str, Any]]) -> str | None:
    """Describe the differences in `calls`, one dict of settings per rank, or return None."""
    differences = []
    for name in differing(*calls):
        ranks: dict[str, list[int]] = {}  # by value
        for rank, settings in enumerate(calls):
            value = json.dumps(settings[name]) if name in settings else "missing"
            ranks.setdefault(value, []).append(rank)
        values = [f"{value} on {_ranks(holders)}" for value, holders in ranks.items()]
        differences.append(f"{name} is {first_few(values, MAX_LISTED, ' but ')}")
    return first_few(differences, MAX_LISTED, "; ") or None


def _ranks(ranks: list[int]) -> str:
    """Format ranks for a message, as in "ranks 1, 3"."""
    return ("rank " if len(ranks) == 1 else "ranks ") + first_few(ranks, MAX_LISTED)


@contextmanager
def without_timeout(group: Any, device: torch.device) -> Iterator[None]:
    """Let all processes of `group` leave the block together, however long some of them take.

    Meanwhile, a thread answers the other processes, so only a dead process causes a timeout. The
    block itself must not use `group`. `device` is a device whose tensors `group` can send.
    """
    has_left = threading.Event()

    def answer() -> None:
        while True:
            busy = torch.tensor(int(not has_left.wait(timeout=0.2)), device=device)
            dist.all_reduce(busy, group=group)
            if not busy:
                return

    with ThreadPoolExecutor(1) as thread:
        answering = thread.submit(answer)
        try:
            yield
        finally:
            has_left.set()
    answering.result()
