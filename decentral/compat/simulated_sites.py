"""Converts the checkpoints of simulated sites, which are runs with `over`, to today's form.

Release 0.2 had other rules for rounds, called format 1, and releases up to 0.14 kept them for its
runs. Such a run keeps all its tensors, but its open rounds restart: the steps that were sent to
them enter each worker's next contribution. Later releases only lack some fields of a site.
"""

import json
import math
from collections.abc import Callable
from typing import Any

import torch

State = dict[str, Any]
Tagged = tuple[str, Any]  # (type name, content), as simulated/stacked.py stores an object

# Release 0.3 stored a list of values for each part of a site, in this order.
FIELDS_OF_0_3 = {
    "site": (
        *("turns", "unsent", "offered", "steps", "beats", "sites"),
        *("carried", "counted_lr", "stepped_s", "step_s", "again_s"),
    ),
    "roster": ("seen",),
    "standing": ("trouble", "lost", "late", "misses", "said", "warned_s"),
    "rounds": ("now", "saving", "upload_s", "download_s"),
    "fragment": ("state", "sent", "error", "messages"),
}


def differences(queue: Any) -> list[str]:
    """Describe what changes for a run whose coordinator has stored the state `queue`."""
    if _has_format_1(queue):
        return ["the sites restart their open rounds, which follow today's rules"]
    if isinstance(queue, dict) and not queue.get("has_last_round", True):
        return ["the sites contribute their remaining steps in a last round"]
    return []


def queue_state(queue: Any) -> Any:
    """Return today's form of a coordinator's stored `queue`. Other queues stay as they are."""
    if not isinstance(queue, dict):
        return queue
    if not _has_format_1(queue):
        return {key: value for key, value in queue.items() if key != "has_last_round"}
    now, workers = queue["time_s"], len(queue["of_each"])
    step_ends = {worker: time for time, _, kind, worker, *_ in queue["ahead"] if kind == "finish"}
    events = [(now, kind, worker) for kind in ("beat", "advance") for worker in range(workers)]
    events += [(now, "start", worker) for worker in range(workers) if worker not in step_ends]
    events += [(time, "finish", worker) for worker, time in step_ends.items()]
    ahead = [[time, order, kind, worker, 0] for order, (time, kind, worker) in enumerate(events)]
    kept = "of_each", "started", "finished", "counted", "time_s"
    return {key: queue[key] for key in kept} | {
        "ahead": sorted(ahead),  # a sorted list is a heap
        "planned": len(ahead),
        "blocked_s": [-1.0] * workers,
        "busy_s": [now] * workers,
        "calls": [0] * workers,
        "rounds": queue["open"],
    }


def _has_format_1(queue: Any) -> bool:
    return isinstance(queue, dict) and "there" in queue


def workers_state(state: State, read_queue: Callable[[], State]) -> State:
    """Return today's form of the simulator's stored `state`. Without sites, it stays as it is.

    `read_queue` returns the queue that the coordinator has stored in the same checkpoint.
    """
    if "bucket" in state:
        state = dict(state)
        parts = _parts_of_format_1(state, read_queue())
        run = json.dumps({"format": 2, "id": "0" * 12, "same": {}, "parameters": []})
        content = "bytes", torch.tensor([*run.encode()], dtype=torch.uint8)
        folders = _dict({"": _dict({"run.json": content})})
    elif "sites" not in state:
        return state
    elif state["sites"][0] == "list":
        (_, lists), folders = state["sites"][1]
        parts = _parts_of_0_3(lists, len(state["x"]))
    else:
        saved = state["sites"][1]
        parts = {key: fields for key, (_, fields) in saved["parts"][1].items()}
        folders = saved["folders"]
    for worker in range(len(state["x"])):
        no_pauses = {"recent_steps_s": _list([]), "catch_up_until_s": -math.inf}
        parts[f"{worker}/standing"] = no_pauses | parts[f"{worker}/standing"]
    tagged = {key: _dict(fields) for key, fields in parts.items()}
    return state | {"sites": _dict({"parts": _dict(tagged), "folders": folders})}


