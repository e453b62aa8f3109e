"""Run a sweep and collect its results.

The sweep's directory contains compare.yaml (its config), points/ (one run directory per point),
points.json (their roles), tasks.json (what a user's task has loaded), table.csv (their results),
picked.yaml (the best values), winner.yaml (the best config), warnings.yaml (if there are warnings),
progress.json (for `decentral watch`) and report/. Finished runs are kept only if the user
resumes the sweep, or repeats an interrupted command: no check can show that all data are unchanged.
"""

import hashlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import yaml

from decentral.analysis.results.ranking import loss_column
from decentral.analysis.results.runs import Run
from decentral.analysis.results.runs import read as read_run
from decentral.analysis.results.stored_sweep import (
    StoredPoint,
    StoredSweep,
    read_stored_sweep,
    write_points,
)
from decentral.analysis.results.sweep_config import (
    NO_TEST_METRIC,
    UNDECIDED,
    VALIDATION,
    CompareConfig,
    PickConfig,
)
from decentral.analysis.results.worth import worths_of
from decentral.analysis.sweeps import task_versions
from decentral.analysis.sweeps.comparison import Comparison, results_of
from decentral.analysis.sweeps.evaluation_batch import batch_size_of
from decentral.analysis.sweeps.finalists import finalists_of, with_seeds_for
from decentral.analysis.sweeps.job import Job, run_jobs
from decentral.analysis.sweeps.observer import Observer, Recording, was_interrupted
from decentral.analysis.sweeps.pick import pick
from decentral.analysis.sweeps.places import (
    ChangedSweepError,
    differences,
    find,
    set_aside,
    update,
)
from decentral.analysis.sweeps.processes import Processes, visible_gpus
from decentral.analysis.sweeps.same_task import DriverTask, driver_task, task_key
from decentral.analysis.sweeps.show_sweep import Notebook
from decentral.analysis.sweeps.spec import Point, Sweep, read_sweep
from decentral.analysis.sweeps.table import add_worth, as_csv, table_of
from decentral.analysis.sweeps.warnings import (
    budget_warnings,
    config_warnings,
    result_warnings,
    validity_warnings,
)
from decentral.analysis.sweeps.winners import write_winners
from decentral.config import own_code
from decentral.config.options import allowed
from decentral.config.paths import expand_home
from decentral.config.reading import Source, load, to_yaml
from decentral.config.schema import Config
from decentral.config.storing import require_secrets
from decentral.core.coordinator.columns import Record
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.checkpoints.resuming import with_first_defaults
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.evaluation.directions import directions_of
from decentral.engines.experiment import Experiment, build
from decentral.engines.loop.advice import announce
from decentral.engines.preflight import prepare, with_evaluation
from decentral.engines.runner import simulator_of
from decentral.errors import RunError, UserError
from decentral.records import data_files
from decentral.records.disk_space import DISK_FULL
from decentral.records.notebook import is_notebook
from decentral.records.progress import Watcher
from decentral.records.run_directory import (
    GAP,
    OUTDATED,
    TRAIN_LOSS,
    first_release,
    has_finished,
    is_run,
    locked,
    read_code,
    write_atomically,
)
from decentral.records.signals import Interruptible
from decentral.tasks import Stream, length
from decentral.tasks.build import build_task
from decentral.tasks.checks.fingerprint import data_fingerprint
from decentral.utils.generators import forked_generators
from decentral.utils.messages import muted, receiver, say, sent_to, warn
from decentral.utils.quoting import shell_words

if TYPE_CHECKING:
    from decentral.analysis.sweeps.on_ray import Cluster

DriverTasks = dict[str, DriverTask | None]  # by `task_key`


