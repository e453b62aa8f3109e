"""Reads the data that earlier releases stored.

Checkpoints of release 5bfc166 have no format number, and use other names for some method state.
Release da9c37b stored the same data as today, except in the folders of `decentral.save` and
`decentral launch`.
"""

import math
import os
import re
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
    """Return whether `path` has metrics but no config, as `launch` runs of release 0.1.0 do."""
    return not os.path.lexists(path / "config.yaml") and (path / "metrics.jsonl").is_file()


def launched_config(name: str, records: Sequence[State]) -> State:
    """Reconstruct a partial config for a `launch` run of release 0.1.0, which stored none.

    `name` is the run's name. The numbers of steps and workers are taken from its `records`.
    """
    steps = max((record["step"] for record in records), default=1)
    workers = max((record["workers"] for record in records), default=1)
    sections = dict.fromkeys(("task", "optimizer", "algorithm"), "unknown")
    return {"engine": "launch", "name": name, "steps": steps, "workers": workers, **sections}


def kept_split(partition: Any) -> dict[str, str]:
    """Return config overrides that keep the data split when resuming a run of release 5bfc166.

    That release drew Dirichlet splits differently. `partition` is the config's `task.partition`.
    """
    same = partition is None or partition.kind != "dirichlet"
    return {} if same else {"task.partition.kind": "dirichlet_5bfc166"}


def kept_rounds(stored: Mapping[str, Any]) -> dict[str, int]:
    """Return config overrides that keep the round rules when resuming a bucket run of 0.2.0.

    `stored` is the config in the run's checkpoint. The result is empty for any other run.
    """
    over = stored.get("over")
    return {"over.format": 1} if isinstance(over, Mapping) and "format" not in over else {}


def kept_reading(task: Any, stored_format: int) -> dict[str, int]:
    """Return config overrides that keep the table parsing of the release that began a run.

    `task` is the config's section, and `stored_format` the format number of the checkpoint.
    """
    has_file = task.name == "table" and task.options.get("file") is not None
    if not (has_file and is_before_0_6(stored_format)):
        return {}
    return {"task.reading": 1 if stored_format <= 4 else task.options.get("reading", 2)}


def earlier_method_defaults(name: str, options: Mapping[str, Any]) -> dict[str, float]:
    """Return the changed defaults that a method's `options` omit, as they were up to 0.14."""
    lacks_keep = options.get("delay") and "keep" not in options
    if name in ("noloco", "gasloc", "sparseloco") and lacks_keep:
        return {"keep": 0.0}
    if name == "diloco" and not options.keys() & {"momentum", "outer"}:
        return {"momentum": 0.9}
    return {}


def earlier_schedule_defaults(name: str, options: Mapping[str, Any]) -> dict[str, float]:
    """Return the changed defaults that a schedule's `options` omit, as they were up to 0.14."""
    if name == "polynomial" and "total_iters" not in options:
        return {"total_iters": 5}
    if name == "constant" and not options.keys() & {"factor", "total_iters"}:
        return {"factor": 1 / 3}
    return {}


def is_before_0_6(stored_format: int) -> bool:
    """Return whether release 0.5 or an earlier one wrote checkpoints of this format."""
    return stored_format < 7


def is_before_0_7(stored_format: int) -> bool:
    """Return whether release 0.6 or an earlier one wrote checkpoints of this format."""
    return stored_format < 8


def is_before_0_12(stored_format: int) -> bool:
    """Return whether release 0.11 or an earlier one wrote checkpoints of this format."""
    return stored_format < 13


def is_before_0_13(stored_format: int) -> bool:
    """Return whether release 0.12 or an earlier one wrote checkpoints of this format."""
    return stored_format < 14


