"""Executes a run from config to result, for `decentral run` and `decentral.run`."""

import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from decentral.algorithms.validation import engine_errors, refuse
from decentral.config.changes import is_learning_rate
from decentral.config.paths import expand_home
from decentral.config.reading import Source, check_cluster, load, with_expanded_path
from decentral.config.schema import Config
from decentral.config.storing import require_secrets, snapshot_of_objects
from decentral.core.coordinator.columns import PASSES
from decentral.core.coordinator.time_split import TimeSplit
from decentral.engines.checkpoints.best_model import BestModel
from decentral.engines.checkpoints.checkpoints import Checkpoints, NotResumable
from decentral.engines.checkpoints.model_files import read_ema, read_module, set_aside
from decentral.engines.checkpoints.restarting import cleared, resumed_or_cleared
from decentral.engines.checkpoints.resume_command import resume_command
from decentral.engines.checkpoints.resuming import Resumed, resumed_run
from decentral.engines.checks.first_batches import check_distinct_batches, first_batches
from decentral.engines.choice_of_engine import describe_place, load_run
from decentral.engines.clock.options import has_network
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.engine import RunEngine
from decentral.engines.experiment import Experiment, build
from decentral.engines.loop.advice import announce, announce_evaluation
from decentral.engines.loop.callbacks import Callback, check_callbacks
from decentral.engines.loop.output import Output
from decentral.engines.loop.threads import exclusive_generators
from decentral.engines.loop.training_loop import TrainingLoop
from decentral.engines.loop.waiting_advice import advisers
from decentral.engines.preflight import with_evaluation, with_trial
from decentral.engines.simulator.engine import Simulator
from decentral.engines.simulator.stacked_pass import quiet_fallbacks
from decentral.errors import RunError, UserError, first_line
from decentral.records import run_directory
from decentral.records.notebook import default_watcher, result_of
from decentral.records.progress import Watcher, summary_rows, summary_title
from decentral.records.signals import Interruptible
from decentral.records.summary import summary_of
from decentral.tasks import length
from decentral.tasks.task import WithLoss, model_and_loss
from decentral.training.freed_memory import collect_finished_runs, reusing_freed_memory
from decentral.training.model.module_copies import with_one_dtype
from decentral.utils.generators import forked_generators
from decentral.utils.imports import without_garbage_collection
from decentral.utils.messages import muted, say, sent_to, warn
from decentral.utils.wall_clock import REAL_TIME

if TYPE_CHECKING:
    import pandas


@dataclass(frozen=True, repr=False)
class Result:
    """The result of a run. A notebook displays it as a table with the loss.

    Attributes:
        config: The config of the run.
        metrics: One row per record, with the columns of metrics.jsonl.
        model: The averaged model after the last step. Call `eval()` on it before you predict.
        summary: The content of summary.json.
        directory: The run directory, or None if nothing was written.
        workers: One row per worker and evaluation, with the metrics of that worker's local model.
        best_model: The best averaged model by `record.metric_for_best_model`, or None.
        loss_module: The task's loss after the last step if it has trained parameters, or None.
        ema_model: The moving average of `model` if the config has `ema`, or None.
    """

    config: Config
    _records: Sequence[Mapping[str, Any]]
    model: torch.nn.Module
    summary: dict[str, Any]
    directory: Path | None
    _worker_rows: Sequence[dict[str, Any]]
    best_model: torch.nn.Module | None = None
    loss_module: torch.nn.Module | None = None
    ema_model: torch.nn.Module | None = None

    @cached_property
    def metrics(self) -> "pandas.DataFrame":  # noqa: UP037 for `inspect.signature`
        """Build the table of records on first use, because pandas is slow to import."""
        import pandas

        return pandas.DataFrame(self._records)

    @cached_property
    def workers(self) -> "pandas.DataFrame":  # noqa: UP037
        """Build the table of the workers' metrics on first use."""
        import pandas

        frames = [pandas.DataFrame(row) for row in self._worker_rows]  # one row per worker in each
        workers = pandas.concat(frames, ignore_index=True) if frames else pandas.DataFrame()
        return workers.rename(columns={"workers": "worker"})

    def __repr__(self) -> str:
        rows = [f"  {name}: {value}" for name, value in result_rows(self)]
        rows += [f"  warning: {warning}" for warning in self.summary.get("warnings", ())]
        return "\n".join([f"{summary_title(self.summary)}, {self.summary['status']}", *rows])

    def _repr_html_(self) -> str:
        title = f"{summary_title(self.summary)}, {self.summary['status']}"
        return result_of(title, result_rows(self), self.metrics.to_dict("records"))