def compare(
    config: Source,
    *,
    out: str | Path | None = None,
    resume: bool = False,
    observer: Observer | None = None,
    **overrides: Any,
) -> Comparison:
    """Run a sweep. If it is interrupted, the same call with the same `out` continues it.

    Args:
        config: A config with a `compare` section, such as the path of a YAML file or a mapping.
        out: The directory of the sweep. Defaults to a new one, `runs/NAME-TIME`.
        resume: Keep the runs of the sweep in `out`, and add those that are missing or have failed.
            `config` may have further values, methods and seeds.
        observer: Receives progress updates. By default, a notebook shows a progress bar and a
            script shows nothing.
        **overrides: Config keys to override.

    Returns:
        The results. A failed run raises no exception and is listed in `Comparison.failed`.

    Raises:
        UserError: If the input is invalid, if `out` holds a finished sweep and `resume` is false,
            or if the code or data of kept runs have changed. This is checked before any run starts.
        RunError: If the disk is full.
        KeyboardInterrupt: After Ctrl-C has stopped the running runs, each with a checkpoint.
        SystemExit: Likewise after SIGTERM or SIGHUP.

    Examples:
        The sweep's processes import your script, so it needs a `__main__` guard:

        >>> import decentral
        >>> config = {
        ...     "workers": 4,
        ...     "steps": 30,
        ...     "task": "digits",
        ...     "optimizer": {"name": "sgd", "lr": 0.5},
        ...     "algorithm": {"name": "gossip_pga", "period": 8},
        ...     "topology": "ring",
        ...     "network": {"compute_ms": 5},
        ...     "compare": {"grid": {"algorithm.name": ["gossip_pga", "local_sgd"]}, "seeds": 2},
        ... }
        >>> if __name__ == "__main__":
        ...     comparison = decentral.compare(config, out="runs/methods")
        ...     print(comparison.table.groupby("algorithm.name").size().to_dict())
        {'gossip_pga': 2, 'local_sgd': 2}
    """
    if resume and (out is None or not (expand_home(out) / "compare.yaml").is_file()):
        raise UserError(f"requires the directory of a sweep as `out`; got {out}", "resume")
    sweep = read_sweep(config, overrides, out)
    return conduct(sweep, observer or (Notebook() if is_notebook() else Observer()), resume)


def conduct(sweep: Sweep, observer: Observer, resume: bool = False) -> Comparison:
    """Validate and execute the unfinished runs of a sweep, and write the results.

    If an input file changes meanwhile, the runs that use it are repeated. That happens only once,
    because the task itself may write to the file. `resume` is that of `compare`.
    """
    _check_stored_runs(sweep, resume)
    try:
        comparison = _conduct(sweep, observer, may_repeat=True)
        if comparison is None:
            sweep = read_sweep(sweep.as_mapping(), out=sweep.directory)
            comparison = _conduct(sweep, observer, may_repeat=False)
    except OSError as error:
        if error.errno not in DISK_FULL:
            raise
        raise RunError(f"{sweep.directory}: {error.strerror}; make room, and resume") from None
    assert comparison is not None
    return comparison


def _check_stored_runs(sweep: Sweep, resume: bool) -> None:
    """Raise UserError unless the sweep may keep its finished runs, and can compare its new ones."""
    directory = sweep.directory
    run_dirs, outdated, _ = find(sweep)
    with muted():  # a damaged file is replaced
        stored = read_stored_sweep(directory)
    before = stored.compare
    now = CompareConfig.model_validate(yaml.safe_load(sweep.dump())["compare"])
    has_new_values = (before.grid, before.methods) != (now.grid, now.methods)
    if has_new_values and (problem := next(config_warnings(sweep), None)):
        raise UserError(problem, "compare")
    if not resume and any(map(has_finished, directory.glob("points/*"))):
        remedy = (
            "To train again, use a new directory. To keep its runs, continue it with --resume"
            f" {shell_words(directory)}"
        )
        if not was_interrupted(directory, stored.points):
            raise UserError(f"{directory} holds a finished sweep. {remedy}")
        if has_new_values or before.seeds != now.seeds:
            raise UserError(f"{directory} holds a sweep with other values or seeds. {remedy}")
    if outdated := [job for job in outdated if has_finished(job.directory)]:
        raise ChangedSweepError(_files_of(outdated), [job.directory for job in outdated])
    finished = [job for job in _jobs(sweep.points, run_dirs) if has_finished(job.directory)]
    changes = {job.directory: _changed_functions(job) for job in finished}
    if changed := {run: names for run, names in changes.items() if names}:
        names = sorted(set().union(*changed.values()))
        raise ChangedSweepError(f"the code of {', '.join(names)}", [*changed])
    if unknown := [*changes.values()].count(None):
        warn(
            f"{unknown} finished runs have no record of your code, so it may"
            " have changed since; to run them again, delete their folders in points/"
        )