def is_same_object_name(stored: str, given: str) -> bool:
    """Compare the names of two objects, without the attributes that have changed since 0.5."""
    changed = r" (accuracy=top1|(remembers|of_place|common)=\([^)]*\)?|keeps=\S*\.\.\.[^)]*\))"
    old, new = (re.sub(changed, "", name).removesuffix(">") for name in (stored, given))
    head, listed, _ = old.partition(" train=[")
    # A list of named tuples was spelled out, and is now counted. task.json compares the data.
    if listed and re.match(rf"{re.escape(head)} \d+ train", new):
        return True
    # Long names are cut, possibly within the name of an attribute that no longer exists.
    return old == new or (len(stored) > 300 and new.startswith(re.sub(r" \w+=?$", " ", old)))


def kept_extras(experiment: Any, stored_format: int) -> dict[str, int]:
    """Return config overrides that keep a large model's evaluation as it was up to 0.5.0."""
    if not (experiment.is_large and is_before_0_6(stored_format)):
        return {}
    train, own = experiment.evaluation_data.extra_samples(is_large=False)
    task = experiment.task
    has_subset = len(experiment.data.shards[0]) and task.solve is None and task.optimum is None
    return {"record.worker_test_samples": own} | (
        {"record.train_samples": train} if has_subset else {}
    )


def kept_consensus(experiment: Any, stored_format: int) -> dict[str, bool]:
    """Return config overrides that keep the consensus distance exact where it was up to 0.6.0."""
    algorithm = experiment.algorithm
    was_exact = is_before_0_7(stored_format) and algorithm.bits is None and not algorithm.overlap
    changes = experiment.config.record.exact_consensus is None and experiment.estimates_consensus
    return {"record.exact_consensus": True} if was_exact and changes else {}


def kept_fragments(experiment: Any, stored_format: int) -> dict[str, bool]:
    """Return config overrides that keep the fragments of a worker's processes as up to 0.7.0."""
    config, fragments = experiment.config, getattr(experiment.algorithm.rule, "fragments", 1)
    has_shards = config.engine == "ray" and config.ray.processes_per_worker > 1
    differs = stored_format < 9 and has_shards and fragments != 1
    return {"ray.fragments_per_shard": True} if differs else {}


def dirichlet(labels: Tensor, workers: int, seed: int, *, alpha: float) -> list[Tensor]:
    """Return each worker's sample indices, with the Dirichlet label split of release 5bfc166.

    Workers draw class proportions with concentration `alpha` and take their samples in random
    order. The last workers get whichever samples remain.
    """
    rng = np.random.default_rng(seed)
    count = len(labels)
    shuffled = rng.permutation(count)
    shuffled_labels = labels.cpu().numpy()[shuffled]
    left = np.unique(shuffled_labels, return_counts=True)[1]
    classes = np.split(shuffled[np.argsort(shuffled_labels, kind="stable")], np.cumsum(left)[:-1])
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
        indices = [part[n : n + k] for part, n, k in zip(classes, left, taken, strict=True)]
        shards[worker] = torch.from_numpy(np.sort(np.concatenate(indices)))
    return shards


PARTITIONS: dict[str, Callable[..., list[Tensor]]] = {"dirichlet_5bfc166": dirichlet}


