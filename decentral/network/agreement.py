"""Checks that all processes of a group were called with the same arguments.

`wrap` calls it first. Otherwise processes that disagree would train wrongly without an error, wait
for ever, or crash inside the backend. They compare through the store that initialised the group. It
works with every backend and device, and shows which processes are missing.
"""

import json
import time
from collections.abc import Callable, Mapping
from typing import Any

import torch.distributed as dist

from decentral.errors import UserError

MAX_LISTED = 4  # differences, and ranks with the same value, in one message
LEAVING_S = 5.0  # how long rank 0 waits for the others to read the answer


def find_disagreement(own: Mapping[str, Any] | str, timeout_s: float) -> str | None:
    """A description of what differs between the processes, the same on all; None if nothing does.

    All processes of the default group must call it, equally often.

    own: names and values. Values that JSON cannot hold are compared by type only. Or the reason why
        this process cannot continue, for the others to report.
    timeout_s: how long to wait for the others.
    """
    difference = _ask(own, _difference, timeout_s)
    if difference is not None:
        _leave_together()
    return difference


def differing(*settings: Mapping[str, Any]) -> list[str]:
    """The names whose values are not the same in all mappings. One that is missing is None."""
    names = dict.fromkeys(name for own in settings for name in own)
    return [
        name for name in names if any(own.get(name) != settings[0].get(name) for own in settings)
    ]


def gather(own: Any, timeout_s: float) -> list[Any]:
    """The value of each process of the default group, by rank. JSON must be able to hold them.

    Raises UserError if a process does not call it in time.
    """
    values = _ask(own, lambda values: values, timeout_s)
    if isinstance(values, str):
        _leave_together()
        raise UserError(f"all ranks must call this, but {values}")
    return values


def _ask(own: Any, answer: Callable[[list[Any]], Any], timeout_s: float) -> Any:
    """What `answer` makes of the values of all processes.

    If a process is missing or gives a text, which is why it cannot continue, a text about that.

    Rank 0 answers for all: if everyone did, the store's work would grow with the square of their
    number. If rank 0 is missing, the others answer. The first answer counts for everyone.
    """
    store, rank, n = default_store(), dist.get_rank(), dist.get_world_size()
    call = store.add(f"decentral/calls/{rank}", 1)
    keys = [f"decentral/{call}/{other}" for other in range(n)]
    key = f"decentral/{call}/answer"
    store.set(keys[rank], json.dumps(own, default=lambda value: type(value).__name__))
    answered = _wait(store, keys if rank == 0 else [key], timeout_s)
    if rank == 0 or not answered:
        missing = [other for other, of in enumerate(keys) if not store.check([of])]
        if missing:
            result = f"{_ranks(missing)} did not do so within {timeout_s:g} s"
        else:
            values = [json.loads(store.get(of)) for of in keys]
            refused = {rank: value for rank, value in enumerate(values) if isinstance(value, str)}
            told = [f"rank {rank} refuses: {why}" for rank, why in refused.items()]
            result = _listed(told, "; ") if refused else answer(values)
        store.compare_set(key, "", json.dumps(result))
    return json.loads(store.get(key))


def _leave_together() -> None:
    """Before an error: the store may live in rank 0, which is about to end."""
    store, rank, n = default_store(), dist.get_rank(), dist.get_world_size()
    call = int(store.add(f"decentral/calls/{rank}", 0))
    store.set(f"decentral/{call}/{rank}/left", "1")
    if rank == 0:
        here = [f"decentral/{call}/{other}" for other in range(n)]
        _wait(store, [f"{key}/left" for key in here if store.check([key])], LEAVING_S)


def default_store() -> dist.Store:
    """The store that initialised the default group."""
    return dist.distributed_c10d._get_default_store()


def _wait(store: dist.Store, keys: list[str], timeout_s: float) -> bool:
    """Whether the store has all keys in time. Unlike `store.wait`, Ctrl-C can interrupt it."""
    end, pause_s = time.monotonic() + timeout_s, 0.001
    while not store.check(keys):
        if time.monotonic() > end:
            return False
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, 0.1)
    return True


def _difference(calls: list[dict[str, Any]]) -> str | None:
    """What differs between the values of the ranks; None if nothing does."""
    differences = []
    for name in differing(*calls):
        ranks: dict[str, list[int]] = {}  # by value
        for rank, own in enumerate(calls):
            value = json.dumps(own[name]) if name in own else "missing"
            ranks.setdefault(value, []).append(rank)
        values = [f"{value} on {_ranks(those)}" for value, those in ranks.items()]
        differences.append(f"{name} is {_listed(values, ' but ')}")
    return _listed(differences, "; ") or None


def _ranks(ranks: list[int]) -> str:
    return ("rank " if len(ranks) == 1 else "ranks ") + _listed([str(rank) for rank in ranks], ", ")


def _listed(parts: list[str], separator: str) -> str:
    more = [f"{len(parts) - MAX_LISTED} more"] if len(parts) > MAX_LISTED else []
    return separator.join(parts[:MAX_LISTED] + more)
