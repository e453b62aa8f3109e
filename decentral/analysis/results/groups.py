"""Group runs that differ only in their seed, and label each group by what distinguishes it."""

import json
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import yaml

from decentral.analysis.results.labels import shortened
from decentral.analysis.results.runs import Run, merged, sweeps_of
from decentral.compat.sweeps import add_earlier_links, drop_earlier_codec_time
from decentral.config.defaults import with_implied_options
from decentral.config.paths import expand_home
from decentral.config.schema import Config
from decentral.config.types import EPOCH
from decentral.errors import UserError
from decentral.records.budget import applies_to_one_machine
from decentral.utils.messages import say
from decentral.utils.units import in_words

# Keys that may differ within a group.
IGNORED = ("seed", "name", "checkpoint", "loggers", "steps_per_epoch", "ray.timeout_s")
IGNORED += ("on_not_finite", "ray.readers")
OBSERVERS = ("record.", "diagnostics.")  # the sections that measure a run without changing it
MAX_VALUE_CHARS = 48  # maximum length of a value in a label
MAX_PICKED = 4  # values of one key in a legend entry
NEVER_AVERAGED = "never averaged"
PERIOD = "algorithm.period"
FIRST = (PERIOD, "topology.name", "optimizer.lr")  # keys that come first in a label


@dataclass(frozen=True)
class Group:
    """Runs that differ only in their seed.

    Attributes:
        label: Unique name of the group in tables and legends.
        method: The method's name in the sweep, or `algorithm.name` outside a sweep.
        config: The shared config, flattened to dotted keys.
        runs: The runs, sorted by seed.
        picked: The values that a sweep has picked and that `label` omits, such as `lr 0.1`.
    """

    label: str
    method: str
    config: dict[str, Any]
    runs: list[Run]
    picked: Sequence[str] = ()

    @property
    def legend(self) -> str:
        """The label, followed by the picked values."""
        return ", ".join([self.label, *self.picked])

    @property
    def finished(self) -> list[Run]:
        """The runs that have completed successfully."""
        return [run for run in self.runs if run.finished]

    @property
    def flaw(self) -> str | None:
        """The reason why the group cannot win, or None if it can."""
        if any(run.status == "failed" for run in self.runs):
            return "failed"
        if any(run.diverged for run in self.runs):
            return "diverged"
        return NEVER_AVERAGED if any(run.never_averaged for run in self.runs) else None

    @property
    def is_finalist(self) -> bool:
        """Whether the group has finished an additional seed of `compare.finalists`."""
        return any(run.is_additional for run in self.finished)

    @property
    def shown(self) -> list[Run]:
        """The runs to plot: the finished runs, or all runs if none has finished."""
        return self.finished or self.runs

    @property
    def status(self) -> str:
        """A summary such as `3 seeds` or `2 of 3 finished, 1 failed at step 40 of 100`."""
        if len(self.finished) == len(self.runs):
            seeds = f"{len(self.runs)} seed{'s' if len(self.runs) > 1 else ''}"
            diverged = sum(run.diverged for run in self.runs)
            return f"{seeds}, {diverged} diverged" if diverged else seeds
        others = Counter(
            f"{run.status} at step {run.steps} of {run.config.steps}"
            for run in self.runs
            if not run.finished
        )
        counts = [f"{count} {what}" for what, count in others.items()]
        return ", ".join([f"{len(self.finished)} of {len(self.runs)} finished", *counts])


def runs_of(groups: Iterable[Group]) -> list[Run]:
    """Return the runs of all `groups`."""
    return [run for group in groups for run in group.runs]


def recorded_columns(groups: Iterable[Group]) -> set[str]:
    """Return the columns that any run of the `groups` has recorded."""
    return {name for run in runs_of(groups) for name in run.columns}


def flat(config: Config, omitted: Collection[str] = ()) -> dict[str, Any]:
    """Flatten a config to dotted keys, omitting null values and the keys in `omitted`."""
    leaves: dict[str, Any] = {}

    def add(value: Any, key: str) -> None:
        if isinstance(value, Mapping) and value:
            for name, item in value.items():
                add(item, f"{key}.{name}")
        elif key not in omitted:
            leaves[key] = value

    for name, value in config.known(exclude=omitted).items():
        add(value, name)
    return leaves


def value_of(config: Mapping[str, Any], key: str) -> Any:
    """Look up `key` in a flat config, and return None if it is missing.

    For a section such as `topology`, return its `name`, or the stem of its `file`. Describe a
    section with a `kind`, such as `task.partition`, in words.
    """
    value = config.get(key, config.get(f"{key}.name"))
    if value is None and f"{key}.file" in config:
        return Path(config[f"{key}.file"]).stem
    if value is None and f"{key}.kind" in config:
        prefix = f"{key}."
        options = {k.removeprefix(prefix): v for k, v in config.items() if k.startswith(prefix)}
        return in_words(options)
    return value