def result_rows(result: Result) -> list[tuple[str, str]]:
    """Format the summary of `result`. A real run has a simulated time only for a given network."""
    config = result.config
    return summary_rows(result.summary, config.engine == "sim" or has_network(config))


def run(
    config: Source,
    *,
    out: str | Path | None = None,
    auto_resume: bool = False,
    callbacks: Sequence[Callback] = (),
    watcher: Watcher | None = None,
    **overrides: Any,
) -> Result:
    """Train as a config describes, and return the result.

    Args:
        config: A `Config`, a mapping, or the path of a YAML file.
        out: The run directory to create. If None, nothing is written.
        auto_resume: Whether to continue the run in `out` if it has a checkpoint, so that a
            scheduler can restart the same script.
        callbacks: Functions that are called with a `Progress` at each record. They may return
            additional metrics to record, and may stop the run.
        watcher: Displays the progress. By default, a notebook or a terminal shows a progress bar.
            Otherwise, a line goes to stderr about once a minute, as do messages and warnings.
        **overrides: Config keys to override, such as `task=moons` or `**{"algorithm.period": 4}`.

    Returns:
        The metrics, the averaged model and the summary.

    Raises:
        UserError: If the input is invalid. It is raised before anything starts.
        WorkerError: If a worker fails.
        RunError: If the run cannot continue for another reason.
        KeyboardInterrupt: After Ctrl-C has stopped the run, with a checkpoint in `out`.
        SystemExit: Likewise after SIGTERM, after a SIGHUP that the script does not handle, or if
            Ray announces the shutdown of this machine.

    Examples:
        >>> import decentral
        >>> config = {
        ...     "workers": 4,
        ...     "steps": 30,
        ...     "engine": "sim",  # or "ray", for a process per worker
        ...     "task": "digits",
        ...     "optimizer": {"name": "sgd", "lr": 0.5},
        ...     "algorithm": {"name": "gossip_pga", "period": 8},
        ...     "topology": "ring",
        ... }
        >>> result = decentral.run(config)
        >>> result.metrics.step.tolist()
        [10, 20, 30]
        >>> result.summary["final"]["eval_accuracy"] > 0.8
        True
    """
    directory = expand_home(out) if out else None
    checked, warnings = load_run(config, overrides, directory if auto_resume else None)
    if directory is not None:
        checked = with_expanded_path(checked, config, overrides)
        start = partial(execute, checked, directory, auto_resume=auto_resume, warnings=warnings)
        with snapshot_of_objects(checked):
            return _run_interruptibly(start, watcher, callbacks)
    if auto_resume:
        raise UserError("requires the run's directory; pass out=DIR", "auto_resume")
    return execute(checked, None, _checked(watcher), callbacks, warnings=warnings)


def resume(
    directory: str | Path,
    *,
    callbacks: Sequence[Callback] = (),
    watcher: Watcher | None = None,
    **overrides: Any,
) -> Result:
    """Continue a run from its newest undamaged checkpoint, in the same directory.

    A Ray cluster is joined only if an override or the environment variable RAY_ADDRESS names it.

    Args:
        directory: The run directory.
        callbacks: As in `run`.
        watcher: As in `run`.
        **overrides: Config keys to override. Only keys such as `steps` and `optimizer.lr` may
            change, here or in the run's config.yaml. Also pass the new path of a data file that has
            moved, as in `**{"task.file": path}`, and any object that the file cannot restore, as in
            `**{"task.name": moons}`.

    Returns:
        The result of the run, as `run` returns it.

    Raises:
        UserError: If `directory` is not a run directory, or another key has changed.
        WorkerError: If a worker fails.
        RunError: If the run cannot continue for another reason.
    """
    return _run_interruptibly(
        partial(continue_run, expand_home(directory), overrides), watcher, callbacks
    )


def _checked(watcher: Watcher | None) -> Watcher:
    """Return `watcher`, or else the default one. Raise UserError if it has another class."""
    if not isinstance(watcher, Watcher | None):
        kind = type(watcher).__name__
        raise UserError(f"must be a decentral.Watcher; got a {kind}. Subclass it", "watcher")
    return watcher or default_watcher()