def coordinator_state(content: State, latest: int) -> State:
    """Upgrade the `content` of a checkpoint's coordinator.json to the format number `latest`.

    Unrecognized content is returned unchanged. Content from release 5bfc166 gets an empty config,
    because that release kept the config only in the run directory.
    """
    try:
        content = content if "format" in content else _as_format_3(content)
    except (AttributeError, KeyError, TypeError, ValueError):  # no release wrote this content
        return content
    if content["format"] == 3:  # da9c37b, in which only the workers stored the bytes sent
        content = content | {"format": 4, "bytes_sent": 0}
    if content["format"] == 4:  # a098c8f and b5c6b3f, which did not count rounds
        content = content | {"format": 5, "rounds": [-1, -1]}
    if content["format"] == 5:  # 9772ad1, the last release whose exchanges waited for each other
        content = content | {"format": 6, "serial_exchanges": True}
    if content["format"] == 6:  # d52c387, whose simulated sites did not close their last round
        content = content | {"format": 7, "unwritten": [], "links": [], "last_round": False}
    if content["format"] == 7:  # 8d1f2f2, whose workers sent only after the backward pass
        content = content | {"format": 8, "sends_early": False}
    if content["format"] == 8:  # 00c5504, which measured nothing before an average
        unknown = {"consensus": [], "metrics": [], "has_metrics": False}
        monitors = [-1.0, 0.0, 0.0, 0.0]  # the time of the last record is unknown
        if _has_bits(content.get("config")):  # it sent them only after the backward pass
            content = content | {"sends_early": False}
        content = dict(content)
        has_last_round, queue = content.pop("last_round", None), content.get("queue")
        if isinstance(queue, dict) and "calls" in queue:  # the queue of simulated sites
            content["queue"] = queue | {"has_last_round": has_last_round}
        content = content | {"format": 9, "before_average": unknown, "monitors": monitors}
    if content["format"] == 9:  # 181c293, whose workers kept their shards when others left
        content = content | {"format": 10, "order": None}
    if content["format"] == 10:  # 789bbda, whose epochs had a fixed number of steps
        if isinstance(content.get("order"), dict):
            content = content | {"order": content["order"] | {"has_sorted_queue": True}}
        progress = {"epoch": {"data_size": 0, "steps": 0, "samples": 0}, "evaluations": []}
        content = content | {"format": 11, "progress": progress}
    if content["format"] == 11:  # f8347cf, where any interval of an epoch's steps meant an epoch
        if isinstance(content.get("progress"), dict):
            intervals = {"evaluates_epochs": True, "saves_epochs": True}
            content = content | {"progress": content["progress"] | intervals}
        content = content | {"format": 12}
    if content["format"] == 12:  # 0eee1f9, which converted the options of a user's function
        content = content | {"format": 13, "option_forms": []}
    if content["format"] == 13:  # 1ded995, which passed integers unchanged to float parameters
        content = content | {"format": 14}
    if content["format"] == 14:  # 516f353, without callbacks' numbers and the parts of the loss
        content = content | {"format": latest, "values": [], "loss_parts": []}
    return content


def _has_bits(config: Any) -> bool:
    """Return whether a stored `config`, which has not been validated yet, sets algorithm.bits."""
    algorithm = config.get("algorithm") if isinstance(config, dict) else None
    return isinstance(algorithm, dict) and bool(algorithm.get("bits"))


def _as_format_3(content: State) -> State:
    """Convert a coordinator.json of release 5bfc166, which has no format number, to format 3."""
    queue = content["queue"]
    if queue is not None:  # all workers waited for each other at the end of a segment
        begun, now = queue["begun"], [queue["time_s"]] * len(queue["begun"])
        total = sum(begun)
        queue = {"of_each": begun, "started": total, "finished": total, "time_s": queue["time_s"]}
        queue |= {"free": now, "ready": now, "ahead": [], "planned": 0}
    added = {"format": 3, "version": "0.1.0", "config": {}, "pace": None}
    return content | added | {"queue": queue, "schedule": schedule_state(content["schedule"])}


def schedule_state(state: Mapping[str, float]) -> dict[str, float]:
    """Return a copy of an averaging schedule's saved `state`, upgraded to the current keys.

    The old key `initial_lr` becomes `highest_lr`. A state with only `period` and `last` gets an
    infinite `highest_lr`.
    """
    state = dict(state)
    if "initial_lr" in state:
        state["highest_lr"] = state.pop("initial_lr")
    elif state.keys() == {"period", "last"}:
        state["highest_lr"] = math.inf  # the learning rate no longer warms up
    return state


# Workers