def with_sections(keys: Iterable[str]) -> dict[str, None]:
    """Return the dotted `keys` as an ordered set, preceded by the sections with a name or kind.

    For example, the key `topology.name` also adds `topology`.
    """
    known = dict.fromkeys(keys)
    named = [key for key in known if key.endswith((".name", ".kind"))]
    return dict.fromkeys(key.rpartition(".")[0] for key in named) | known


def group(
    runs: Sequence[Run], asked: Collection[str] = (), picked: Collection[str] = ()
) -> list[Group]:
    """Group runs by config, in the order in which each config first appears.

    Args:
        runs: The runs to group. Runs with the same config and seed count once, unless they are
            different methods of one sweep.
        asked: Keys that the groups must keep, such as `steps` in runs that count epochs.
        picked: The keys that a sweep has tuned. Labels omit them, unless they need them to differ.
    """
    by_config: dict[str, tuple[str, dict[str, Any], dict[int, Run]]] = {}
    configs = [*map(_shared_keys, runs)]
    _restore_epochs(runs, configs, "steps" in asked)
    _shorten_custom_graph_names(configs)
    releases = [run.release for run in runs]
    add_earlier_links(configs, releases)
    drop_earlier_codec_time(configs, releases)
    _drop_observers(runs, configs, asked)
    methods: dict[object, set[str]] = defaultdict(set)
    codes: dict[str, set[str | None]] = defaultdict(set)
    for run, config in zip(runs, configs, strict=True):
        codes[_key(config)].add(run.code)
        methods[run.sweep, _key(config)].add(run.method)
    for run, config in zip(runs, configs, strict=True):
        has_twin = len(methods[run.sweep, _key(config)]) > 1
        if run.code and len(codes[_key(config)]) > 1:  # add the key only if it separates groups
            config |= {"code": run.code}
        key = _key(config | {"name": run.method} if has_twin else config)
        _, _, seeds = by_config.setdefault(key, (run.method, config, {}))
        same = seeds.setdefault(run.config.seed, run)
        if same is not run:
            seeds[run.config.seed] = _as_one_run(same, run)
    variants = [(method, without(config, picked)) for method, config, _ in by_config.values()]
    if len({repr(variant) for variant in variants}) < len(variants):
        variants, picked = [(method, config) for method, config, _ in by_config.values()], ()
    labels = name(variants)
    return [
        Group(
            label,
            method,
            config,
            [seeds[seed] for seed in sorted(seeds)],
            [*picked_words([config], picked, method)],
        )
        for label, (method, config, seeds) in zip(labels, by_config.values(), strict=True)
    ]


def _as_one_run(first: Run, second: Run) -> Run:
    """Return the more complete of two runs with one config and seed, with the records of both."""

    def size(run: Run) -> int:
        return sum(int((~np.isnan(values)).sum()) for values in run.columns.values())

    worse, better = sorted((second, first), key=lambda run: (run.finished, run.steps, size(run)))
    both = merged(better, worse) if worse.steps == better.steps else better
    if size(both) > size(better):
        say(f"{worse.path}: merged into {better.path}, which has the same config and seed")
    else:
        say(f"{worse.path}: left out, because {better.path} has the same config and seed")
    return both


def without(config: Mapping[str, Any], keys: Iterable[str]) -> dict[str, Any]:
    """Return the flat `config` without `keys`. A section, or its `name`, removes all its keys."""
    sections = tuple(f"{key.removesuffix('.name')}." for key in keys)
    return {key: value for key, value in config.items() if not f"{key}.".startswith(sections)}


def picked_words(
    configs: Sequence[Mapping[str, Any]], picked: Iterable[str], method: str
) -> Iterator[str]:
    """Yield the value of each `picked` key for the legend of `method`, such as `lr 0.1`.

    If the flat `configs` differ in a key, their values are listed in order: `lr 0.1 / 0.3`. More
    than MAX_PICKED values are replaced by `tuned`.
    """
    keys = sorted(picked)
    for key in keys:
        values = [short(v) for config in configs if (v := value_of(config, key)) is not None]
        if {*values} - {method}:
            listed = " / ".join(values) if len(values) <= MAX_PICKED else "tuned"
            yield label_word(key, values[0] if len({*values}) == 1 else listed, keys)