def _run_interruptibly(
    start: Callable[[Watcher, Sequence[Callback]], Result],
    watcher: Watcher | None,
    callbacks: Sequence[Callback],
) -> Result:
    """Call `start`. A signal stops the run with a checkpoint, and then reaches the caller."""
    check_callbacks(callbacks)
    with Interruptible(_checked(watcher), in_script=True) as guarded:
        if callbacks:
            callbacks = [*callbacks, guarded.last_callback()]
        return start(guarded, callbacks)


def continue_run(
    directory: Path,
    overrides: Mapping[str, Any],
    watcher: Watcher,
    callbacks: Sequence[Callback] = (),
) -> Result:
    """Resume the run in `directory` with its stored config and `overrides`."""
    if not os.path.isfile(directory / "config.yaml"):
        raise UserError(
            f"{directory} is not a run directory: it has no config.yaml. To continue from a"
            " checkpoint.path, repeat the run with --auto-resume",
            "--resume",
        )
    run_directory.check_format(directory)
    with sent_to(watcher.say), run_directory.locked(directory):
        config = load(directory / "config.yaml", overrides)
        if {"checkpoint", "checkpoint.path"} & overrides.keys():
            config = with_expanded_path(config, config, overrides)
        require_secrets(config)
        refuse(engine_errors(config))
        if config.engine == "ray":
            check_cluster(config.ray.address, overrides)
        with _hosting_workers(config), snapshot_of_objects(config):
            resumed = resumed_run(directory, config, is_explicit=True)
            return _execute(resumed.config, directory, watcher, callbacks, resumed)


def execute(
    config: Config,
    out: Path | None,
    watcher: Watcher,
    callbacks: Sequence[Callback] = (),
    auto_resume: bool = False,
    warnings: Sequence[str] = (),
) -> Result:
    """Run a validated config, and write to the run directory `out` unless it is None.

    `warnings` are those of `load_run`.
    """
    require_secrets(config)
    lock = nullcontext() if out is None else run_directory.locked(out)

    def start(resumed: Resumed | None) -> Result:
        effective = config if resumed is None else resumed.config
        return _execute(effective, out, watcher, callbacks, resumed, auto_resume, warnings)

    with sent_to(watcher.say), lock, _hosting_workers(config):
        if out is None or not auto_resume:
            return start(None)
        try:
            return start(resumed_or_cleared(out, config))
        except NotResumable as error:
            # A checkpoint that the user has not asked for must not keep the run from starting.
            if Checkpoints.of(config.checkpoint, out).has_permanent():
                raise
            refusal = error.with_traceback(None)  # the traceback holds the workers
        with exclusive_generators(), muted():
            # Invalid input must be refused before the old run is set aside.
            build(config, count_workers=_count_initial_workers)
        return start(cleared(out, config, refusal))


@contextmanager
def _hosting_workers(config: Config) -> Iterator[None]:
    """Reserve the generators for simulated workers, and free their memory afterwards."""
    if config.engine != "sim":
        yield
        return
    with exclusive_generators():
        yield
    collect_finished_runs(is_on_gpu=config.sim.device == "cuda")


