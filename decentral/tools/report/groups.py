"""Runs with the same config but different seeds are a group. Its label says what is special."""

import json
import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from decentral.config.schema import Config
from decentral.errors import UserError
from decentral.records.budget import applies_to_one_machine
from decentral.tools.report import sweeps
from decentral.tools.report.labels import shortened
from decentral.tools.report.looks import Look
from decentral.tools.report.looks import choose as choose_looks
from decentral.tools.report.runs import Run
from decentral.tools.units import in_words

IGNORED = ("seed", "name", "checkpoint", "loggers")  # keys that do not change a group
LONGEST = 48  # characters of a value in a label
PERIOD = "algorithm.period"
FIRST = (PERIOD, "topology.name", "optimizer.lr")  # in a label


@dataclass(frozen=True)
class Group:
    """Runs that differ only in their seed, sorted by seed.

    method  its name in a sweep, or else `algorithm.name`
    look    of its curve
    config  with dotted keys
    """

    label: str
    method: str
    look: Look
    config: dict[str, Any]
    runs: list[Run]

    @property
    def finished(self) -> list[Run]:
        return [run for run in self.runs if run.finished]

    @property
    def shown(self) -> list[Run]:
        """The runs in the curves: the finished ones, or all if none has finished."""
        return self.finished or self.runs

    @property
    def status(self) -> str:
        """Such as `3 seeds`, or `2 of 3 finished, 1 failed at step 40 of 100`."""
        if len(self.finished) == len(self.runs):
            return f"{len(self.runs)} seed{'s' if len(self.runs) > 1 else ''}"
        others = Counter(
            f"{run.status} at step {run.steps} of {run.config.steps}"
            for run in self.runs
            if not run.finished
        )
        told = [f"{count} {what}" for what, count in others.items()]
        return ", ".join([f"{len(self.finished)} of {len(self.runs)} finished", *told])


def flat(config: Config, without: Collection[str] = ()) -> dict[str, Any]:
    """The config with dotted keys, without nulls and these keys."""
    leaves: dict[str, Any] = {}

    def add(value: Any, key: str) -> None:
        if isinstance(value, Mapping) and value:
            for name, item in value.items():
                add(item, f"{key}.{name}")
        else:
            leaves[key] = value

    for name, value in config.known(exclude=without).items():
        add(value, name)
    return leaves


def value_of(config: Mapping[str, Any], key: str) -> Any:
    """The value of a key in a flat config, or None. A section such as `topology` stands for its
    name, or for that of its file."""
    found = config.get(key, config.get(f"{key}.name"))
    if found is None and f"{key}.file" in config:
        return Path(config[f"{key}.file"]).stem
    return found


def with_sections(keys: Iterable[str]) -> dict[str, None]:
    """The keys, after the sections that stand for their name."""
    known = dict.fromkeys(keys)
    return dict.fromkeys(key.rpartition(".")[0] for key in known if key.endswith(".name")) | known


def group(
    runs: Sequence[Run], notify: Callable[[str], None], methods: Iterable[str] = ()
) -> list[Group]:
    """The groups of these runs, in the order of their first runs.

    If two runs have the same config and seed, the one with more steps is taken, and `notify`
    is told.
    `methods`: others that keep their colours.
    """
    found: dict[str, tuple[str, dict[str, Any], dict[int, Run]]] = {}
    configs = [*map(_shared_keys, runs, sweeps.lengths(runs))]
    _name_own_graphs(configs)
    codes: dict[str, set[str | None]] = defaultdict(set)
    for run, config in zip(runs, configs, strict=True):
        codes[_key(config)].add(run.code)
    for run, config, method in zip(runs, configs, sweeps.methods(runs), strict=True):
        if run.code and len(codes[_key(config)]) > 1:  # only then it tells groups apart
            config |= {"code": run.code}
        key = _key(config)
        _, _, seeds = found.setdefault(key, (method, config, {}))
        same = seeds.setdefault(run.config.seed, run)
        if same is not run:
            worse, better = sorted((run, same), key=lambda one: (one.finished, one.steps))
            seeds[run.config.seed] = better
            notify(f"{worse.path}: left out, because {better.path} has the same config and seed")
    labels = name([(method, config) for method, config, _ in found.values()])
    looks = choose_looks(
        [(own[0], label) for label, own in zip(labels, found.values(), strict=True)], methods
    )
    return [
        Group(label, method, look, config, [seeds[seed] for seed in sorted(seeds)])
        for label, look, (method, config, seeds) in zip(labels, looks, found.values(), strict=True)
    ]


def _shared_keys(run: Run, length: float) -> dict[str, Any]:
    """Return the flat config that all seeds of a run share. A budget replaces the steps.

    A run of `compare.one_machine`, whose `length` is not NaN, has no keys for workers and links.
    That puts it in every panel and column of these keys, like a method without a topology.
    """
    if run.planned is None or run.budget is None:
        keys = flat(run.config, IGNORED)
    else:
        keys = flat(run.planned, (*IGNORED, "steps"))
        keys[f"budget.{run.budget.unit}"] = run.budget.amount
    if math.isnan(length):
        return keys
    return {
        key: keys[key] for key in keys if applies_to_one_machine(key) or key == "algorithm.name"
    }