def _shared_keys(run: Run) -> dict[str, Any]:
    """Return the run's flattened config without the keys that may differ between seeds.

    If the run has a budget, the budget replaces `steps`. One-machine runs get no keys for workers
    and links, so they match every value of those.
    """
    if run.planned is None or run.budget is None:
        keys = flat(with_implied_options(run.config), IGNORED)
    else:
        keys = flat(with_implied_options(run.planned), (*IGNORED, "steps"))
        keys[f"budget.{run.budget.unit}"] = run.budget.amount
    if run.config.optimizer.train_loss_module:  # as for runs that omit it
        del keys["optimizer.train_loss_module"]
    if run.point.length is None:
        return keys
    return {
        key: keys[key] for key in keys if applies_to_one_machine(key) or key == "algorithm.name"
    }


def _restore_epochs(
    runs: Sequence[Run], configs: Sequence[dict[str, Any]], keeps_steps: bool
) -> None:
    """Remove, in place, the numbers of steps that the flat `configs` have derived from epochs."""
    pairs, every = [*zip(runs, configs, strict=True)], "record.evaluate_every"
    in_steps = {c.get(every) for run, c in pairs if c.get(every) != run.config.steps_per_epoch}
    lengths = defaultdict(set)
    for run, config in pairs:
        if every in config and config[every] not in in_steps:
            config[every] = EPOCH
        if "epochs" in config:
            lengths[_key(config | {"steps": None}), run.config.seed].add(run.config.steps)
    # Runs on one machine are matched by their steps, and a sweep may vary `steps_per_epoch`.
    keeps_steps |= any("workers" not in config for config in configs)
    if not keeps_steps and all(len(steps) == 1 for steps in lengths.values()):
        for config in configs:
            if "epochs" in config:
                config.pop("steps", None)


def _drop_observers(
    runs: Sequence[Run], configs: Sequence[dict[str, Any]], asked: Collection[str]
) -> None:
    """Remove the differing keys of OBSERVERS from the flat `configs`, in place.

    A key stays if it is `asked` for, or if a sweep varies it. So does the section `record` of a run
    whose evaluations choose the best model.
    """
    keys = {key for key in differing(configs) if key.startswith(OBSERVERS)} - {*asked}
    twins = defaultdict(list)
    for run, config in zip(runs, configs, strict=True):
        if keys and run.sweep:
            twins[run.sweep, run.config.seed, _key(without(config, keys))].append(config)
    keys -= {key for same in twins.values() for key in differing(same)}
    for run, config in zip(runs, configs, strict=True):
        for key in keys:
            if not (key.startswith("record.") and run.config.record.metric_for_best_model):
                config.pop(key, None)


def _shorten_custom_graph_names(configs: Sequence[dict[str, Any]]) -> None:
    """Shorten, in place, the names of topologies defined in a script or notebook.

    `__main__:star` becomes `star`, and `__main__:<Graph, 6dc9e238>` becomes `own graph`. Distinct
    names remain distinct.
    """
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
    """Return the keys whose values differ between the configs, in schema order."""
    keys = dict.fromkeys(key for config in configs for key in config)
    order = {key: index for index, key in enumerate(Config.model_fields)}
    keys = sorted(keys, key=lambda key: order.get(key.partition(".")[0], len(order)))
    return [
        key for key in keys if any(config.get(key) != configs[0].get(key) for config in configs)
    ]


def name(groups: Sequence[tuple[str, Mapping[str, Any]]]) -> list[str]:
    """Return a unique label, such as `gossip_pga H=8, ring`, for each (method, config) pair.

    A label consists of the method, if there are several, and the keys that distinguish the configs
    of that method.
    """
    groups = [(method, _with_file_name(config)) for method, config in groups]
    labels = [""] * len(groups)
    methods = dict.fromkeys(method for method, _ in groups)
    for method in methods:
        indices = [index for index, (other, _) in enumerate(groups) if other == method]
        configs = [groups[index][1] for index in indices]
        keys = differing(configs)
        keys = [key for key in FIRST if key in keys] + [key for key in keys if key not in FIRST]
        keys = _without_repeats(configs, keys)
        for index, config in zip(indices, shortened(configs, keys), strict=True):
            words = label_words(config, keys)
            if len(methods) > 1 or not words:
                period = words.pop(0) if words and keys[0] == PERIOD and PERIOD in config else ""
                words.insert(0, f"{method} {period}".strip())
            labels[index] = ", ".join(words)
    counts = Counter(labels)
    return [
        f"{label} #{labels[: i + 1].count(label)}" if counts[label] > 1 else label
        for i, label in enumerate(labels)
    ]


