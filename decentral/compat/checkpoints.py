"""Converts the coordinator.json of a checkpoint to today's format.

The formats follow each other, so each release adds one step to `convert`. A run continues with
today's behaviour, unless the meaning of its stored tensors depends on an earlier one.

    release  0.1  0.2  0.3  0.4  0.5  0.6  0.7  0.8  0.9  0.10  0.11  0.12  0.13  0.14  0.15
    format     3    4    4    5    6    7    8    9   10    11    12    13    14    14    15

The commit 5bfc166, called the first release here, came before 0.1 and wrote no format number.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from decentral.compat import simulated_sites
from decentral.compat.module_paths import FIRST_DIRICHLET

State = dict[str, Any]
# Formats 6 to 14 had these entries, for runs that kept the rules of an earlier release.
_RULES = "serial_exchanges", "sends_early", "has_sorted_queue", "evaluates_epochs", "saves_epochs"
_CHANGED_TYPES = "a float", "an integer"  # forms of options that releases 0.11 and 0.12 passed
_OTHER_TYPES = "your functions may get their options as other types"
_OTHER_SPLIT = "the Dirichlet split gives the workers other samples"


class Origin(NamedTuple):
    """The release that has written a checkpoint.

    Attributes:
        format: The number of its format, or 0 for the first release, which had none.
        version: Its version.
        differences: What its state shows to be different from now on.
    """

    format: int
    version: str = ""
    differences: tuple[str, ...] = ()

    @property
    def saved_last_step(self) -> bool:
        """Whether a finished run has got a checkpoint of its last step."""
        return self.format >= 7

    @property
    def trained_loss_modules(self) -> bool:
        """Whether the parameters of a loss were part of the stored weights."""
        return self.format >= 7

    def added_keys(self, config: Any, has_one_way_links: Callable[[], bool]) -> State:
        """Return the keys that today's `Config` needs to describe the stored run `config`.

        `has_one_way_links` says whether the topology's file is now read as a directed graph.
        """
        keys: State = {}
        task = config.task
        if self.format < 7 and task.name == "table" and task.options.get("file") is not None:
            keys["task.reading"] = 1 if self.format <= 4 else task.options.get("reading", 2)
        if self.format < 9 and config.engine == "ray" and config.ray.processes_per_worker > 1:
            keys["ray.fragments_per_shard"] = True
        if self.format == 11 and config.steps_per_epoch is not None:
            if config.record.evaluate_every == config.steps_per_epoch:
                keys["record.evaluate_every"] = "epoch"
            if config.checkpoint.every == config.steps_per_epoch:
                keys["checkpoint.every"] = "epoch"
        if self.format < 15 and has_one_way_links():
            keys["topology.both_ways"] = True
        return keys

    def notice(self, config: Any, latest: int) -> str | None:
        """Return what differs in the run `config` from now on, or None in the `latest` format."""
        if self.format == latest:
            return None
        differences = [*self.differences]
        partition = config.task.partition
        if self.format == 0 and partition is not None and partition.kind == "dirichlet":
            differences.append(_OTHER_SPLIT)
        if self.format < 8:
            differences.append("evaluations of a large model use fewer samples")
        if self.format < 14 and ":" in config.task.name and _OTHER_TYPES not in differences:
            differences.append(_OTHER_TYPES)
        if self.version.startswith("0.13.") and config.algorithm.options.get("ddp_recipe"):
            differences.append("ddp_recipe counts only the workers that mix")
        return (
            f"decentral {self.version:.40} has stored this run, which continues with the behaviour"
            f" of this version{''.join(f'; {each}' for each in differences)}. The changelog lists"
            " all changed results"
        )


def convert(content: State, latest: int) -> tuple[State, Origin]:
    """Return the `content` of a coordinator.json in the `latest` format, and its origin.

    Content that no release has written is returned unchanged. That of the first release gets an
    empty config, because the config was only in the run directory.
    """
    number = content.get("format", 0)
    if number == latest or type(number) is not int or number not in (0, *range(3, latest)):
        return content, Origin(latest)
    try:
        earlier = _as_format_14(content)
        origin = Origin(number, str(earlier["version"]), _differences(earlier))
        return _as_format_15(earlier), origin
    except AttributeError, LookupError, TypeError, ValueError:
        return content, Origin(latest)


def _differences(content: State) -> tuple[str, ...]:
    """Describe the rules of earlier releases that `content` of format 14 has kept."""
    differences = simulated_sites.differences(content["queue"])
    if content["serial_exchanges"] or not content["sends_early"]:
        differences.append("the simulated clock lets more exchanges overlap")
    if content["order"] is None or content["order"]["has_sorted_queue"]:
        differences.append("samples are dealt out in another order if workers leave or join")
    if any(form in _CHANGED_TYPES for _, form in content["option_forms"]):
        differences.append(_OTHER_TYPES)
    if FIRST_DIRICHLET in repr(content["config"].get("task")):
        differences.append(_OTHER_SPLIT)
    return tuple(differences)


def _as_format_15(content: State) -> State:
    """Drop the rules of earlier releases, and add callbacks' values and the parts of the loss."""

    def without_rules(entries: State) -> State:
        return {key: value for key, value in entries.items() if key not in _RULES}

    workers = len(content["clock"])
    unchanged = {"members": [*range(workers)], "split": workers, "since": 0, "drawn": 0}
    return without_rules(content) | {
        "format": 15,
        "order": without_rules(content["order"] or unchanged | {"first_change": -1}),
        "queue": simulated_sites.queue_state(content["queue"]),
        "progress": without_rules(content["progress"]),
        "option_forms": [each for each in content["option_forms"] if each[1] not in _CHANGED_TYPES],
        "values": [],
        "loss_parts": [],
    }