def _files_of(jobs: Sequence[Job]) -> str:
    """Name the input files of `jobs`, for a message."""
    paths = [path for job in jobs for path in data_files.paths(job.point.config)]
    return " or ".join(sorted({Path(path).name for path in paths})) or "an input"


def _conduct(sweep: Sweep, observer: Observer, may_repeat: bool) -> Comparison | None:
    """Run the sweep. If it `may_repeat`, return None instead of results of an outdated file."""
    directory = sweep.directory
    run_dirs, outdated, earlier = find(sweep)
    first_round = [point for point in sweep.points if point.config.seed in sweep.compare.seeds]
    waiting = {identity for identity, path in run_dirs.items() if not has_finished(path)}
    unfinished = [point for point in first_round if point.identity in waiting]
    for point in unfinished:
        require_secrets(point.config)
    kept_runs = {
        job.point.identity: job.directory
        for job in _jobs(sweep.points, run_dirs)
        if has_finished(job.directory) or _can_resume(job)
    }
    outer = receiver()
    with sent_to(outer.say, outer.warn) as verified:
        versions = task_versions.verify(sweep.points, kept_runs, directory)
    _check_one_machine(first_round, unfinished)
    tasks = _check(unfinished, sweep.compare.pick, first_release(directory))
    if may_repeat and _has_changed_files(unfinished):  # a task may download into its data folder
        return None
    with locked(directory), sent_to(outer.say, outer.warn) as received:
        write_atomically(directory / "compare.yaml", sweep.dump().encode())
        for line in sweep.notes:
            say(line)
        for warning in config_warnings(sweep):
            warn(warning)
        update(sweep.points, run_dirs)
        for job in earlier[:1]:
            changes = "; ".join([job.directory.name, *differences(job.directory, [job.point])[:3]])
            say(
                f"{len(earlier)} runs start again, because an earlier release derived other"
                f" settings for them, such as {changes}. {directory / OUTDATED} keeps their old"
                " results"
            )
        if outdated:
            say(
                f"{_files_of(outdated)} has changed: {len(outdated)} runs start again, and"
                f" {directory / OUTDATED} keeps their old results"
            )
        task_versions.write(directory, versions)
        observer = Recording(observer, directory)
        current = replace(sweep, points=first_round)
        _run_unfinished(current, run_dirs, observer, tasks)
        if (finalists := sweep.compare.finalists) is not None:
            # As in the sweep's last answer, finished additional seeds can decide a row.
            if finalists.best == UNDECIDED:
                current = with_seeds_for(sweep, (), run_dirs)
            with muted():  # the final results repeat these warnings
                so_far = _collect(current, run_dirs)
            current = with_seeds_for(sweep, finalists_of(so_far, finalists.best), run_dirs)
            _run_unfinished(current, run_dirs, observer, tasks, skipped=first_round)
        for job in (*outdated, *earlier):
            if has_finished(run_dirs[job.point.identity]):
                set_aside(job.directory)
        if _has_changed_files(point for point in current.points if point.identity in waiting):
            if may_repeat:
                return None
            warn("a file of this sweep has changed again while it ran, so its runs may differ")
        comparison = _collect(current, run_dirs)
        for warning in (*validity_warnings(comparison), *budget_warnings(comparison)):
            warn(warning)
        warnings = [*verified.warnings, *received.warnings, *result_warnings(comparison)]
        (directory / "warnings.yaml").unlink(missing_ok=True)
        if warnings:
            write_atomically(directory / "warnings.yaml", to_yaml({"warnings": warnings}).encode())
        write_winners(comparison.sweep, comparison.results, comparison.point_of)
        return comparison