def shared_names(variants: Sequence[tuple[str, Mapping[str, Any]]]) -> list[str]:
    """Label (method, config) pairs like `name`, but give equal pairs the same label."""
    distinct = {repr(variant): variant for variant in variants}
    labels = dict(zip(distinct, name([*distinct.values()]), strict=True))
    return [labels[repr(variant)] for variant in variants]


def _without_repeats(configs: Sequence[Mapping[str, Any]], keys: Sequence[str]) -> list[str]:
    """Return `keys` without those that only repeat an earlier key.

    A key repeats another if both end in the same name and have equal values in `configs`. For
    example, a training script's `lr` argument often equals `optimizer.lr`.
    """
    kept: list[str] = []
    for key in keys:
        same_end = [other for other in kept if other.rpartition(".")[2] == key.rpartition(".")[2]]
        having = [config for config in configs if key in config]
        if not any(all(config[key] == config.get(o) for config in having) for o in same_end):
            kept.append(key)
    return kept


def _with_file_name(config: Mapping[str, Any]) -> Mapping[str, Any]:
    if "topology.file" not in config:
        return config
    name = {"topology.name": Path(config["topology.file"]).name}
    return {key: value for key, value in config.items() if key != "topology.file"} | name


def label_words(config: Mapping[str, Any], keys: Sequence[str]) -> list[str]:
    """Format the config's value of each key for a label, such as `["H=8", "ring", "lr 0.1"]`."""
    return [
        label_word(key, Path(str(config[key])).name if _is_path(key) else short(config[key]), keys)
        for key in keys
        if key in config
    ]


def label_word(key: str, value: str, keys: Sequence[str]) -> str:
    """Format the `value` of one key for a label that shows all of `keys`."""
    section, _, last = key.rpartition(".")
    if key == PERIOD:
        return f"H={value}"
    if key in ("algorithm.name", "topology.name", "optimizer.name", "task.name"):
        return value
    if last in ("name", "kind"):
        return f"{section.rpartition('.')[2]} {value}"
    is_unique = sum(other.rpartition(".")[2] == last for other in keys) == 1
    return f"{last if is_unique else key} {value}"


def _is_path(key: str) -> bool:
    return key.rpartition(".")[2] in ("file", "path")


def short(value: Any) -> str:
    """Format a config value as a short string."""
    if isinstance(value, float):
        return f"{value:g}"
    value = in_words(value)
    if not isinstance(value, str):
        value = yaml.safe_dump(value, default_flow_style=True, width=10_000).removesuffix("...\n")
    text = " ".join(value.split())
    return text if len(text) <= MAX_VALUE_CHARS else "…" + text[1 - MAX_VALUE_CHARS :]


def by_method(groups: Sequence[Group]) -> list[list[int]]:
    """Partition the indices of `groups` by method, in order of first appearance."""
    indices: dict[str, list[int]] = defaultdict(list)
    for index, group in enumerate(groups):
        indices[group.method].append(index)
    return [*indices.values()]


def choose_baseline(
    groups: Sequence[Group], wanted: str | None, variants: Sequence[str] = ()
) -> Group:
    """Return the group that all other groups are compared with.

    Args:
        groups: The candidates.
        wanted: A label, a unique part of a label, or a run directory. If None, the baseline is the
            first group of the sweep's `compare.baseline`, then the first group with parallel SGD,
            then the first group. A method or one of the `variants` stands for its first group.
        variants: Each group's label without its conditions, as the report shows it.

    Raises:
        UserError: If `wanted` matches no group or several groups.
    """
    if wanted is None:
        sweeps = sweeps_of(group.runs[0] for group in groups)
        method = next(filter(None, (sweep.compare.baseline for sweep in sweeps)), None)
        named = [g for g in groups if g.method == method]
        parallel = [g for g in groups if g.config.get("algorithm.name") == "parallel_sgd"]
        return (named or parallel or groups)[0]
    exact = [
        g
        for g in groups
        if wanted in (g.label, g.legend) or expand_home(wanted) in [r.path for r in g.runs]
    ]
    matches = exact or [g for g in groups if wanted in g.label]
    matches = matches or [g for g in groups if wanted in g.legend]
    if len(matches) != 1:
        named = [g for g, variant in zip(groups, variants, strict=False) if variant == wanted]
        named += [g for g in groups if g.method == wanted]
        if named:
            return named[0]
        labels = "; ".join(g.label for g in (matches or groups)[:20])
        what = "is part of several labels" if matches else "is not a label"
        raise UserError(f"{wanted!r} {what}; use one of: {labels}", "--baseline")
    return matches[0]