def _execute(
    config: Config,
    out: Path | None,
    watcher: Watcher,
    callbacks: Sequence[Callback],
    resumed: Resumed | None,
    auto_resume: bool = False,
    warnings: Sequence[str] = (),
) -> Result:
    """Validate the run, start its engine, train, and write the results to `out`, if given."""
    times = TimeSplit(REAL_TIME.now)
    check_callbacks(callbacks)
    count_workers = _count_initial_workers if resumed is None else resumed.count_workers
    with exclusive_generators():
        experiment = build(config, resumes=resumed is not None, count_workers=count_workers)
    if resumed is not None:
        experiment = resumed.adopt(experiment)
        if (result := _stored_result(experiment, resumed, auto_resume)) is not None:
            return result
    config = experiment.config
    say(describe_place(config))
    for warning in warnings:
        warn(warning)
    announce(experiment, resumes=resumed is not None)
    resumes_at = None if resumed is None else resumed.checkpoint.step
    output = Output(experiment, out, resumes_at, auto_resume)
    with (
        _advising_resume(config, out, output),
        closing(output),
        quiet_fallbacks(),
        forked_generators(config.sim.device),
        closing(_start_engine(experiment, watcher)) as engine,
        reusing_freed_memory(engine.replica.x.nbytes)
        if isinstance(engine, Simulator)
        else nullcontext(),
    ):
        experiment = engine.experiment
        announce_evaluation(experiment)
        coordinator = RunCoordinator(experiment, engine, watcher.evaluate, times, advisers(engine))
        coordinator.evaluator.wants_stop = watcher.wants_stop
        output.load_checkpoint(coordinator, engine)
        if resumed is not None:
            _begin_resumed(resumed, coordinator, output)
        status = "failed"
        try:
            output.start(experiment, coordinator)
            if out is not None:
                say(f"run directory: {out}")
            watcher.begin(experiment.config.steps, coordinator.step)
            if coordinator.step == 0 and output.writer.directory is not None:
                output.writer.directory.save_initial(*coordinator.initial_record())
            experiment.unread_data.restore()
            loop = TrainingLoop(coordinator, engine, output, watcher, callbacks)
            try:
                outcome, model = loop.to_the_end()
            except BaseException:
                with suppress(RunError):  # the first error is the one to report
                    output.save_best()
                raise
            output.save_best()
            status = outcome
        except BaseException as error:
            summary = _summary(experiment, coordinator, output, "failed")
            output.writer.finish(summary | {"error": str(error)})
            if out is None and isinstance(error, RunError):
                import pandas  # slow to import

                error.metrics = pandas.DataFrame(output.writer.records)
                error.best_model = _users_model(output.best)
            raise
        finally:
            watcher.end()
            output.writer.close_loggers(status)
    summary = output.writer.finish(_summary(experiment, coordinator, output, status))
    if loop.exit is not None:
        raise loop.exit
    records = output.writer.records
    return _result(
        experiment.config,
        out,
        summary,
        model,
        loop.ema_model,
        output.best,
        records,
        output.worker_rows,
    )


@contextmanager
def _advising_resume(config: Config, out: Path | None, output: Output) -> Iterator[None]:
    """After an error within the context, show the command that resumes, if a checkpoint exists."""
    try:
        yield
    except (Exception, KeyboardInterrupt) as error:
        directory = output.writer.directory
        has_started = directory is not None and directory.started
        is_refused = isinstance(error, UserError) and not has_started
        if out is not None and not is_refused and run_directory.is_run(out):
            with suppress(Exception):  # a failing storage or watcher must not mask the error
                if Checkpoints.of(config.checkpoint, out).has_any():
                    say(f"continue with: {resume_command(out, config)}")
        raise


def _begin_resumed(resumed: Resumed, coordinator: RunCoordinator, output: Output) -> None:
    """Announce the step of the loaded checkpoint, and record and apply changed settings."""
    say(f"resuming from step {coordinator.step}")
    if resumed.notice is not None:
        say(resumed.notice)
    if coordinator.is_last_step and resumed.repeats_evaluation():
        output.drop_record(coordinator.step)
    for key, (old, new) in resumed.changes.items():
        say(f"{key} changes from {old:g} to {new:g}")
    output.writer.note_changes(coordinator.config, coordinator.step, resumed.changes)
    # Earlier changes count too: if the newest checkpoint is damaged, an older one was loaded.
    coordinator.has_new_lr = any(is_learning_rate(each["key"]) for each in output.writer.changes)


def _stored_result(experiment: Experiment, resumed: Resumed, auto_resume: bool) -> Result | None:
    """Read the result of a finished run. Return None if it must continue from its checkpoint."""
    if (summary := resumed.finished_summary()) is None or resumed.repeats_evaluation():
        return None
    out = resumed.directory
    step = summary["final"]["step"]
    if changed := run_directory.changed_code(out, experiment.config):
        problem = f"the code of {', '.join(changed)} has changed since the run in {out} finished"
        if auto_resume:
            raise UserError(
                f"{problem}. To train the new code, use another folder. The results of the old"
                " code stay in this one, from which decentral.resume returns them",
                "--out",
            )
        say(f"{problem}; these are the results of the old code")
    try:
        model = read_module(experiment, out)
        ema_model = None if experiment.config.ema is None else read_ema(experiment, out)
        records = run_directory.read(out / "metrics.jsonl")
        worker_rows = run_directory.read_workers(out)
    except Exception as error:  # torch does not document what damaged files raise
        problem = f"cannot read the results of the finished run: {first_line(error)}"
        if resumed.checkpoint.step != step:
            raise UserError(
                f"{problem}; restore its files, or use another folder", "--resume"
            ) from None
        # For example, the script has saved its own model.pt.
        has_loss = isinstance(experiment.task.model, WithLoss)
        set_aside(out, "previous_", has_loss=has_loss, has_ema=experiment.config.ema is not None)
        warn(
            f"{problem}; restoring them from the checkpoint, and renaming model.pt to"
            " previous_model.pt"
        )
        return None
    say(f"the run in {out} has already finished")
    resumed.save_moved_files()
    best = BestModel(out)
    if experiment.config.record.metric_for_best_model is not None:
        best.start(with_evaluation(experiment), step)
    return _result(experiment.config, out, summary, model, ema_model, best, records, worker_rows)


