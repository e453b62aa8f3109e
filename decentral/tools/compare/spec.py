"""A sweep: a config with a section `compare`, which expands to many points.

A point is the config of one run. Its identity is a hash of all keys that change the records, with
the content of files in place of their paths. So a sweep runs each different config once, also if it
grows later, or if files move.
"""

import hashlib
import json
import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cache
from itertools import product
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BeforeValidator, Field, ValidationError

from decentral.algorithms.selection import choose_algorithm
from decentral.clock.options import describes_network
from decentral.config import reading as configs
from decentral.config.keys import check_keys
from decentral.config.objects import ObjectName
from decentral.config.options import validation_error
from decentral.config.schema import Config
from decentral.config.types import Count, Keys, Positive, PositiveInt
from decentral.errors import UserError
from decentral.records import data_files
from decentral.records.budget import Budget, applies_to_one_machine
from decentral.tools.compare import one_machine
from decentral.tools.compare.length import length_keys, with_steps

MAX_POINTS = 10_000
PLACEHOLDER_STEPS = 1000  # of a config that has a budget and no `steps`
NOT_IN_IDENTITY = {"name", "loggers", "checkpoint", "ray"}
LONGEST_NAME = 120  # of a point's directory, without the identity
DOTTED = re.compile(r"(compare\.grid|compare\.methods\.[^.]+)\.(.+)")


def _first_seeds(seeds: object) -> object:
    return list(range(seeds)) if type(seeds) is int and 0 < seeds <= MAX_POINTS else seeds


class PickConfig(Keys):
    """For each method, choose the best values of some keys, such as the learning rate.

    The test set cannot decide, because the report uses it to compare the chosen runs.
    """

    keys: Annotated[list[str], Field(min_length=1)]
    """Keys of `grid` whose best value is chosen."""
    by: Literal[
        "validation_loss", "validation_accuracy", "train_loss_of_mean", "optimality_gap", "loss"
    ] = "validation_loss"
    """The column of the last record that decides."""


class CompareConfig(Keys):
    """What a sweep varies, and where it runs."""

    grid: dict[str, Annotated[list[Any], Field(min_length=1)]] = Field(default={})
    """Keys of the config, with dots, each with a list of values to try."""
    methods: dict[Annotated[str, Field(pattern=r"^[A-Za-z0-9_-]+$")], dict[str, Any]] = Field(
        default={}
    )
    """Names of methods, each with the keys and values that define it; they override the grid."""
    seeds: Annotated[list[Count], Field(min_length=1), BeforeValidator(_first_seeds)] = Field(
        default=[0]
    )
    """How many seeds to run, or a list of seeds."""
    budget: Budget | None = None
    """Gives each run the same simulated seconds or bytes, instead of the same steps."""
    one_machine: bool | Annotated[list[Positive], Field(min_length=2)] = False
    """Adds runs of one machine, which give each method its worth. A list has their lengths, as
    multiples of the budget or of `steps`; `true` doubles from 0.25 up to the number of workers."""
    baseline: str | None = None
    """The method that the report compares the others with."""
    pick: PickConfig | None = None
    """Chooses the best values of some keys for each method."""
    on: Literal["processes", "ray"] = "processes"
    """Run on `processes` of this machine, or as tasks of a `ray` cluster."""
    processes: PositiveInt | None = None
    """Runs at the same time; by default as many as there are cores."""
    threads: PositiveInt = 1
    """Threads of each run."""


@dataclass(frozen=True)
class Point:
    """One run of a sweep.

    Attributes:
        config: With a budget, its `steps` are only the length that its schedule is written for.
        values: The values of the grid's keys that the run uses.
        length: For a run of `compare.one_machine`, its multiple of the budget or the steps.
        reference: Equal for a run and the runs of one machine that it is compared with.
    """

    config: Config
    method: str
    values: Mapping[str, Any]
    identity: str
    budget: Budget | None = None
    length: float | None = None
    reference: str = ""

    def identify(self, of_file: Callable[[str], str]) -> str:
        """Compute the identity anew, with `of_file(path)` in place of each path."""
        return identify(self.config, of_file, self.budget, self.length)

    @property
    def name(self) -> str:
        """The name of its directory. The identity at the end makes it unique."""
        readable = re.sub(r"[^A-Za-z0-9._=+-]", "_", self.label.replace(" ", "-"))
        return f"{readable[:LONGEST_NAME]}-{self.identity}"

    @property
    def label(self) -> str:
        """For messages."""
        return _label(self.method, {**self.values, "seed": self.config.seed})


@dataclass(frozen=True)
class Sweep:
    """`base` is the config without its section `compare`."""

    name: str
    base: Mapping[str, Any]
    compare: CompareConfig
    points: Sequence[Point]

    def dump(self) -> str:
        """As YAML, from which `read_sweep` makes the same sweep."""
        section = self.compare.model_dump(exclude_defaults=True)
        return configs.to_yaml({**self.base, "compare": section})