def split_queues_(state: State, model: Any) -> dict[str, Tensor]:
    """Remove the queues from the flat buffers in a replica's saved `state`, and return them.

    Earlier releases averaged queues. The result names them as changed tensors of the flat
    `model`, and keeps the axis of simulated workers.
    """
    dense = [(n, b) for n, b in model.module.named_buffers() if b.layout is torch.strided]
    shapes = {name: b.shape for name, b in dense if b.is_floating_point()} | model.buffers.shapes
    sizes = [shape.numel() for shape in shapes.values()]
    size = sum(sizes)
    if size == model.buffers.size or state["buffers"].shape[-1] != size:
        return {}
    parts = dict(zip(shapes, state["buffers"].split(sizes, -1), strict=True))
    is_kept = torch.cat(
        [
            torch.full([n], name in model.buffers.shapes)
            for name, n in zip(shapes, sizes, strict=True)
        ]
    )
    in_flight = state.get("under_way", {})
    for holder in state, state.get("overlap", {}), in_flight:
        for key in holder.keys() & {"buffers", "ema_buffers", "overlap_buffers", "before"}:
            holder[key] = holder[key][..., is_kept]
    for past in state.get("history", {}).values():
        past[:] = [(step, v[..., is_kept] if v.shape[-1] == size else v) for step, v in past]
    differences, parameters = in_flight.get("differences", {}), state["x"].shape[-1]
    for worker, v in differences.items():
        if len(v) > parameters:
            differences[worker] = torch.cat([v[:parameters], v[parameters:][is_kept]])
    queues = shapes.keys() - model.buffers.shapes.keys()
    return {f"model.{name}": parts[name].unflatten(-1, shapes[name]) for name in queues}


def under_way(state: State, replica: Any) -> State:
    """Return the in-flight gradients and exchanges in the saved `state` of asynchronous workers.

    Release 5bfc166 did not save them. In that case, return the empty entry of the new `replica`.
    """
    return (state if "under_way" in state else replica.state_dict())["under_way"]


def method_state(saved: Mapping[str, Tensor], x: Tensor, replica: Any) -> dict[str, Tensor]:
    """Convert an algorithm's state tensors from an older checkpoint to their current form.

    `x` holds the flat parameters that were saved with the state. The `replica` that will load the
    state determines the expected names.
    """
    state = dict(saved)
    rule = replica.rule
    if "outer_momentum_buffer" in replica.state.keys() - state.keys():
        if "slow" in state:  # noloco stored its momentum scaled to the resulting step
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
    """Return the backup path that `decentral.save` of release 0.1.0 used when overwriting `path`.

    The previous checkpoint is still at the backup path if the process was killed during the save.
    """
    return path.with_name(f".{path.name}.old")


def optimizer_state(state: State, groups: Sequence[State], model: Any, replica: Any) -> State:
    """Convert an old state_dict of a wrapped optimizer to the current per-parameter layout.

    A state without the old key "decentral" is returned unchanged. `model` is the `UserModel`, which
    must already have loaded its weights.
    """
    if "decentral" not in state:
        return state
    saved = state["decentral"]
    schedule = schedule_state(saved["schedule"])
    step, loss = saved["averaged"] or (-2, math.nan)
    numbers = [
        saved["workers"],
        replica.comm.rank,
        saved["steps"],
        saved["since"],
        saved["bytes_sent"],
    ]
    numbers += [step, loss, saved["loss"], *(schedule[key] for key in sorted(schedule))]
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
        for name, t in saved["method"].items()
    }
    model.gather()
    method = method_state(moved, replica.x, replica)
    states = {number: dict(held) for number, held in state["state"].items()}
    for number in [number for number, size in enumerate(sizes) if size]:
        states.setdefault(number, {})["decentral_progress"] = progress
        states[number] |= {f"decentral_all_{name}": t for name, t in method.items()}
        method = {}
    return {"state": states, "param_groups": state["param_groups"]}


# Checkpoints of release 0.3 have a list of values for each part of a site, in this order.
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


def sites_of_0_3(saved: list[Any], keys: Sequence[str], sites: int) -> State:
    """Name the fields in the state of simulated sites, whose parts have the given `keys`."""
    lists, folders = saved
    parts = {
        key: dict(zip(FIELDS_OF_0_3[key.split("/")[1]], values, strict=True))
        for key, values in zip(keys, lists, strict=True)
    }
    for worker in range(sites):
        parts[f"{worker}/site"]["peers"] = sites - 1
    return {"parts": parts, "folders": folders}