def _parts_of_0_3(lists: list[Tagged], workers: int) -> dict[str, State]:
    """Name the parts of all sites, and their fields."""
    names = ["site", "roster", "standing"]
    fragments = (len(lists) // workers - len(names)) // 2
    names += [f"{kind}/{n}" for kind in ("rounds", "fragment") for n in range(fragments)]
    keys = [f"{worker}/{name}" for worker in range(workers) for name in names]
    parts = {
        key: dict(zip(FIELDS_OF_0_3[key.split("/")[1]], values, strict=True))
        for key, (_, values) in zip(keys, lists, strict=True)
    }
    for worker in range(workers):
        parts[f"{worker}/site"]["peers"] = workers - 1
    return parts


def _parts_of_format_1(state: State, queue: State) -> dict[str, State]:
    """Remove the "bucket" from `state`, and return the fields of each part of each site.

    All sites continue from the newest outer model, so slow workers first apply the outer steps
    that they lack. Otherwise their next pseudo-gradients would undo these steps.
    """
    bucket = state.pop("bucket")
    state["x"] = state["x"].clone()
    finished, now = state["finished"].tolist(), queue["time_s"]
    workers, fragments = len(finished), len(bucket["outer"])
    places = state["x"].split([len(outer["outer_model"]) for outer in bucket["outer"]], dim=1)
    parts: dict[str, State] = {}
    unsent: list[list[Tagged]] = [[] for _ in finished]
    turns: list[list[Tagged]] = [[] for _ in finished]
    for fragment, models in enumerate(bucket["models"]):
        number = max(models)
        counted_steps = 0
        for worker, x in enumerate(places[fragment]):
            own_round = queue["rounds"][worker][fragment]
            sent, error = bucket["own"][worker][fragment]
            steps = finished[worker] - int(bucket["trained"][worker, fragment])
            turn_steps, _ = queue["turns"][worker][fragment]
            reference = models[own_round]
            if sent is not None:
                if own_round < number and worker in bucket["counted"][fragment][own_round]:
                    reference, error = sent
                else:
                    (_, sent_steps, *_), _ = bucket["sent"][fragment][own_round][worker]
                    steps += sent_steps
                    turn_steps += sent_steps
            if own_round < number:
                x.copy_(models[number] + (x - reference))
            counted_steps += finished[worker] - steps
            unsent[worker].append(_object("Work", steps=steps))
            turns[worker].append(_object("Turn", steps=turn_steps))
            parts[f"{worker}/fragment/{fragment}"] = {
                "state": _dict(bucket["outer"][fragment]),
                "sent": None,
                "error": error,
                "messages": _dict({}),
            }
        head = "Head", json.dumps({"number": number, "steps": counted_steps})
        for worker in range(workers):
            parts[f"{worker}/rounds/{fragment}"] = {
                "now": _object("Round", head=head, event_s=now),
                "saving": None,
                "upload_s": 0.0,
                "download_s": 0.0,
            }
    no_work = _list([_object("Work")] * fragments)
    for worker in range(workers):
        parts[f"{worker}/site"] = {
            "turns": _list(turns[worker]),
            "unsent": _list(unsent[worker]),
            "offered": no_work,
            "steps": finished[worker],
            "beats": 3,  # the sites have counted each other
            "sites": ("tuple", [float(workers)] * 2),
            "peers": workers - 1,
            "carried": no_work,
            "counted_lr": _list([None] * fragments),
            "stepped_s": now,
            "step_s": 0.0,
            "again_s": -math.inf,
        }
        parts[f"{worker}/roster"] = {"seen": _dict({})}
        parts[f"{worker}/standing"] = {
            "trouble": None,
            "lost": _dict({}),
            "late": None,
            "misses": _dict({}),
            "said": ("set", []),
            "warned_s": -math.inf,
        }
    return parts


def _dict(items: State) -> Tagged:
    return "dict", items


def _list(items: list[Any]) -> Tagged:
    return "list", items


def _object(kind: str, **fields: Any) -> Tagged:
    return kind, _dict(fields)