def _jobs(points: Iterable[Point], run_dirs: Mapping[str, Path]) -> list[Job]:
    return [Job(point, run_dirs[point.identity]) for point in points]


def _run_unfinished(
    sweep: Sweep,
    run_dirs: dict[str, Path],
    observer: Observer,
    tasks: DriverTasks,
    skipped: Sequence[Point] = (),
) -> None:
    """Run the points of `sweep` that have no result, and update their `run_dirs`.

    `tasks` is the result of `_check`. The `skipped` points have just been run, and are not retried
    if they have failed.
    """
    identities = {point.identity for point in skipped}
    points = [point for point in sweep.points if point.identity not in identities]
    points = [point for point in points if not has_finished(run_dirs[point.identity])]
    if not points:
        return
    # Seed by seed, so that an interrupted sweep already has a result for each method.
    points.sort(key=lambda point: sweep.compare.all_seeds.index(point.config.seed))
    resumable = {job.point.identity for job in _jobs(points, run_dirs) if _can_resume(job)}
    release = first_release(sweep.directory)  # while the earlier runs are in place
    points = [replace(point, config=with_first_defaults(point.config, release)) for point in points]
    for point in points:
        require_secrets(point.config)  # of a finalist
        if point.identity not in resumable:
            directory = run_dirs[point.identity]
            set_aside(directory)
            run_dirs[point.identity] = directory.with_name(point.name)
    jobs = []
    for point in points:
        if (key := task_key(point.config)) not in tasks:  # a finalist of an earlier command
            with muted():
                tasks[key] = driver_task(build(point.config, check=False))
        resumes = point.identity in resumable
        jobs.append(Job(point, run_dirs[point.identity], resumes=resumes, driver_task=tasks[key]))
    if resumed := sum(job.resumes for job in jobs):
        say(f"{resumed} interrupted runs continue from their checkpoints")
    done = len(sweep.points) - len(jobs)
    observer.begin(len(sweep.points), done)
    try:
        with Interruptible(Watcher(), in_script=True) as signals, closing(_runner(sweep)) as runner:
            signals.begin(len(jobs), 0)
            run_jobs(runner, jobs, done, observer, signals.wants_stop)
    finally:
        observer.end()


def _has_changed_files(points: Iterable[Point]) -> bool:
    """Return whether an input file has other content than when the `points` were planned."""
    content = cache(data_files.content)
    for point in points:
        before, now = point.identity, point.identify(content)
        without_files = point.identify(str)  # a file that appears or vanishes is no change
        if before != now and without_files not in (before, now):
            return True
    return False


def _can_resume(job: Job) -> bool:
    """Return whether an unfinished run has a checkpoint, and its user code is unchanged.

    `auto_resume` then decides whether the checkpoint is usable, as for a single run.
    """
    directory = job.directory
    if directory.is_symlink() or not is_run(directory) or _changed_functions(job):
        return False
    return Checkpoints.of(job.point.config.checkpoint, directory).has_any()


def _changed_functions(job: Job) -> list[str] | None:
    """Return the user's functions that have changed since `job` ran, or None if that is unknown."""
    functions = own_code.functions(job.point.config)
    if not (texts := own_code.read(functions)):
        return []
    before = read_code(job.directory, functions, texts)
    return before and own_code.changed(before.hashes, own_code.hashes(functions, texts))


