"""Read a sweep, which is a config with a `compare` section, and expand it into points.

A point is the config of one run. Its identity is a hash of all keys that affect the records, with
each file path replaced by the file's content. A sweep therefore runs each distinct config only
once, even if the sweep is extended later or files are moved.
"""

import hashlib
import json
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from decentral.algorithms.selection import choose_algorithm
from decentral.analysis.results.stored_sweep import read_stored_sweep
from decentral.analysis.results.sweep_config import VALIDATION, CompareConfig
from decentral.analysis.sweeps import evaluation_batch, one_machine
from decentral.analysis.sweeps.length import (
    counted_in_steps,
    forget_samples,
    length_keys,
    loader_batch_size,
    with_steps,
)
from decentral.analysis.sweeps.shared_options import SharedOptions
from decentral.compat import clipping
from decentral.compat.defaults import UPGRADE_KEYS
from decentral.compat.module_paths import with_earlier_paths
from decentral.config import reading as configs
from decentral.config.epochs import schedules_epochs
from decentral.config.keys import check_keys
from decentral.config.limits import check_points
from decentral.config.objects import ObjectName
from decentral.config.options import validation_error
from decentral.config.paths import expand_home
from decentral.config.schema import Config, as_name
from decentral.config.storing import object_keys
from decentral.config.sweep_keys import lookup, override_sweep
from decentral.engines.checkpoints.resuming import with_first_defaults
from decentral.engines.clock.options import describes_network
from decentral.errors import UserError
from decentral.records import data_files
from decentral.records.budget import Budget, applies_to_one_machine
from decentral.records.run_directory import first_release
from decentral.tasks.build import build_task
from decentral.training.optim.lr_schedules import AUTO, STEP_OPTIONS, has_own_length
from decentral.utils.masking import masked
from decentral.utils.messages import muted
from decentral.utils.quoting import file_name

EVALUATIONS = 10  # the default of `record.evaluations` in a new sweep
BATCH_SIZE = "task.batch_size"
COMPUTE = "network.compute_ms"
PLACEHOLDER_STEPS = 1000  # used for a config that has a budget and no `steps`
# `scale_lr` is already part of the optimizer's options.
NOT_IN_IDENTITY = {"name", "loggers", "checkpoint", "ray", "scale_lr"}


@dataclass(frozen=True)
class Point:
    """One run of a sweep.

    Attributes:
        config: The run's config. With a budget, `steps` is only the length that the schedule was
            written for.
        method: The name of the run's method.
        values: The values of the grid keys that the run uses.
        identity: A hash of everything that affects the records. See `identify`.
        budget: The run's budget, if any.
        length: For a run of `compare.one_machine`, its length as a multiple of the budget or steps.
        reference: A key that a run shares with the one-machine runs that it is compared with.
        repeat: The number of earlier methods that have a run with the same settings.
        cell: The grid values as the user wrote them. `values` may be derived from these.
        keys: The overrides that turn the sweep's base config into `config`. Empty for a run of
            `compare.one_machine`.
        has_earlier_paths: Whether `identity` hashes the earlier paths of decentral's modules.
    """

    config: Config
    method: str
    values: Mapping[str, Any]
    identity: str
    budget: Budget | None = None
    length: float | None = None
    reference: str = ""
    repeat: int = 0
    cell: Mapping[str, Any] = field(default_factory=dict)
    keys: Mapping[str, Any] = field(default_factory=dict)
    has_earlier_paths: bool = False

    def identify(self, of_file: Callable[[str], str]) -> str:
        """Hash this run's config, with each file path replaced by `of_file(path)`."""
        return identify(
            self.config, of_file, self.budget, self.length, self.repeat, self.has_earlier_paths
        )

    def is_written_as(self, config: Config, grid: Iterable[str]) -> bool:
        """Return whether `config` has this run's method, seed and values of the `grid` keys."""
        if (config.name, config.seed) != (self.method, self.config.seed):
            return False
        stored, own = config.model_dump(), self.config.model_dump()
        return all(
            lookup(stored, key) in (lookup(own, key), self.cell.get(key, ...)) for key in grid
        )

    @property
    def setting(self) -> str:
        """A key that the run shares with the runs that differ only in their seed."""
        return json.dumps([self.method, self.values])

    @property
    def name(self) -> str:
        """The name of the run directory: the label, followed by the config hash."""
        return file_name(self.label, self.identity)

    @property
    def label(self) -> str:
        """The method, grid values and seed as a string for messages."""
        return _label(self.method, {**self.values, "seed": self.config.seed})


