"""Reads what earlier releases stored.

Release 5bfc166 gave its checkpoints no format number, and other names to some of what methods
remember. da9c37b stored what is stored today, but for the folders of `decentral.save` and of
`decentral launch`.
"""

import math
import os
from collections.abc import Callable, Mapping, Sequence
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

State = dict[str, Any]


# Runs and checkpoints


def is_launched(path: Path) -> bool:
    """Whether the folder is that of `launch` in da9c37b, which wrote records but no config."""
    return not os.path.lexists(path / "config.yaml") and (path / "metrics.jsonl").is_file()


def launched_config(name: str, records: Sequence[State]) -> State:
    """What is known of such a run."""
    steps = max((record["step"] for record in records), default=1)
    workers = max((record["workers"] for record in records), default=1)
    sections = dict.fromkeys(("task", "optimizer", "algorithm"), "unknown")
    return {"engine": "launch", "name": name, "steps": steps, "workers": workers, **sections}


def kept_split(partition: Any) -> dict[str, str]:
    """Changes of a config, so that a run of 5bfc166 that is resumed keeps the split of its data."""
    same = partition is None or partition.kind != "dirichlet"
    return {} if same else {"task.partition.kind": "dirichlet_5bfc166"}


def kept_rounds(stored: Mapping[str, Any]) -> dict[str, int]:
    """Changes of a config, so that a run through a bucket of a098c8f keeps the rules of its rounds.

    stored: the config in its checkpoint.
    """
    over = stored.get("over")
    return {"over.format": 1} if isinstance(over, Mapping) and "format" not in over else {}


def kept_reading(task: Any, version: str) -> dict[str, int]:
    """Return the config changes with which a run of 0.3.0 reads its table as it did then.

    Args:
        task: the `task` section of the run's config.
        version: the version that wrote the checkpoint.
    """
    has_file = task.name == "table" and task.options.get("file") is not None
    return {"task.reading": 1} if has_file and version == "0.3.0" else {}


def dirichlet(labels: Tensor, workers: int, seed: int, *, alpha: float) -> list[Tensor]:
    """The split of 5bfc166. The workers that drew last had to take what the others left."""
    rng, count = np.random.default_rng(seed), len(labels)
    shuffled = rng.permutation(count)
    found = labels.cpu().numpy()[shuffled]
    left = np.unique(found, return_counts=True)[1]
    classes = np.split(shuffled[np.argsort(found, kind="stable")], np.cumsum(left)[:-1])
    mixes = rng.dirichlet(alpha * left / left.sum(), size=workers)
    shards = [torch.empty(0)] * workers
    for worker in rng.permutation(workers):
        taken = np.zeros_like(left)
        while missing := count // workers + (worker < count % workers) - taken.sum():
            mix = np.where(left > taken, mixes[worker], 0.0)
            if mix.sum() < 1e-12:
                mix = (left - taken).astype(np.float64)
            taken = np.minimum(taken + rng.multinomial(missing, mix / mix.sum()), left)
        left -= taken
        own = [part[n : n + k] for part, n, k in zip(classes, left, taken, strict=True)]
        shards[worker] = torch.from_numpy(np.sort(np.concatenate(own)))
    return shards


PARTITIONS: dict[str, Callable[..., list[Tensor]]] = {"dirichlet_5bfc166": dirichlet}


def coordinator_state(content: State, latest: int) -> State:
    """The content of a checkpoint's coordinator.json, in the `latest` format if it is of a release.

    If 5bfc166 wrote it, its config is empty: the run directory has it.
    """
    try:
        content = content if "format" in content else _as_format_3(content)
    except (AttributeError, KeyError, TypeError, ValueError):  # it is of no release
        return content
    if content["format"] == 3:  # of da9c37b, where only the workers knew the bytes
        content = content | {"format": 4, "bytes_sent": 0}
    if content["format"] == 4:  # of a098c8f and b5c6b3f, which did not count rounds
        return content | {"format": latest, "rounds": [-1, -1]}
    return content