def _name_own_graphs(configs: Sequence[dict[str, Any]]) -> None:
    """Shorten the names of graphs from a script or notebook, such as `__main__:star` to `star`, and
    `__main__:<Graph, 6dc9e238>` to `own graph`. They stay different."""
    names = {config["topology.name"] for config in configs if "topology.name" in config}
    graphs = [name for name in names if name.startswith("__main__:<Graph, ")]
    for config in configs:
        name = config.get("topology.name", "")
        if name in graphs:
            number = f" {name[-9:-1]}" if len(graphs) > 1 else ""
            config["topology.name"] = f"own graph{number}"
        elif name.startswith("__main__:") and name.removeprefix("__main__:") not in names:
            config["topology.name"] = name.removeprefix("__main__:")


def _key(config: Mapping[str, Any]) -> str:
    return json.dumps(config, sort_keys=True, default=str)


def differing(configs: Sequence[Mapping[str, Any]]) -> list[str]:
    """The keys whose values differ between the configs, in the order of the schema."""
    keys = dict.fromkeys(key for config in configs for key in config)
    order = {key: place for place, key in enumerate(Config.model_fields)}
    keys = sorted(keys, key=lambda key: order.get(key.partition(".")[0], len(order)))
    return [
        key for key in keys if any(config.get(key) != configs[0].get(key) for config in configs)
    ]


def name(groups: Sequence[tuple[str, Mapping[str, Any]]]) -> list[str]:
    """A label for each method and config, all different, such as `gossip_pga H=8, ring`.

    It has the method, unless there is only one, and the keys that tell the method's configs apart.
    """
    groups = [(method, _with_file_name(config)) for method, config in groups]
    labels = [""] * len(groups)
    methods = dict.fromkeys(method for method, _ in groups)
    for method in methods:
        places = [place for place, (own, _) in enumerate(groups) if own == method]
        configs = [groups[place][1] for place in places]
        keys = differing(configs)
        keys = [key for key in FIRST if key in keys] + [key for key in keys if key not in FIRST]
        keys = _without_repeats(configs, keys)
        for place, config in zip(places, shortened(configs, keys), strict=True):
            words = words_of(config, keys)
            if len(methods) > 1 or not words:
                period = words.pop(0) if words and keys[0] == PERIOD and PERIOD in config else ""
                words.insert(0, f"{method} {period}".strip())
            labels[place] = ", ".join(words)
    counts = Counter(labels)
    return [
        f"{label} #{labels[: i + 1].count(label)}" if counts[label] > 1 else label
        for i, label in enumerate(labels)
    ]


def _without_repeats(configs: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> list[str]:
    """The keys without those that only repeat another one, such as the argument `lr` of a launched
    loop, which is also that of its optimizer."""
    kept: list[str] = []
    for key in keys:
        same_end = [other for other in kept if other.rpartition(".")[2] == key.rpartition(".")[2]]
        having = [config for config in configs if key in config]
        if not any(all(config[key] == config.get(o) for config in having) for o in same_end):
            kept.append(key)
    return kept


def _with_file_name(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """The config with the name of a graph file in the place of a topology's name."""
    if "topology.file" not in config:
        return config
    name = {"topology.name": Path(config["topology.file"]).name}
    return {key: value for key, value in config.items() if key != "topology.file"} | name


def words_of(config: Mapping[str, Any], keys: Sequence[str]) -> list[str]:
    """The values of these keys, each with as much of its key as a reader needs."""
    ends = Counter(key.rpartition(".")[2] for key in keys)
    words = []
    for key in keys:
        if key not in config:
            continue
        value, (section, _, last) = short(config[key]), key.rpartition(".")
        if last in ("file", "path"):
            value = Path(str(config[key])).name
        if key == PERIOD:
            words.append(f"H={value}")
        elif key in ("algorithm.name", "topology.name", "optimizer.name", "task.name"):
            words.append(value)
        elif last in ("name", "kind"):
            words.append(f"{section.rpartition('.')[2]} {value}")
        else:
            words.append(f"{last if ends[last] == 1 else key} {value}")
    return words


def short(value: Any) -> str:
    """A value of a config in a few characters."""
    if isinstance(value, float):
        return f"{value:g}"
    value = in_words(value)
    if not isinstance(value, str):
        value = yaml.safe_dump(value, default_flow_style=True, width=10_000).removesuffix("...\n")
    text = " ".join(value.split())
    return text if len(text) <= LONGEST else "…" + text[1 - LONGEST :]


def by_method(groups: Sequence[Group]) -> list[list[int]]:
    """The places of the groups of each method, in the order of the methods' first groups."""
    places: dict[str, list[int]] = defaultdict(list)
    for place, group in enumerate(groups):
        places[group.method].append(place)
    return [*places.values()]


def choose_baseline(groups: Sequence[Group], wanted: str | None) -> Group:
    """The group that the others are compared with.

    `wanted` is its label, a part that only this label has, or the directory of one of its runs. By
    default it is the first group with the method in the sweep's `compare.baseline`, or else with
    parallel SGD, or else the first of all. Raises UserError if `wanted` fits no group, or several.
    """
    if wanted is None:
        method = sweeps.baseline([group.runs[0] for group in groups])
        named = [g for g in groups if g.method == method]
        parallel = [g for g in groups if g.config.get("algorithm.name") == "parallel_sgd"]
        return (named or parallel or groups)[0]
    exact = [g for g in groups if g.label == wanted or Path(wanted) in [run.path for run in g.runs]]
    fitting = exact or [g for g in groups if wanted in g.label]
    if len(fitting) != 1:
        labels = "; ".join(g.label for g in (fitting or groups)[:20])
        what = "is part of several labels" if fitting else "is no label"
        raise UserError(f"{wanted!r} {what}; use one of: {labels}", "--baseline")
    return fitting[0]