@dataclass(frozen=True)
class Sweep:
    """An expanded sweep.

    Attributes:
        name: The name of the sweep.
        base: The raw config without its `compare` section.
        compare: That section.
        points: The runs, including those that only a finalist needs.
        directory: The directory to which the sweep writes.
        notes: Messages for the user about how the config was expanded.
        has_unequal_batches: Whether the runs differ in an evaluation batch that affects their loss.
    """

    name: str
    base: Mapping[str, Any]
    compare: CompareConfig
    points: Sequence[Point]
    directory: Path
    notes: Sequence[str] = ()
    has_unequal_batches: bool = False

    def as_mapping(self) -> dict[str, Any]:
        """Return the config from which `read_sweep` builds this sweep."""
        return {**self.base, "compare": self.compare.model_dump(exclude_defaults=True)}

    def dump(self) -> str:
        """Serialize the sweep as YAML that `read_sweep` can read back."""
        return configs.to_yaml(self.as_mapping())


def read_sweep(
    source: configs.Source,
    overrides: Mapping[str, Any] | None = None,
    out: str | Path | None = None,
) -> Sweep:
    """Read a sweep's config, apply overrides, and list its runs. This may build a user's task.

    Args:
        source: A YAML file, a mapping or a Config.
        overrides: Values by dotted key. Keys such as `compare.grid.optimizer.lr` and
            `compare.methods.local_sgd.algorithm.period` are allowed too.
        out: The directory of the sweep. Defaults to a new one, `runs/NAME-TIME`.

    Raises:
        UserError: If the sweep is invalid. The error names the key, and the run if applicable.
    """
    raw, folder = configs.open_config(source)
    overrides = overrides or {}
    raw = override_sweep(raw, overrides)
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
    _check_finalists(compare)
    configs.find_files(raw, folder)
    compare = _with_absolute_files(compare, folder)
    forget_samples()
    name = str(raw.get("name", "compare"))
    directory = expand_home(out or f"runs/{name}-{datetime.now():%Y%m%d-%H%M%S-%f}")
    raw = _with_evaluations(raw, directory)
    asked_seeds = compare.all_seeds
    compare = _with_stored_seeds(compare, directory)
    shared = SharedOptions(raw)
    points = _expand(raw, compare, shared)
    shared.check()
    _check_points(points, compare)
    _check_step_times(points, compare)
    notes = [*shared.messages()]
    if out is None:
        notes.append(f"sweep directory: {directory}")
    is_unequal = evaluation_batch.batches_matter([point.config for point in points])
    size = evaluation_batch.shared_batch_size([p.config for p in points], directory, is_unequal)
    if size is not None:
        raw = configs.override(raw, {evaluation_batch.KEY: size})
        points = _expand(raw, compare, shared)
        # A method that replaces the whole section `record` does not get the shared size.
        is_unequal = evaluation_batch.batches_matter([point.config for point in points])
        notes.append(
            f"the loss depends on its batch, so all runs are evaluated in batches of {size} samples"
            f" ({evaluation_batch.KEY})"
        )
    points = _with_stored_identities(points, directory)
    if kept := [str(seed) for seed in compare.all_seeds if seed not in asked_seeds]:
        notes.append(f"{directory} also has runs with the seeds {', '.join(kept)}, which it keeps")
    return Sweep(name, raw, compare, points, directory, notes, bool(is_unequal))


def _with_stored_seeds(compare: CompareConfig, directory: Path) -> CompareConfig:
    """Return `compare` with the further seeds that the sweep in `directory` has already run.

    Each of these seeds keeps its role: it is for all configs, or only for the finalists.
    """
    if not (directory / "compare.yaml").is_file():
        return compare
    with muted():  # a damaged file is replaced
        stored = read_stored_sweep(directory).compare
    further = {*stored.all_seeds} - {*compare.all_seeds}
    started = set()
    for path in directory.glob("points/*/config.yaml") if further else ():
        with suppress(UserError):
            started.add(configs.read(path).get("seed", 0))
    further &= started
    seeds = [*compare.seeds, *(seed for seed in stored.seeds if seed in further)]
    finalists = compare.finalists
    if stored.finalists is not None and not further.issubset(seeds):
        additional = [*compare.all_seeds, *sorted(further)]
        finalists = stored.finalists.model_copy(update={"seeds": additional})
    elif finalists is not None and {*finalists.seeds}.issubset(seeds):
        finalists = None  # all configs have these seeds
    return compare.model_copy(update={"seeds": seeds, "finalists": finalists})