def _as_format_3(content: State) -> State:
    queue = content["queue"]
    if queue is not None:  # all workers waited for each other at the end of a segment
        begun, now = queue["begun"], [queue["time_s"]] * len(queue["begun"])
        total = sum(begun)
        queue = {"of_each": begun, "started": total, "finished": total, "time_s": queue["time_s"]}
        queue |= {"free": now, "ready": now, "ahead": [], "planned": 0}
    added = {"format": 3, "version": "0.1.0", "config": {}, "pace": None}
    return content | added | {"queue": queue, "schedule": schedule_state(content["schedule"])}


def schedule_state(state: Mapping[str, float]) -> dict[str, float]:
    """What a schedule remembers, with the highest learning rate so far."""
    state = dict(state)
    if "initial_lr" in state:
        state["highest_lr"] = state.pop("initial_lr")
    elif state.keys() == {"period", "last"}:
        state["highest_lr"] = math.inf  # the learning rate no longer warms up
    return state


# Workers


def under_way(state: State, replica: Any) -> State:
    """The gradients and exchanges in progress of asynchronous workers; those of 5bfc166 had none
    in a checkpoint, like a `replica` that is new."""
    return (state if "under_way" in state else replica.state_dict())["under_way"]


def method_state(saved: Mapping[str, Tensor], x: Tensor, replica: Any) -> dict[str, Tensor]:
    """What a method remembers of the models `x`, by the names that `replica` has for it."""
    state, rule = dict(saved), replica.rule
    if "outer_momentum_buffer" in replica.state.keys() - state.keys():
        if "slow" in state:  # noloco: its momentum was the step that it leads to
            step = -torch.ones(1)
            rule.outer.step(step, rule.outer.start(torch.zeros(1)), 0.0)
            state["outer_model"] = state.pop("slow")
            state["outer_momentum_buffer"] = state.pop("momentum") / step.item()
        elif "outer_momentum" in state:  # diloco
            state["outer_momentum_buffer"] = state.pop("outer_momentum")
    elif "adapted" in state and rule.remembers == ("correction",):  # d2
        state["correction"] = x - state.pop("adapted").to(x)
    return state


# Loops with `wrap`


def replaced(path: Path) -> Path:
    """Where `decentral.save` of da9c37b left the older checkpoint, if it was killed while it put
    another one at `path`."""
    return path.with_name(f".{path.name}.old")


def optimizer_state(state: State, groups: Sequence[State], model: Any, replica: Any) -> State:
    """The state of a wrapped optimizer, where all that the method remembers is with the parameters.

    groups: those of the optimizer. model: a `UserModel`, which has loaded the weights.
    """
    if "decentral" not in state:
        return state
    own, schedule = state["decentral"], schedule_state(state["decentral"]["schedule"])
    step, loss = own["averaged"] or (-2, math.nan)
    numbers = [own["workers"], replica.comm.rank, own["steps"], own["since"], own["bytes_sent"]]
    numbers += [step, loss, own["loss"], *(schedule[key] for key in sorted(schedule))]
    progress = torch.tensor([float(number) for number in numbers], dtype=torch.float64)
    # The method's tensors were in the order of the groups, and are now in that of the model.
    parameters = list(chain.from_iterable(group["params"] for group in groups))
    sizes = [p.numel() if p.requires_grad else 0 for p in parameters]
    places = dict(zip(parameters, torch.arange(sum(sizes)).split(sizes), strict=True))
    order = torch.cat([places[parameter] for parameter in model.named.values()])
    moved = {
        name: torch.cat([t[..., order], t[..., len(order) :]], dim=-1)
        if t.shape[-1] >= len(order)
        else t
        for name, t in own["method"].items()
    }
    model.gather()
    method = method_state(moved, replica.x, replica)
    states = {number: dict(held) for number, held in state["state"].items()}
    for number in [number for number, size in enumerate(sizes) if size]:
        states.setdefault(number, {})["decentral_progress"] = progress
        states[number] |= {f"decentral_all_{name}": t for name, t in method.items()}
        method = {}
    return {"state": states, "param_groups": state["param_groups"]}