def _collect(sweep: Sweep, run_dirs: Mapping[str, Path]) -> Comparison:
    """Read the results of the sweep's points, and write points.json, table.csv and picked.yaml."""
    settings, directory = sweep.compare, sweep.directory
    runs = _read_runs(sweep.points, run_dirs)
    picked = pick(sweep.points, settings, runs)
    chosen = {run_dirs[point.identity].name for choice in picked for point in choice.points}
    points: dict[str, StoredPoint] = {}
    stored = StoredSweep(settings, points, chosen if settings.pick else None)
    all_runs = [replace(run, sweep=stored) for run in runs.values()]
    initial_loss = partial(_initial_loss, column=loss_column(all_runs), known={})
    data_hashes = _data_hashes(sweep.points)
    for point in sweep.points:
        points[run_dirs[point.identity].name] = StoredPoint(
            method=point.method,
            length=point.length,
            reference=point.reference,
            initial_loss=initial_loss(point) if point.length and point.identity in runs else None,
            data_hash=data_hashes.get(point.identity),
            evaluation_batch=batch_size_of(point.config) if sweep.has_unequal_batches else None,
        )
    write_points(directory, points)
    results = results_of(all_runs)
    table = table_of(sweep.points, list(settings.grid), run_dirs, runs)
    if settings.one_machine:
        worths = results.worths if results else worths_of([], all_runs)
        add_worth(table, sweep.points, worths)
        for warning in worths.warnings:
            warn(warning)
    write_atomically(directory / "table.csv", as_csv(table, settings.grid).encode())
    if settings.pick is not None:
        rows = [
            {
                "method": choice.method,
                **choice.values,
                settings.pick.by: choice.score,
                "directories": [run_dirs[point.identity].name for point in choice.points],
            }
            for choice in picked
        ]
        write_atomically(directory / "picked.yaml", to_yaml({"picked": rows}).encode())
    return Comparison(sweep, directory, table, picked, all_runs, results)


def _read_runs(points: Sequence[Point], run_dirs: Mapping[str, Path]) -> dict[str, Run]:
    """Read the runs of `points`, by identity. A run that has failed early has nothing to read."""
    runs = {}
    for point in points:
        directory = run_dirs[point.identity]
        try:
            runs[point.identity] = read_run(directory)
        except UserError as error:
            if has_finished(directory):
                warn(f"{directory}: left out; {error}. To run it again, delete that folder")
    return runs


def _data_hashes(points: Sequence[Point]) -> dict[str, str | None]:
    """Hash each point's data, by identity, if a single method varies options of a user's task.

    The results need this to tell an option of the model from one of the data. One seed suffices.
    """
    own = [point for point in points if point.config.task.is_own]
    if len({p.method for p in points}) > 1 or len({repr(p.config.task.options) for p in own}) < 2:
        return {}
    known: dict[str, str | None] = {}
    hashes = {}
    for point in own:
        config = point.config
        if (key := task_key(config)) not in known:
            known[key] = None
            # The data of a finished sweep may be gone.
            with suppress(UserError, OSError), forked_generators(), muted():
                task = build_task(config.task, config.workers, own[0].config.seed)
                fingerprint = data_fingerprint(task, own[0].config.task.batch_size)
                if any(fingerprint.values()):
                    known[key] = hashlib.sha256(repr(fingerprint).encode()).hexdigest()[:12]
        hashes[point.identity] = known[key]
    return hashes


def _initial_loss(point: Point, column: str, known: dict[str, float | None]) -> float | None:
    """Evaluate the untrained model of a one-machine run. `known` caches it for each reference."""
    if point.reference not in known:
        known[point.reference] = None
        # The data of a finished sweep may be gone.
        with suppress(UserError), forked_generators(), muted():
            experiment = prepare(load(point.config, {"sim": None}))
            with closing(simulator_of(experiment)) as engine:
                record: Record = {}
                RunCoordinator(experiment, engine).evaluator.evaluate(0, record)
            known[point.reference] = record.get(column) or record.get(TRAIN_LOSS)
    return known[point.reference]