def _with_stored_identities(points: list[Point], directory: Path) -> list[Point]:
    """Give each point the form and the identity in which `directory` has its run, if any."""
    stored = {path.name.rpartition("-")[2] for path in directory.glob("points/*-*")}
    if not (others := stored - {point.identity for point in points}):
        return points
    content = cache(data_files.content)
    release = first_release(directory)
    kept = []
    for point in points:
        forms = [] if point.identity in stored else _equal_configs(point.config, release)
        for config, has_earlier_paths in product(forms, [False, True]):
            form = replace(point, config=config, has_earlier_paths=has_earlier_paths)
            if (identity := form.identify(content)) in others:
                point = replace(form, identity=identity)
                break
        kept.append(point)
    return kept


def _equal_configs(config: Config, release: tuple[int, int] | None) -> list[Config]:
    """List the configs that mean the same as `config` in a sweep that a `release` has begun.

    They state, or omit, the values that the defaults of that release give.
    """
    complete = with_first_defaults(config, release)
    forms = [complete]
    for key in UPGRADE_KEYS:
        if lookup(complete.model_dump(), key) is not None:
            omitting = [configs.load(form, {key: configs.REMOVE}) for form in forms]
            if with_first_defaults(omitting[0], release) == complete:
                forms += omitting
    return forms


def _with_evaluations(raw: dict[str, Any], directory: Path) -> dict[str, Any]:
    """Return `raw` with the default number of evaluations, unless the user has chosen one.

    A sweep in `directory` that has begun without this default keeps its settings, and so its runs.
    """
    key = "record.evaluations"
    if lookup(raw, key) is not None or lookup(raw, "record.evaluate_every") is not None:
        return raw
    with suppress(UserError):  # the directory has no sweep
        stored = configs.read(directory / "compare.yaml")
        if lookup(stored, key) is None and any(directory.glob("points/*")):
            return raw
    is_valid = isinstance(raw.get("record") or {}, Mapping)  # otherwise `load` reports the error
    return configs.override(raw, {key: EVALUATIONS}) if is_valid else raw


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
    for key, values in compare.grid.items():
        if len({repr(masked(value, key)) for value in values}) < len({*map(repr, values)}):
            raise UserError(
                "a sweep stores no secrets, so it cannot tell apart values that differ only in a"
                " password or in an option with a name like secret or api_key. If this is no"
                " secret, rename the option",
                f"compare.grid.{key}",
            )
    if raw.get("seed") is not None:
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
    """Raise UserError for settings that conflict with `compare.budget` or `compare.one_machine`."""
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
                "a speed-up over one machine needs the same steps for all; remove it, or"
                " compare.one_machine",
                f"compare.methods.{name}.steps",
            )


def _check_finalists(compare: CompareConfig) -> None:
    """Raise UserError if `compare.finalists` adds no seed, or does not limit the finalists."""
    if compare.finalists is None:
        return
    if {*compare.all_seeds} == {*compare.seeds}:
        raise UserError(
            f"must add to the {len(compare.seeds)} seeds of compare.seeds; set a larger number, or"
            " compare.finalists=null",
            "compare.finalists.seeds",
        )
    if compare.finalists.best is None and compare.pick is None:
        raise UserError(
            "is required without compare.pick; set the number of finalists, such as 2",
            "compare.finalists.best",
        )


def _with_absolute_files(compare: CompareConfig, folder: Path) -> CompareConfig:
    """Return a copy of `compare` with absolute file paths in its grid and methods.

    A relative path is looked up in the working directory first, then in `folder`.
    """

    def absolute(key: str, value: Any) -> Any:
        raw = configs.override({}, {key: value})
        configs.find_files(raw, folder)
        return lookup(raw, key)

    grid = {key: [absolute(key, value) for value in values] for key, values in compare.grid.items()}
    methods = {
        name: {key: absolute(key, value) for key, value in keys.items()}
        for name, keys in compare.methods.items()
    }
    return compare.model_copy(update={"grid": grid, "methods": methods})