def read_sweep(source: configs.Source, overrides: Mapping[str, Any] | None = None) -> Sweep:
    """Take a sweep from a YAML file, a mapping or a Config, apply dotted overrides, and expand it.

    `compare.grid.optimizer.lr` and `compare.methods.local_sgd.algorithm.period` are overrides too.

    Raises UserError, which names the wrong key, and the point if only some are wrong. This does not
    build the models and data of the points.
    """
    raw, folder = configs.open_config(source)
    overrides = overrides or {}
    raw = _override(raw, overrides)
    section = raw.pop("compare", None)
    if not isinstance(section, Mapping):
        raise UserError(
            "a sweep needs this section, for example compare: {grid: {optimizer.lr: [0.1, 0.3]},"
            f" seeds: 3}}; got {section!r}",
            "compare",
        )
    section = {key: value for key, value in section.items() if value is not None}
    check_keys(section, CompareConfig, "compare.")
    try:
        compare = CompareConfig.model_validate(section)
    except ValidationError as error:
        raise validation_error(error, "compare") from None
    _check_keys(raw, compare, overrides)
    _check_budget(compare)
    configs.find_files(raw, folder)
    compare = _with_absolute_files(compare, folder)
    points = _expand(raw, compare)
    _check_points(points, compare)
    return Sweep(str(raw.get("name", "compare")), raw, compare, points)