def _result(
    config: Config,
    out: Path | None,
    summary: dict[str, Any],
    model: torch.nn.Module,
    ema_model: torch.nn.Module | None,
    best: BestModel,
    records: Sequence[Mapping[str, Any]],
    worker_rows: Sequence[dict[str, Any]],
) -> Result:
    model, loss_module = model_and_loss(with_one_dtype(model))
    return Result(
        config,
        records,
        model,
        summary,
        out,
        worker_rows,
        _users_model(best),
        loss_module,
        None if ema_model is None else with_one_dtype(ema_model),
    )


def _users_model(best: BestModel) -> torch.nn.Module | None:
    return None if best.module is None else model_and_loss(with_one_dtype(best.module))[0]


def _count_initial_workers(config: Config) -> int:
    if config.engine == "sim" or config.min_workers in (None, config.workers):
        return config.workers
    with without_garbage_collection():
        # Importing Ray is slow.
        from decentral.engines.cluster.initial_workers import count_initial_workers

    return count_initial_workers(config)


def simulator_of(experiment: Experiment) -> Simulator:
    """Return the simulator of workers, or of sites if the run has `over`."""
    if experiment.config.over is None:
        return Simulator(experiment)
    from decentral.sites.simulated.engine import SiteSimulator

    return SiteSimulator(experiment)


def _start_engine(experiment: Experiment, watcher: Watcher) -> RunEngine:
    """Try the task, and create the engine that the config selects."""
    if experiment.config.engine == "sim":
        experiment = with_trial(experiment)
        workers = range(min(2, experiment.config.workers))
        check_distinct_batches(experiment, first_batches(experiment, workers))
        return simulator_of(experiment)
    with watcher.showing_wait("starting the workers on Ray"):
        with without_garbage_collection():
            from decentral.engines.cluster.engine import RayEngine  # importing ray is slow

        return RayEngine(
            experiment, max_workers=None if experiment.is_resumed else experiment.initial_workers
        )


def _summary(
    experiment: Experiment, coordinator: RunCoordinator, output: Output, status: str
) -> dict[str, Any]:
    topology = experiment.topology
    summary = summary_of(
        experiment.config,
        status,
        time=coordinator.times.seconds(),
        parameters=experiment.parameters,
        topology=topology.name if topology else None,
        final=coordinator.unwritten or next(reversed(output.writer.records), None),
        failures=coordinator.failures,
    )
    if coordinator.passes is not None:
        summary[PASSES] = coordinator.passes
    if experiment.task.description is not None:
        summary["data"] = experiment.task.description
    if experiment.task.test is not None:
        per_worker = experiment.evaluation_data.worker_test_size
        total = length(experiment.task.test)
        if per_worker < total:
            summary["test_samples"] = {"worker": per_worker, "total": total}
    if experiment.evaluation.has_doubtful_accuracy:
        summary[run_directory.DOUBTFUL_ACCURACY] = True
    if status != "done":
        summary["step"] = coordinator.step  # the last record may be older
    if status == "done" and not coordinator.is_last_step:
        summary["stopped_early"] = True
    if output.best.info is not None:
        summary["best"] = output.best.info
    if coordinator.not_finite is not None:
        summary["not_finite"] = coordinator.not_finite
    error = coordinator.evaluator.error or coordinator.evaluator.metric_error
    if error is not None:
        summary["evaluation_error"] = error
    if output.checkpoints is not None and output.checkpoints.failure is not None:
        summary["checkpoint_error"] = output.checkpoints.failure
    if output.checkpoints is not None and output.checkpoints.skipped_steps:
        summary["skipped_checkpoints"] = sorted(output.checkpoints.skipped_steps)
    return summary