def _as_format_14(content: State) -> State:
    content = content if "format" in content else _as_format_3(content)
    if content["format"] == 3:  # da9c37b, in which only the workers stored the bytes sent
        content = content | {"format": 4, "bytes_sent": 0}
    if content["format"] == 4:  # a098c8f and b5c6b3f, which did not count rounds
        content = content | {"format": 5, "rounds": [-1, -1]}
    if content["format"] == 5:  # 9772ad1, the last release whose exchanges waited for each other
        content = content | {"format": 6, "serial_exchanges": True}
    if content["format"] == 6:  # d52c387, which stored no links of the clock
        content = content | {"format": 7, "unwritten": [], "links": []}
    if content["format"] == 7:  # 8d1f2f2, whose workers sent only after the backward pass
        content = content | {"format": 8, "sends_early": False}
    if content["format"] == 8:  # 00c5504, which measured nothing before an average
        unknown = {"consensus": [], "metrics": [], "has_metrics": False}
        monitors = [-1.0, 0.0, 0.0, 0.0]  # the time of the last record is unknown
        content = content | {"format": 9, "before_average": unknown, "monitors": monitors}
        has_last_round, queue = content.pop("last_round", False), content.get("queue")
        if isinstance(queue, dict) and "calls" in queue:  # the queue of simulated sites
            content["queue"] = queue | {"has_last_round": has_last_round}
    if content["format"] == 9:  # 181c293, whose workers kept their shards when others left
        content = content | {"format": 10, "order": None}
    if content["format"] == 10:  # 789bbda, whose epochs had a fixed number of steps
        order = content["order"] and content["order"] | {"has_sorted_queue": True}
        progress = {"epoch": {"data_size": 0, "steps": 0, "samples": 0}, "evaluations": []}
        content = content | {"format": 11, "order": order, "progress": progress}
    if content["format"] in (11, 12):  # f8347cf and 0eee1f9, which stored no forms of options
        content = content | {"format": 13, "option_forms": []}
    return content | {"format": 14}  # 1ded995 has the same entries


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