def _expand(raw: Mapping[str, Any], compare: CompareConfig, shared: SharedOptions) -> list[Point]:
    """List the sweep's distinct runs by method, grid values and seed, in that order.

    `raw` is the config that all runs start from. One-machine reference runs come last.
    """
    points: dict[str, Point] = {}
    references: dict[str, Point] = {}  # the one-machine runs
    methods_with: dict[str, dict[str, int]] = {}  # by identity: the `repeat` of each method
    methods = compare.methods or [None]
    check_points(math.prod(map(len, [methods, *compare.grid.values(), compare.all_seeds])))
    cells = product(methods, product(*compare.grid.values()), compare.all_seeds)
    content = cache(data_files.content)
    needs_file = cache(describes_network)
    for method, values, seed in cells:
        method_keys = compare.methods[method] if method is not None else {}
        cell = dict(zip(compare.grid, values, strict=True)) | {"seed": seed}
        changes = _changes(cell, method_keys)
        try:
            keys = with_step_time(raw, changes, method_keys)
            config = _load(raw, keys, compare)
            if lacking := shared.lacking(config, method or config.algorithm.name, method_keys):
                keys = _changes(keys, dict.fromkeys(lacking))
                config = _load(raw, keys, compare)
            size = loader_batch_size(config) if BATCH_SIZE in compare.grid else None
            # A run that sets the default size has the identity of one that leaves it to a loader.
            if size is not None and config.task.batch_size in compare.grid[BATCH_SIZE]:
                keys = _changes(keys, {BATCH_SIZE: size})
                config = _load(raw, keys, compare)
            point = replace(
                _point(config, method, compare, content, needs_file), cell=changes, keys=keys
            )
            if size is not None:
                point = replace(point, values={**point.values, BATCH_SIZE: size})
            _check_point_budget(point)
            # Every method needs its whole grid, even where another method has the same settings.
            repeats = methods_with.setdefault(point.identity, {})
            if repeat := repeats.setdefault(point.method, len(repeats)):
                point = replace(point, repeat=repeat)
                point = replace(point, identity=point.identify(content))
            if compare.one_machine:
                reference_points = _one_machine_points(raw, cell, point.config, compare, content)
                point = replace(point, reference=reference_points[0].reference)
                references |= {other.identity: other for other in reference_points}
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