def _override(raw: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Apply the overrides. The keys in the grid and in a method have dots of their own."""
    dotted = {key: match for key in overrides if (match := DOTTED.fullmatch(key))}
    plain = {key: value for key, value in overrides.items() if key not in dotted}
    changed = configs.override(raw, plain)
    for key, match in dotted.items():
        place, name = match.groups()
        changed = configs.override(changed, {f"{place}.KEY": overrides[key]})
        section = _at(changed, place)
        section[name] = section.pop("KEY")
    for place in ("compare.grid", "compare.methods"):
        section = _at(changed, place)
        for name in [name for name in section or () if section[name] is None]:
            del section[name]
    return changed


def _check_keys(
    raw: Mapping[str, Any], compare: CompareConfig, overrides: Mapping[str, Any]
) -> None:
    """Raise UserError for a key that a sweep cannot vary, or that would have no effect."""
    places = {"compare.grid": compare.grid}
    places |= {f"compare.methods.{name}": keys for name, keys in compare.methods.items()}
    for place, keys in places.items():
        for key in keys:
            if key in ("seed", "name", "engine") or key.split(".")[0] in ("compare", "ray"):
                remedy = "use compare.seeds" if key == "seed" else "remove it"
                raise UserError(f"a sweep cannot vary {key}; {remedy}", f"{place}.{key}")
    if "seed" in raw:
        raise UserError(f"remove it, and set compare.seeds=[{raw['seed']}]", "seed")
    if raw.get("engine", "sim") != "sim":
        raise UserError("a sweep runs in the simulator; set engine=sim", "engine")
    in_all_methods = set.intersection(*map(set, compare.methods.values() or [()]))
    for key in overrides:
        if key in compare.grid:
            raise UserError(f"the grid replaces this value; set compare.grid.{key}=[...]", key)
        if key in in_all_methods:
            raise UserError(
                f"every method replaces this value; set compare.methods.NAME.{key}", key
            )


def _check_budget(compare: CompareConfig) -> None:
    """Raise UserError for keys that contradict the budget or `one_machine`."""
    if compare.budget is not None and len(compare.grid.get("steps", ())) > 1:
        raise UserError(
            "compare.budget decides the steps; remove one of them", "compare.grid.steps"
        )
    if not compare.one_machine:
        return
    if compare.budget is not None and compare.budget.seconds is None:
        raise UserError(
            "one machine sends no bytes; use compare.budget.seconds, or remove it",
            "compare.one_machine",
        )
    for name, keys in compare.methods.items():
        if name.startswith(one_machine.NAME):
            raise UserError(
                "compare.one_machine uses this name; rename the method", f"compare.methods.{name}"
            )
        if compare.budget is None and "steps" in keys:
            raise UserError(
                "the worth of a method requires the same steps for all; remove it, or"
                " compare.one_machine",
                f"compare.methods.{name}.steps",
            )


def _with_absolute_files(compare: CompareConfig, folder: Path) -> CompareConfig:
    """Make the paths of files in the grid and in the methods absolute."""

    def absolute(key: str, value: Any) -> Any:
        raw = configs.override({}, {key: value})
        configs.find_files(raw, folder)
        return _at(raw, key)

    grid = {key: [absolute(key, value) for value in values] for key, values in compare.grid.items()}
    methods = {
        name: {key: absolute(key, value) for key, value in keys.items()}
        for name, keys in compare.methods.items()
    }
    return compare.model_copy(update={"grid": grid, "methods": methods})


def _expand(raw: Mapping[str, Any], compare: CompareConfig) -> list[Point]:
    """All different points, by method, then by the values of the grid, then by seed."""
    points: dict[str, Point] = {}
    references: dict[str, Point] = {}  # the runs of one machine
    cells = product(compare.methods or [None], product(*compare.grid.values()), compare.seeds)
    of_file = cache(data_files.content), cache(describes_network)
    for count, (method, values, seed) in enumerate(cells):
        if count >= MAX_POINTS:
            raise UserError(f"a sweep has at most {MAX_POINTS} points; try fewer", "compare.grid")
        own = compare.methods[method] if method is not None else {}
        changes = {k: v for k, v in zip(compare.grid, values, strict=True) if k not in own} | own
        changes["seed"] = seed
        try:
            point = _point(_load(raw, changes, compare), method, compare, *of_file)
            _check_point_budget(point)
            if compare.one_machine:
                cell = dict(zip(compare.grid, values, strict=True)) | {"seed": seed}
                alone = _one_machine_points(raw, cell, point.config, compare, *of_file)
                point = replace(point, reference=alone[0].reference)
                references |= {other.identity: other for other in alone}
                if points.get(point.identity, point).reference != point.reference:
                    raise UserError(
                        "this method replaces a key of the grid, so it is unclear which runs of one"
                        " machine it is compared with; add that key to compare.pick.keys",
                        "compare.one_machine",
                    )
        except UserError as error:
            where = _label(method or "", {k: v for k, v in changes.items() if k != "seed"}).strip()
            raise UserError(f"{error.message}; at the point {where}", error.key) from None
        points.setdefault(point.identity, point)
    return [*points.values(), *sorted(references.values(), key=lambda point: point.length or 0)]


def _load(raw: Mapping[str, Any], changes: Mapping[str, Any], compare: CompareConfig) -> Config:
    """Load the config of a point. With a budget, `steps` is optional."""
    if compare.budget is None or "steps" in changes or "steps" in raw:
        return configs.load(raw, changes)
    config = configs.load(raw, {**changes, "steps": PLACEHOLDER_STEPS})
    if counting := [key for key in length_keys(config, 1) if key != "steps"]:
        raise UserError(
            f"{counting[0]} depends on the length of the run; set steps to the length that it is"
            " written for, and it is stretched to the steps that fit into the budget",
            "steps",
        )
    return config


def _check_point_budget(point: Point) -> None:
    """Raise UserError if the config alone shows that a point cannot be fitted to its budget."""
    config, budget = point.config, point.budget
    if budget is None:
        return
    length_keys(config, config.steps)  # refuses a schedule that cannot be stretched
    step_s = (config.network.compute_ms or 0) * 1e-3
    if budget.seconds is not None and budget.seconds < step_s:
        raise UserError(
            f"must cover one step, but {point.method} has {budget.seconds:g} seconds and a step"
            f" computes for {step_s:g}; use a larger budget",
            "compare.budget.seconds",
        )
    if config.workers == 1 and config.over is None and (budget.seconds is None or not step_s):
        raise UserError(
            f"is never used up: {point.method} has one worker, which sends nothing; use a budget of"
            " seconds, and network.compute_ms above 0",
            f"compare.budget.{budget.unit}",
        )


def _one_machine_points(
    raw: Mapping[str, Any],
    cell: Mapping[str, Any],
    compared: Config,
    compare: CompareConfig,
    content: Callable[[str], str],
    describes_network: Callable[[str], bool],
) -> list[Point]:
    """Return the runs of one machine for the grid's values in `cell`, one for each length.

    They take no keys of the method whose config is `compared`.
    """
    keys = configs.override(raw, cell)
    if _at(keys, "network.compute_ms") is None:
        raise UserError(
            "one machine requires the time of a step; set it outside of compare.methods",
            "network.compute_ms",
        )
    config = _load(one_machine.without_other_workers(keys), {}, compare)
    if config.task.sampling == "full":
        raise UserError(
            "takes one worker's batch, and task.sampling=full has none; remove one of them",
            "compare.one_machine",
        )
    picked = compare.pick.keys if compare.pick is not None else []
    used = _point(config, one_machine.NAME, compare, content, describes_network).values
    used = {key: value for key, value in used.items() if applies_to_one_machine(key)}
    reference = json.dumps({key: used[key] for key in used if key not in picked})
    lengths = compare.one_machine
    if isinstance(lengths, bool):
        lengths = one_machine.default_lengths(compared.workers)
    points = []
    for length in lengths:
        name, budget, longer = one_machine.method_name(length), compare.budget, config
        if budget is None:
            longer = with_steps(config, max(1, round(length * config.steps)))
        else:
            budget = Budget(seconds=length * budget.amount)
        longer = longer.model_copy(update={"name": name})
        identity = identify(longer, content, budget, length)
        points.append(Point(longer, name, used, identity, budget, length, reference))
        _check_point_budget(points[-1])
    return points


def _point(
    config: Config,
    name: str | None,
    compare: CompareConfig,
    content: Callable[[str], str],
    describes_network: Callable[[str], bool],
) -> Point:
    if config.network.compute_ms is None:
        raise UserError(
            "runs of a sweep share the machine, so they cannot measure the time of a step; set it,"
            " for example network.compute_ms=2",
            "network.compute_ms",
        )
    if config.checkpoint.path is not None:
        raise UserError(
            "each run of a sweep has its checkpoints in its own run directory; remove it",
            "checkpoint.path",
        )
    for key in ("task", "algorithm", "topology"):
        chosen = getattr(getattr(config, key), "name", None)
        if isinstance(chosen, ObjectName):
            raise UserError(
                f"the processes of a sweep cannot import {chosen}; write a function in a file, such"
                " as mine.py (in a notebook with %%writefile mine.py), and import it from there",
                f"{key}.name",
            )
    config = without_unused_topology(config, describes_network)
    method = name or config.algorithm.name
    config = config.model_copy(update={"name": method})
    resolved = config.model_dump()
    values = {key: value for key in compare.grid if (value := _at(resolved, key)) is not None}
    return Point(config, method, values, identify(config, content, compare.budget), compare.budget)


def uses_topology(config: Config) -> bool:
    """Whether the method does. The clock may use it too."""
    return choose_algorithm(config).needs_topology


def without_unused_topology(config: Config, describes_network: Callable[[str], bool]) -> Config:
    """The config without its topology, if the run is the same on every one.

    describes_network: whether the simulated clock needs a graph file, unless `network.file` is set.
    """
    topology = config.topology
    if topology is None or uses_topology(config):
        return config
    file = topology.file if config.network.file is None else None
    if file is not None and describes_network(file):
        return config
    return config.model_copy(update={"topology": None})


def identify(
    config: Config,
    of_file: Callable[[str], str],
    budget: Budget | None = None,
    length: float | None = None,
) -> str:
    """A hash of the keys that change the records, with `of_file(path)` in the place of a path."""
    # Defaults are left out, so that a new option in a later version changes no identity.
    kept = config.model_dump(exclude_defaults=True, exclude=NOT_IN_IDENTITY)
    if budget is not None:
        kept["budget"] = budget.model_dump(exclude_none=True)
    if length is not None:
        kept["one_machine"] = length
    text = json.dumps(data_files.replace(kept, of_file), sort_keys=True)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _check_points(points: Sequence[Point], compare: CompareConfig) -> None:
    """Raise UserError for a key of the grid without effect, a wrong baseline, or a wrong `pick`."""
    compared = [point for point in points if point.length is None]
    for key, values in compare.grid.items():
        if len(values) > 1 and len({json.dumps(p.values.get(key)) for p in compared}) == 1:
            raise UserError(
                "makes no difference: every method sets it, no method uses it, or its files have"
                " the same content; remove it",
                f"compare.grid.{key}",
            )
    methods = sorted({point.method for point in points})
    if compare.baseline is not None and compare.baseline not in methods:
        raise UserError(
            f"must be a method: {', '.join(methods)}; got {compare.baseline!r}", "compare.baseline"
        )
    if compare.pick is None:
        return
    for key in compare.pick.keys:
        if key not in compare.grid:
            allowed = ", ".join(compare.grid)
            raise UserError(
                f"must be keys of the grid: {allowed}; got {key!r}", "compare.pick.keys"
            )
    validated = all(point.config.task.validation is not None for point in points)
    if compare.pick.by.startswith("validation") and not validated:
        raise UserError(
            "needs samples that are held out; set task.validation=0.1, or choose by the training"
            " loss: compare.pick.by=train_loss_of_mean",
            "compare.pick.by",
        )


def _at(raw: Mapping[str, Any], key: str) -> Any:
    """The value of a dotted key; None if there is none."""
    value: Any = raw
    for part in key.split("."):
        value = value.get(part) if isinstance(value, Mapping) else None
    return value


def _label(method: str, values: Mapping[str, Any]) -> str:
    return " ".join([method, *(f"{key}={_short(value)}" for key, value in values.items())])


def _short(value: Any) -> str:
    """A value in one word. Of a section only its values, of a path only the file's name."""
    if isinstance(value, Mapping):
        value = [item for item in value.values() if item is not None]
    if isinstance(value, list | tuple):
        return "+".join(map(_short, value))
    if isinstance(value, str) and "/" in value:
        return Path(value).stem
    return "null" if value is None else str(value)