def _check(
    points: Iterable[Point], chosen: PickConfig | None, release: tuple[int, int] | None
) -> DriverTasks:
    """Validate the sweep's runs by building each config once, for a single seed.

    `chosen` is the `compare.pick` section. UserError is raised if a config is invalid, or if its
    task cannot provide the metric `chosen.by`. `release` has begun the sweep.

    Returns:
        The description of each task, for the processes that build it again.
    """
    tasks: DriverTasks = {}
    for point in {repr(p.config.model_copy(update={"seed": 0})): p for p in points}.values():
        try:
            experiment = prepare(with_first_defaults(point.config, release))
            with muted():  # each run says this itself
                announce(experiment, resumes=False)
            if chosen is not None:
                _check_pick_metric(experiment, chosen.by)
            if (key := task_key(point.config)) not in tasks:
                tasks[key] = driver_task(experiment)
        except UserError as error:
            raise UserError(f"{error.message}; at the point {point.label}", error.key) from None
    return tasks


def _check_pick_metric(experiment: Experiment, by: str) -> None:
    """Raise UserError if the run will not record the column `by`, or its direction is unknown."""
    key = "compare.pick.by"
    if by == GAP and not experiment.evaluation_data.knows_optimum:
        message = f"the task does not know its optimum; use {TRAIN_LOSS} or validation_loss"
        raise UserError(message, key)
    if by == TRAIN_LOSS and not len(experiment.evaluation_data.train_samples):
        raise UserError(f"a stream has no {TRAIN_LOSS}; use loss", key)
    if not by.startswith((VALIDATION, "eval_")):
        return
    experiment = with_evaluation(experiment)
    metric, names = by.partition("_")[2], experiment.metric_names
    if by.startswith("eval_"):
        if experiment.task.evaluate is None or by in experiment.held_out_columns:
            raise UserError(NO_TEST_METRIC, key)
    elif metric not in names:
        columns = [*(VALIDATION + name for name in names), TRAIN_LOSS, GAP, "loss"]
        raise UserError(f"the task has no metric {metric!r}; {allowed(by, columns)}", key)
    if metric not in directions_of(experiment):
        raise UserError(
            f"the metric {metric} does not say which direction is better; set"
            f" 'record.greater_is_better={{{metric}: true}}', or false",
            key,
        )


def _check_one_machine(points: Sequence[Point], unfinished: Sequence[Point]) -> None:
    """Raise UserError if a one-machine reference run would not get the data of all workers.

    `points` are all runs of the sweep. Only comparisons that involve `unfinished` runs are checked.
    """
    references = {point.reference for point in unfinished if point.reference}
    baselines = {point.reference: point for point in points if point.length is not None}
    compared = {
        (point.reference, point.config.workers): point
        for point in points
        if point.reference in references and point.length is None and point.config.workers > 1
    }
    for point in compared.values():
        try:
            reason = _why_not_all_data(baselines[point.reference].config, point.config.workers)
        except UserError as error:
            raise UserError(f"{error.message}; at the point {point.label}", error.key) from None
        if reason is not None:
            raise UserError(
                f"requires one data set that task.partition splits over the workers, but {reason};"
                " remove compare.one_machine",
                "compare.one_machine",
            )


def _why_not_all_data(config: Config, workers: int) -> str | None:
    """Explain why the task's training data differ between 1 worker and `workers` workers.

    Return None if a single worker gets all the data.
    """
    name = config.task.name
    task = build_task(config.task, workers, config.seed)
    if isinstance(task.train, Stream):
        return f"{name} gives each worker its own stream"
    if task.shards is not None:
        return f"{name} assigns samples to workers itself, by shards or a worker column"
    samples = length(build_task(config.task, 1, config.seed).train)
    if samples != length(task.train):
        return f"{name} has {samples} samples for one worker and {length(task.train)} for {workers}"
    return None


def _runner(sweep: Sweep) -> Processes | Cluster:
    compare = sweep.compare
    uses_gpus = any(point.config.sim.device == "cuda" for point in sweep.points)
    if compare.on == "processes":
        return Processes(compare.processes, compare.threads, visible_gpus() if uses_gpus else ())
    say("connecting to Ray" if sweep.points[0].config.ray.address else "starting Ray")
    from decentral.analysis.sweeps.on_ray import Cluster  # ray is slow to import

    return Cluster(sweep.points[0].config.ray, compare.processes, compare.threads, uses_gpus)