def _changes(cell: Mapping[str, Any], method_keys: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides of a run: a cell of the grid, and then the keys of its method."""
    return {key: value for key, value in cell.items() if key not in method_keys} | {**method_keys}


def with_step_time(
    raw: Mapping[str, Any], changes: Mapping[str, Any], method_keys: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Add to `changes` the time of a step, if they change the number of batches in it."""
    changed = configs.override(raw, changes)
    before, after = (lookup(each, "gradient.accumulate") or 1 for each in (raw, changed))
    compute_ms = lookup(changed, COMPUTE)
    are_valid = all(isinstance(each, int | float) for each in (before, after, compute_ms))
    if before == after or not are_valid or lookup(configs.override({}, method_keys), COMPUTE):
        return changes
    return _changes(changes, {COMPUTE: compute_ms * after / before})


def unreached_keys(sweep: Sweep) -> Iterator[tuple[str, str]]:
    """Yield (method, key) if a grid key would change a method's runs, but a section replaces it.

    A method that sets the dotted key itself overrides the grid on purpose.
    """
    compare = sweep.compare
    first = {key: values[0] for key, values in compare.grid.items()}

    def resolved(changes: Mapping[str, Any]) -> Config | None:
        try:
            config = _load(sweep.base, changes, compare)
            choose_algorithm(config)
        except UserError:
            return None  # the method does not have that option
        return without_unused_topology(config, describes_network)

    for method, keys in (compare.methods or {"the sweep": {}}).items():
        for key, values in compare.grid.items():
            if key in keys or not any(key.startswith(f"{other}.") for other in (*keys, *first)):
                continue
            for value in values:
                changes = _changes(first | {key: value}, keys)
                if resolved(_changes(changes, {key: value})) not in (None, resolved(changes)):
                    yield method, key
                    break


def _load(raw: Mapping[str, Any], changes: Mapping[str, Any], compare: CompareConfig) -> Config:
    """Load the config of one run: the base config `raw` with the dotted `changes` applied.

    If the sweep has a budget and `steps` is not set, a placeholder is used for `steps`.
    """
    if compare.budget is None or {"steps", "epochs"} & {*changes, *raw}:
        config = counted_in_steps(configs.load(raw, changes))
        return (
            configs.load(config, {"epochs": None}) if compare.budget and config.epochs else config
        )
    config = counted_in_steps(configs.load(raw, {**changes, "steps": PLACEHOLDER_STEPS}))
    options = schedule.options if (schedule := config.lr_schedule) else {}
    counting = [
        f"lr_schedule.{name}" for name in options if name in STEP_OPTIONS and options[name] != AUTO
    ]
    counting += [
        k for k in length_keys(config, 1) if k not in ("steps", "lr_schedule.stretched_from")
    ]
    counting += ["lr_schedule.name"] if schedule and has_own_length(schedule.name) else []
    counting += ["lr_schedule.interval"] if schedules_epochs(config) else []
    if counting:
        raise UserError(
            f"{counting[0]} depends on the length of the run; set steps to the length for which"
            " you chose its value. The sweep then scales it to the steps that fit into the budget",
            "steps",
        )
    return config


def _check_point_budget(point: Point) -> None:
    """Raise UserError if a run's config shows that it cannot be fitted to its budget.

    For example, the budget may be shorter than one step, or the run may never use it up.
    """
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
) -> list[Point]:
    """Build the one-machine reference runs for one grid cell, one run per training length.

    Args:
        raw: The base config of the sweep.
        cell: The grid values and the seed, by dotted key.
        compared: The config of the multi-worker run. It determines the training lengths.
        compare: The sweep's settings.
        content: Returns the content hash of a file.
    """
    keys = configs.override(raw, with_step_time(raw, cell, {}))
    if lookup(keys, "network.compute_ms") is None:
        raise UserError(
            "one machine requires the time of a step; set it outside of compare.methods",
            "network.compute_ms",
        )
    if keys.get("epochs") is not None:  # lengths are multiples of the workers' steps
        keys = configs.override(keys, {"steps": compared.steps})
    config = _load(one_machine.without_other_workers(keys), {}, compare)
    if schedules_epochs(config) and compared.steps_per_epoch:  # one machine has longer epochs
        epochs = -(-compared.steps // compared.steps_per_epoch)
        config = configs.load(config, {"lr_schedule.stretched_from": epochs})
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
        name = one_machine.method_name(length)
        budget = compare.budget
        longer = config
        if budget is None:
            longer = with_steps(config, max(1, round(length * config.steps)))
        else:
            budget = Budget(seconds=length * budget.amount)
        longer = longer.model_copy(update={"name": name})
        identity = identify(longer, content, budget, length)
        points.append(Point(longer, name, used, identity, budget, length, reference, cell=cell))
        _check_point_budget(points[-1])
    return points


def _point(
    config: Config,
    name: str | None,
    compare: CompareConfig,
    content: Callable[[str], str],
    describes_network: Callable[[str], bool],
) -> Point:
    """Check that `config` can run in a sweep, and wrap it in a Point (one run of the sweep).

    Args:
        config: The config of the run.
        name: The method's name in the sweep; None to use the algorithm's name.
        compare: The sweep's settings.
        content: Returns the content hash of a file.
        describes_network: Returns whether the simulated clock would read a given graph file.
    """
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
    sections = {
        key: getattr(config, key) for key in ("task", "algorithm", "topology", "lr_schedule")
    }
    for key, section in (sections | config.optimizer.each).items():
        chosen = getattr(section, "name", None)
        if isinstance(chosen, ObjectName):
            raise UserError(
                f"the processes of a sweep cannot import {chosen}; write a function in a file, such"
                " as mine.py (in a notebook with %%writefile mine.py), and import it from there",
                f"{key}.name",
            )
    for key in object_keys(config):
        if key.partition(".")[0] not in NOT_IN_IDENTITY:
            raise UserError(
                "a sweep stores its options as YAML, but this is a Python object; pass numbers or"
                " names, and build the object in your function",
                key,
            )
    config = without_unused_topology(config, describes_network)
    method = name or config.algorithm.name
    config = config.model_copy(update={"name": as_name(method)})
    resolved = config.model_dump()
    values = {key: value for key in compare.grid if (value := lookup(resolved, key)) is not None}
    return Point(config, method, values, identify(config, content, compare.budget), compare.budget)


def uses_topology(config: Config) -> bool:
    """Return whether the config's training method needs a topology."""
    return choose_algorithm(config).needs_topology


def without_unused_topology(config: Config, describes_network: Callable[[str], bool]) -> Config:
    """Remove the topology from `config` if neither the method nor the simulated clock uses it.

    Args:
        config: The config of one run. It is not modified.
        describes_network: Returns whether the simulated clock would read a given graph file. It is
            not consulted if `network.file` is set.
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
    repeat: int = 0,
    has_earlier_paths: bool = False,
) -> str:
    """Return a hash that identifies a run by the settings that affect its results.

    Args:
        config: The config of the run.
        of_file: Maps each file path in the config to the text to hash, such as a content hash.
        budget: The run's budget of seconds or bytes, if any.
        length: The relative training length, for a one-machine reference run.
        repeat: Distinguishes the runs of methods that have the same settings.
        has_earlier_paths: Whether to hash the paths that decentral's modules had in stored configs.
    """
    # Defaults are left out, so that a new option in a later version changes no identity.
    kept = clipping.hashed_keys(config, NOT_IN_IDENTITY)
    if budget is not None:
        kept["budget"] = budget.model_dump(exclude_none=True)
    if length is not None:
        kept["one_machine"] = length
    if not config.ray.send_early:  # it changes the simulated time
        kept["send_early"] = False
    if repeat:
        kept["repeat"] = repeat
    text = json.dumps(data_files.replace(masked(kept), of_file), sort_keys=True)
    if has_earlier_paths:
        text = with_earlier_paths(text)
    return hashlib.sha256(text.encode()).hexdigest()[:12]


def _check_points(points: Sequence[Point], compare: CompareConfig) -> None:
    """Raise UserError for a grid key without effect, an unknown baseline, or an invalid `pick`."""
    compared = [point for point in points if point.length is None]
    for key, values in compare.grid.items():
        if len(values) > 1 and len({json.dumps(p.values.get(key)) for p in compared}) == 1:
            raise UserError(
                "makes no difference: every method sets it, no method uses it, or its files have"
                " the same content; remove it",
                f"compare.grid.{key}",
            )
    if compare.one_machine and any(point.config.steps_per_epoch for point in compared):
        lengths = {
            (p.reference, (p.config.steps, schedules_epochs(p.config) and p.config.steps_per_epoch))
            for p in compared
        }
        if len(lengths) > len(dict(lengths)):
            raise UserError(
                "a speed-up over one machine needs the same steps for all, but the epochs of these"
                " runs differ; count steps, also in lr_schedule, or remove compare.one_machine",
                "epochs",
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
    by_task = {repr(point.config.task): point.config for point in points}
    if compare.pick.by.startswith(VALIDATION) and not all(map(_has_validation, by_task.values())):
        raise UserError(
            "needs samples that are held out; set task.validation=0.1, or choose by the training"
            " loss: compare.pick.by=train_loss_of_mean. A number of `evaluate` is eval_NAME",
            "compare.pick.by",
        )


def _check_step_times(points: Sequence[Point], compare: CompareConfig) -> None:
    """Raise UserError if runs of a race inherit one step time for different batches or models."""
    if compare.budget is None or compare.budget.seconds is None:
        return
    labels: dict[str, str] = {}  # the first run with each batch size and model
    # A run that counts epochs has got its loader's batch size already.
    has_sizes = any(point.config.task.has_batch_size for point in points)
    for point in points:
        has_own_time = lookup(configs.override({}, point.cell), COMPUTE) is not None
        if point.config.network.compute_ms and not has_own_time:
            task = point.config.task
            size = loader_batch_size(point.config) if has_sizes else None
            work = [size or task.batch_size, task.options.get("model")]
            labels.setdefault(json.dumps(work, default=str, sort_keys=True), point.label)
    if len(labels) > 1:
        first, second, *_ = labels.values()
        raise UserError(
            f"a race needs the step time of each batch size and model, but {first} and {second}"
            " differ in these and share one time. List each in compare.methods, with its own"
            f" {COMPUTE}",
            COMPUTE,
        )


def _has_validation(config: Config) -> bool:
    """Return whether a run has a validation set. This may build a user's task."""
    if config.task.validation is not None or not config.task.is_own:
        return config.task.validation is not None
    return build_task(config.task, config.workers, config.seed).validation is not None


def _label(method: str, values: Mapping[str, Any]) -> str:
    """Format a method and its settings as `METHOD KEY=VALUE ...`."""
    return " ".join([method, *(f"{key}={_short(value)}" for key, value in values.items())])


def _short(value: Any) -> str:
    """Format a value as one word: a section as its values, and a path as the file's stem."""
    if isinstance(value, Mapping):
        value = [item for item in value.values() if item is not None]
    if isinstance(value, list | tuple):
        return "+".join(map(_short, value))
    if isinstance(value, str) and "/" in value:
        return Path(value).stem
    return "null" if value is None else str(value)
