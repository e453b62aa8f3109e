"""Decides from which checkpoint, and with which config, a run continues."""

import math
import os
import tempfile
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from decentral.algorithms.selection import choose_algorithm
from decentral.compat.runs import is_same_object_name
from decentral.config.changes import (
    adjustable_values,
    changed_values,
    check_changes,
    is_learning_rate,
)
from decentral.config.defaults import (
    null_options,
    with_earlier_defaults,
    with_implied_options,
    with_stored_defaults,
)
from decentral.config.epochs import (
    lacks_epoch,
    schedule_length,
    schedules_epochs,
    steps_for_samples,
    with_samples,
)
from decentral.config.keys import changed_keys
from decentral.config.reading import dump, load
from decentral.config.scaling import has_scaled_lr, lr_factor, scale_learning_rate
from decentral.config.schema import Config, ScaleConfig
from decentral.config.storing import ObjectChanged, options_of, to_json, with_forms, with_objects
from decentral.core.coordinator.columns import PASSES
from decentral.core.data_order import DataOrder
from decentral.engines.checkpoints import run_archive, task_file
from decentral.engines.checkpoints.checkpoints import FORMAT, Checkpoint, Checkpoints, NotResumable
from decentral.engines.coordinator.progress import Epoch, RunProgress, in_batches_of
from decentral.engines.experiment import Experiment, build
from decentral.engines.resolving import split_task
from decentral.errors import UserError
from decentral.records import data_files, run_directory
from decentral.tasks.task import WithLoss, order_of
from decentral.topology import read
from decentral.training.optim.elastic_schedule import shortened_options
from decentral.training.optim.lr_schedules import check_schedule, length_option, warmup_length
from decentral.training.optim.own_schedule import without_own_warmup
from decentral.utils.messages import muted, say, say_once, warn_once

# The config keys that may change when a run is resumed.
MAY_CHANGE = (
    "workers",
    "min_workers",
    "on_worker_failure",
    "on_not_finite",
    "steps",
    "epochs",
    "steps_per_epoch",
    "record",
    "checkpoint",
    "network",
    "sim",
    "ray",
    "loggers",
    "name",
)


class Resumed(NamedTuple):
    """A run that continues from `checkpoint` in `directory`, with `config` instead of `before`."""

    directory: Path
    checkpoint: Checkpoint
    before: Config
    config: Config

    def count_workers(self, config: Config) -> int:
        """Return the number of workers with which the run has begun."""
        return _initial_workers(self.checkpoint, config)

    def adopt(self, experiment: Experiment) -> Experiment:
        """Verify the rebuilt `experiment`, and return it with what the run has stored."""
        has_loss_module = isinstance(experiment.task.model, WithLoss)
        if has_loss_module and not self.checkpoint.origin.trained_loss_modules:
            config = load(self.config, {"optimizer.train_loss_module": False})
            experiment = build(config, resumes=True, count_workers=self.count_workers)
        self._check_workers(experiment)
        self._check_remaining_steps()
        with _as_not_resumable():
            experiment = task_file.restore(self.directory, experiment, self.before.task.batch_size)
        self._check_added_steps(experiment)
        self._check_added_epochs(experiment)
        directions = run_directory.read_directions(self.directory)
        return replace(experiment, is_resumed=True, stored_directions=directions)

    @property
    def notice(self) -> str | None:
        """What differs from now on, if an earlier release has written the checkpoint."""
        return self.checkpoint.origin.notice(self.config, FORMAT)

    @property
    def changes(self) -> dict[str, tuple[Any, Any]]:
        """The old and new value of each training setting that this resume changes."""
        return changed_values(self.before, self.config)

    def finished_summary(self) -> dict[str, Any] | None:
        """Return the run's summary if it has finished, and the config asks for no further steps."""
        summary, config = run_directory.read_summary(self.directory), self.config
        final = summary.get("final")
        if summary.get("status") != "done" or not isinstance(final, dict):
            return None
        patience = config.record.early_stopping_patience
        stays_stopped = patience is not None and patience <= (
            self.before.record.early_stopping_patience or 0
        )
        has_same_length = (config.steps, config.epochs) == (self.before.steps, self.before.epochs)
        if final.get("step") == self.checkpoint.step:
            is_over = _stored_progress(self.checkpoint, config).is_finished(self.checkpoint.step)
        elif config.epochs is not None and PASSES in final:  # workers have changed
            is_over = has_same_length and "stopped_early" not in summary
        else:
            is_over = final.get("step") == config.steps
        is_over |= "stopped_early" in summary and stays_stopped
        # A user who deletes the last checkpoint wants to repeat the steps after the previous one.
        had_no_last = "checkpoint_error" in summary or not self.checkpoint.origin.saved_last_step
        if any(map(is_learning_rate, self.changes)) and self.checkpoint.state:
            had_no_last = False  # a diverged run repeats the steps after its last finite checkpoint
        is_whole = had_no_last or self.checkpoint.step == final.get("step")
        return summary if is_over and is_whole and (self.directory / "model.pt").exists() else None

    def repeats_evaluation(self) -> bool:
        """Return whether the run has finished with a failed metric, and can evaluate it again."""
        summary = self.finished_summary() or {}
        if "evaluation_error" not in summary or "stopped_early" in summary:
            return False
        is_last = self.checkpoint.step == summary["final"]["step"]
        return is_last and bool(self.checkpoint.state.get("unwritten"))

    def save_moved_files(self) -> None:
        """Store the new paths of moved data files, so that later resumes find them."""
        directory, files = self.directory, run_directory.check_format(self.directory)
        if files and (now := data_files.contents(self.config)).keys() - files.keys():
            run_directory.write_format(
                directory, files | now, run_directory.read_directions(directory)
            )
            run_directory.write_atomically(directory / "config.yaml", dump(self.config).encode())

    def _check_remaining_steps(self) -> None:
        """Raise UserError if a learning rate has changed, but no step would use it."""
        if not self.checkpoint.state:  # the run has finished without a checkpoint
            return
        for key in filter(is_learning_rate, self.changes):
            progress = _stored_progress(self.checkpoint, self.config)
            if progress.is_finished(self.checkpoint.step) or self.finished_summary() is not None:
                old, new = self.changes[key]
                raise UserError(
                    f"a run without remaining steps keeps its {key}, which is {old}; got {new}."
                    " Also raise steps or epochs, or start a new run",
                    key,
                )

    def _check_workers(self, experiment: Experiment) -> None:
        """Raise UserError if `workers` has changed, and the run does not support that."""
        if self.config.workers == self.before.workers or self.finished_summary() is not None:
            return
        if self.config.over is not None:
            cause = "a run with `over`"
        elif experiment.algorithm.rule.asynchronous:
            cause = f"the asynchronous method {self.config.algorithm.name}"
        else:
            return
        raise UserError(
            f"{cause} cannot continue with another number of workers; got {self.config.workers}."
            f" Resume with workers={self.before.workers}, or start a new run",
            "workers",
        )

    def _check_added_epochs(self, experiment: Experiment) -> None:
        """Raise UserError if the stored mean length of an epoch does not fit the new `epochs`."""
        before, config, order = self.before, self.config, order_of(experiment.task)
        if order is None or before.epochs is None or config.epochs in (None, before.epochs):
            return
        ratio = order.mean_batches(config.epochs or 1) / order.mean_batches(before.epochs)
        if ratio != 1 and config.steps_per_epoch == before.steps_per_epoch:
            raise UserError(
                f"the sampler's passes differ in length, so {config.epochs:g} epochs do not fit the"
                f" stored steps_per_epoch. Set steps={math.ceil(ratio * config.steps)} instead",
                "epochs",
            )

    def _check_added_steps(self, experiment: Experiment) -> None:
        """Say what added steps mean for the learning rate. Raise UserError if it stays at 0."""
        steps, schedule = self.config.steps, self.config.lr_schedule
        if schedule is None or experiment.make_scheduler is None or steps <= self.before.steps:
            return
        rates = check_schedule(experiment.make_scheduler, experiment.make_optimizer, steps)
        is_stretched = "stretched_from" in schedule.options
        # A decay may reach 0 in its very last step. A stretched one may be there already.
        if not any(rates[-1:] if is_stretched else rates[-2:]):
            raise UserError(
                "lr_schedule cannot follow a longer run, so added steps would have the learning"
                f" rate 0; got {steps} steps instead of {self.before.steps}. Keep the length, or"
                " start a new run with a longer schedule",
                "steps" if self.config.epochs is None else "epochs",
            )
        if is_stretched:
            say(f"the learning rate pauses until the longer schedule, to {rates[-1]:.3g}, meets it")
        elif schedule != self.before.lr_schedule:
            say(f"the learning rate now follows a schedule that ends at step {steps}")


def resumed_run(directory: Path, config: Config, is_explicit: bool = False) -> Resumed:
    """Find the run's newest checkpoint. Raise UserError if `config` cannot continue it.

    If `directory` lacks that checkpoint's records, restore them from `checkpoint.path`.
    Only a resume that `is_explicit` may change the settings in config/changes.py. With
    `--auto-resume`, another learning rate more likely means another run, unless an explicit resume
    has already chosen that rate.
    """
    checkpoints = Checkpoints.of(config.checkpoint, directory)
    storage = checkpoints.storage

    def restore_directory(checkpoint: Checkpoint) -> None:
        if (archive := checkpoint.files.get(run_archive.ARCHIVE)) is None:
            return
        contents = run_archive.read_archive(storage, checkpoint.folder, archive)
        if run_archive.has_records(directory, contents):
            return
        name = checkpoint.run.get("name")
        if name != directory.resolve().name and not run_archive.is_copy(directory, contents):
            message = (
                f"{storage.url} holds checkpoints of a run in a directory named {name!r:.80}; use"
                " one location for each run"
            )
            if not is_of_last_step(checkpoint):
                message += ", or continue that run in a directory of the same name"
            raise NotResumable(message, "checkpoint.path")
        if run_archive.has_other_run(directory, contents, config.checkpoint.path):
            raise NotResumable(
                f"{directory} holds another run, whose records differ from those in"
                f" {storage.url}; move that directory away, or use one location for each run",
                "checkpoint.path",
            )
        models = run_archive.stored_models(checkpoint.run)
        if not run_directory.is_run(directory):
            run_directory.check(directory, ["model.pt", *models, *contents])
        with tempfile.TemporaryDirectory() as folder:  # a refusal must leave `directory` as it is
            run_archive.restore(Path(folder), contents, storage, {})
            resumed = _resumed_from(Path(folder), config, checkpoint, is_explicit)
        run_directory.write_atomically(directory / "config.yaml", dump(resumed.config).encode())
        run_archive.restore(directory, contents, storage, models)

    run_directory.check_format(directory)
    newest = checkpoints.newest(restore_directory)
    if not os.path.isfile(directory / "config.yaml"):
        raise UserError(
            f"{storage.url} holds checkpoints of a run, but not its records; restore its directory,"
            " or use one location for each run",
            "checkpoint.path",
        )
    return _resumed_from(directory, config, newest, is_explicit)


@contextmanager
def _as_not_resumable() -> Iterator[None]:
    """Mark a UserError within the context as a mismatch between the run and its checkpoint."""
    try:
        yield
    except UserError as error:
        raise NotResumable(error.message, error.key) from None


@_as_not_resumable()
def _resumed_from(
    directory: Path, config: Config, newest: Checkpoint, is_explicit: bool
) -> Resumed:
    """Continue from the checkpoint `newest`. Raise UserError if `config` does not match it."""
    files = run_directory.check_format(directory)
    stored = newest.config
    before = run_directory.load_stored(_without_scale(stored) or directory / "config.yaml")
    scale = _stored_scale(stored)
    before = _with_given_objects(directory, before, config)
    config = with_forms(config, dict(newest.state["option_forms"]))
    if not config.task.has_batch_size and (size := task_file.loader_batch_size(directory)):
        config = load(config, {"task.batch_size": size})
    is_scaled_again = scale is None and has_scaled_lr(config)
    config = _with_stored_optimizer(before, config, scale, _initial_workers(newest, before))
    config = _with_stored_epoch(before, config, Epoch(**newest.state["progress"]["epoch"]))
    config = with_stored_keys(before, config, _initial_workers(newest, before))
    changes = newest.origin.added_keys(config, lambda: bool(earlier_links(config)))
    changes |= _kept_warmup(before, config) | _longer_schedule(before, config)
    changes |= _kept_ddp_warmup(before, config)
    if config.optimizer.train_loss_module and before.optimizer.train_loss_module is None:
        changes["optimizer.train_loss_module"] = True  # this only confirms the default
    if changes:
        config = load(config, changes)
    if is_explicit and is_scaled_again and "optimizer.lr" in changed_values(before, config):
        raise UserError(
            "a resumed run keeps its scaling, which the stored learning rate includes; remove"
            " scale_lr, and set optimizer.lr to the rate that you want",
            "optimizer.lr",
        )
    if is_explicit or _repeats_changes(directory, newest, before, config):
        check_changes(before, config)
        changes |= {key: new for key, (_, new) in changed_values(before, config).items()}
    _check_same_keys(load(before, changes), config, data_files.check_unchanged(files, config))
    if schedules_epochs(config) and config.steps_per_epoch != before.steps_per_epoch:
        message = f"must stay {before.steps_per_epoch}, because lr_schedule counts epochs"
        raise UserError(f"{message}; got {config.steps_per_epoch}", "steps_per_epoch")
    _check_length(newest, before, config)
    return Resumed(directory, newest, before, config.model_copy(update={"scale_lr": scale}))


def with_first_defaults(config: Config, release: tuple[int, int] | None) -> Config:
    """Return `config` with the defaults of the `release` that began its run or sweep, if any."""
    if release is None or release >= (0, 17):
        return config
    changes = earlier_links(config) if release < (0, 15) else {}
    if release < (0, 16):
        changes |= null_options(config)
        if config.task.is_own and config.optimizer.train_loss_module is None:
            changes["optimizer.train_loss_module"] = True
    config = with_implied_options(with_earlier_defaults(config, release))
    return load(config, changes) if changes else config


def earlier_links(config: Config) -> dict[str, bool]:
    """Return the override that keeps a table's links undirected, as they were up to 0.14."""
    if file := config.topology and config.topology.file:
        with suppress(UserError), muted():  # building the run reports on the file
            if read(file).is_directed() != read(file, both_ways=True).is_directed():
                return {"topology.both_ways": True}
    return {}


def _without_scale(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's config without `scale_lr`, which loading would apply again."""
    return {key: value for key, value in stored.items() if key != "scale_lr"}


def _repeats_changes(
    directory: Path, checkpoint: Checkpoint, before: Config, config: Config
) -> bool:
    """Return whether `config` changes settings, and only to the values in the run's config.yaml.

    A resume writes its settings to config.yaml at once, but they reach a checkpoint only later.
    """
    changes = changed_values(before, config)
    if not changes or not os.path.isfile(directory / "config.yaml"):
        return False
    latest = run_directory.load_stored(directory / "config.yaml")
    scale = _stored_scale(checkpoint.config)
    latest = _with_stored_optimizer(before, latest, scale, _initial_workers(checkpoint, before))
    values = adjustable_values(latest)
    return all(
        values.get(key) == new or _is_close(values.get(key), new)
        for key, (_, new) in changes.items()
    )


def is_of_last_step(checkpoint: Checkpoint) -> bool:
    """Return whether the run that wrote `checkpoint` is known to have no further steps."""
    try:
        config = run_directory.load_stored(_without_scale(checkpoint.config))
        return _stored_progress(checkpoint, config).is_finished(checkpoint.step)
    except ValueError, LookupError, TypeError, AttributeError, ArithmeticError:
        # Another run's files may hold anything, and only messages need the answer.
        return False


def _with_given_objects(directory: Path, before: Config, config: Config) -> Config:
    """Return `before` with the Python objects of `config`. Raise UserError if they have changed.

    An object may differ harmlessly, for example in a time stamp, so the user can waive the check.
    """
    try:
        return with_objects(before, config)
    except ObjectChanged:
        if not run_directory.is_run(directory):
            raise
    deleted = options_of(before).keys() - options_of(run_directory.read_config(directory)).keys()
    try:
        return with_objects(before, config, unchecked=deleted)
    except ObjectChanged as error:
        remedy = f"To continue anyway, delete this key from {directory / 'config.yaml'}"
        raise UserError(f"{error.message}. {remedy}", error.key) from None


def _initial_workers(checkpoint: Checkpoint, config: Config) -> int:
    """Return the number of workers with which a run has begun, or else that of `config`."""
    order = checkpoint.state.get("order")
    return config.workers if order is None else DataOrder.from_state(order).split


def _stored_progress(checkpoint: Checkpoint, config: Config) -> RunProgress:
    state = checkpoint.state
    if all(type(state.get(key)) is int for key in ("step", "drawn")):  # else loading refuses it
        state = in_batches_of(config, state)
    order = DataOrder.from_state(state["order"])
    progress = RunProgress(config, state["progress"]["epoch"]["data_size"], lambda: order)
    progress.restore(state["progress"], checkpoint.step)
    return progress


def _check_length(checkpoint: Checkpoint, before: Config, config: Config) -> None:
    """Raise UserError if `config` ends before `checkpoint`."""
    step = checkpoint.step
    progress = _stored_progress(checkpoint, config)
    # The last step of a run that has grown may pass the planned end.
    reached = min(_stored_progress(checkpoint, before).position(step), before.steps)
    is_extended = before.epochs is not None and (config.epochs or 0) >= before.epochs
    if progress.position(step) > config.steps and not (progress.plan and is_extended):
        message = f"a resumed run needs at least the {step} steps that it has taken"
        raise UserError(f"{message}; got {progress.last_step}", "steps")
    if config.lr_schedule is not None and config.steps < reached:
        message = f"a resumed run needs at least the {reached} steps that lr_schedule has taken"
        raise UserError(f"{message}; got {config.steps}", "steps")


def _with_stored_epoch(before: Config, config: Config, epoch: Epoch) -> Config:
    """Keep the run's planned steps if `steps_per_epoch` is just one pass of the new workers."""
    given = config.steps_per_epoch
    if not epoch.samples or given in (None, epoch.steps):
        return config
    if given != steps_for_samples(config, epoch.data_size):
        return config
    kept = {"steps_per_epoch": epoch.steps}
    if config.record.evaluate_every == given != before.record.evaluate_every:
        kept["record.evaluate_every"] = epoch.steps
    if config.checkpoint.every == given != before.checkpoint.every:
        kept["checkpoint.every"] = epoch.steps
    return load(config, kept)


def _stored_scale(stored: Mapping[str, Any]) -> ScaleConfig | None:
    """Return the `scale_lr` of the `stored` config. Only a run that began as elastic has one."""
    if stored.get("scale_lr") is None:
        return None
    load(stored)  # raises UserError if it is invalid
    return ScaleConfig(**stored["scale_lr"])


def _with_stored_optimizer(
    before: Config, config: Config, scale: ScaleConfig | None, initial_workers: int
) -> Config:
    """Return `config` without `scale_lr`, and undo its scaling for another number of workers.

    The optimizer's state has the options of `before`. They suit the batch in `scale`, or else that
    of the `initial_workers`.
    """
    unscaled = config.model_copy(update={"scale_lr": None})
    if scale is None:
        is_rescaled = _is_rescaled(before, config, initial_workers)
        if is_rescaled or config.scale_lr is not None:
            warn_once(
                "this run keeps the learning rate with which it began, so scale_lr does not follow"
                " the number of present workers"
            )
        return _with_optimizer_of(before, unscaled) if is_rescaled else unscaled
    differences = _differences_after_scaling(before, unscaled, scale)
    if not differences.keys() <= adjustable_values(unscaled).keys():
        return unscaled
    batch = config.workers * before.samples_per_step
    factor = lr_factor(scale.rule, batch / scale.reference_batch)
    if not all(isinstance(rate, int | float) for rate in differences.values()):
        return unscaled
    rates = {key: rate / factor for key, rate in differences.items()}
    return load(_with_optimizer_of(before, unscaled), rates)


def _is_rescaled(before: Config, config: Config, workers: int) -> bool:
    """Return whether `config` has the optimizer of `before`, scaled from a run of `workers`."""
    if not has_scaled_lr(config) or config.workers == workers:
        return False
    batch = workers * before.samples_per_step
    for rule in ("linear", "sqrt"):  # a run with fixed workers does not store its rule
        scale = ScaleConfig(rule=rule, reference_batch=batch)
        with suppress(UserError):  # the rule does not apply to this optimizer
            if not _differences_after_scaling(before, config, scale):
                return True
    return False


def _differences_after_scaling(
    before: Config, config: Config, scale: ScaleConfig
) -> dict[str, Any]:
    """Return the optimizer options of `config` that do not follow from `before` and `scale`."""
    resized = before.model_copy(update={"workers": config.workers, "scale_lr": scale})
    expected = to_json(scale_learning_rate(resized))["optimizer"]
    changes = changed_keys(expected, to_json(config)["optimizer"], "optimizer")
    changes.pop("optimizer.train_loss_module", None)  # `with_stored_keys` sets it
    return {key: new for key, (old, new) in changes.items() if not _is_close(old, new)}


def _with_optimizer_of(before: Config, config: Config) -> Config:
    kept = {"train_loss_module": config.optimizer.train_loss_module}
    return config.model_copy(update={"optimizer": before.optimizer.model_copy(update=kept)})


def _is_close(old: Any, new: Any) -> bool:
    """Return whether two numbers, or lists of numbers, are equal up to rounding."""
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(_is_close, old, new))
    return isinstance(old, float) and isinstance(new, float) and math.isclose(old, new)


def with_stored_keys(before: Config, config: Config, initial_workers: int) -> Config:
    """Add the keys that decentral has set in `before`, which a restarted script does not have."""
    config = with_stored_defaults(config, before)
    stored: dict[str, Any] = {"steps_per_epoch": config.steps_per_epoch or before.steps_per_epoch}
    if config.optimizer.train_loss_module is None:
        stored["optimizer.train_loss_module"] = before.optimizer.train_loss_module
    if config.ray.fragments_per_shard is None:
        stored["ray.fragments_per_shard"] = before.ray.fragments_per_shard
    if config.task.name == "table" and "reading" not in config.task.options:
        stored["task.reading"] = before.task.options.get("reading")
    if config.topology and before.topology and "both_ways" in before.topology.options:
        options = before.topology.options | config.topology.options
        stored["topology.both_ways"] = options["both_ways"]
    if config.lr_schedule != before.lr_schedule:
        unshortened = before.model_copy(update={"lr_schedule": config.lr_schedule})
        options = shortened_options(unshortened, initial_workers)
        stored |= {f"lr_schedule.{name}": value for name, value in options.items()}
    config = load(config, stored)
    if lacks_epoch(config):
        workers = config.workers if config.min_workers is None else initial_workers
        config, _, split = split_task(config)
        config = with_samples(config, split.samples, workers)
    return config


def _kept_warmup(before: Config, config: Config) -> dict[str, Any]:
    """Return the overrides with which a run of another length keeps the steps of its warm-up."""
    old, new = before.lr_schedule, config.lr_schedule
    if old is None or new is None:
        return {}
    if (ratio := without_own_warmup(new.name, new.options).get("warmup_ratio")) is None:
        return {}
    is_resized = old.options.get("warmup_ratio") == ratio and before.steps != config.steps
    if not (is_resized or "warmup" in old.options):
        return {}
    warmup = warmup_length(old.options, schedule_length(before))
    return {"lr_schedule.warmup": warmup, "lr_schedule.warmup_ratio": None}


def _kept_ddp_warmup(before: Config, config: Config) -> dict[str, Any]:
    """Return the override with which a run of another length keeps the steps of `ddp_warmup`."""
    if not (
        before.algorithm.options.get("ddp_recipe") and config.algorithm.options.get("ddp_recipe")
    ):
        return {}
    old, new = choose_algorithm(before), choose_algorithm(config)
    if not 0 < (share := new.ddp_warmup or 0) < 1:
        return {}
    is_resized = old.ddp_warmup == share and before.steps != config.steps
    if not (is_resized or isinstance(old.ddp_warmup, int)):
        return {}
    steps = old.warmup_steps(before.steps)
    if steps != new.warmup_steps(config.steps):
        say_once(f"the warm-up of ddp_recipe keeps its {steps} steps, with which the run began")
    return {"algorithm.ddp_warmup": steps}


def _longer_schedule(before: Config, config: Config) -> dict[str, Any]:
    """Return the override with which a decay that ended with the run still does so."""
    old, new = before.lr_schedule, config.lr_schedule
    if old is None or new is None or (option := length_option(old.name, old.options)) is None:
        return {}
    old_length, length = schedule_length(before), schedule_length(config)
    warmup, given = warmup_length(old.options, old_length), new.options.get(option)
    ended_with_run = old.options[option] + warmup == old_length <= length
    if ended_with_run and isinstance(given, int) and given + warmup <= length:
        return {f"lr_schedule.{option}": length - warmup}
    return {}


def check_same_config(before: Config, now: Config) -> None:
    """Raise UserError if the configs differ in a key that a resumed run must keep."""
    before = with_objects(before, now)
    now = with_stored_defaults(now, before)
    if _is_rescaled(before, now, before.workers):
        now = _with_optimizer_of(before, now)
    _check_same_keys(before, now, same_files={})


def _check_same_keys(before: Config, now: Config, same_files: Mapping[str, str]) -> None:
    """Raise UserError for the first key that has changed, but must not.

    `same_files` maps each data file's path to the original path with the same content, so that a
    moved file does not count as a change.
    """
    old, new = (
        data_files.replace(
            to_json(with_implied_options(config), exclude={*MAY_CHANGE, "scale_lr"}),
            lambda path: same_files.get(path, path),
        )
        # Each process has saved its own shard of the model.
        | {"ray.processes_per_worker": config.ray.processes_per_worker}
        | {"ray.fsdp": config.ray.uses_fsdp}
        | {"ray.fragments_per_shard": bool(config.ray.fragments_per_shard)}
        for config in (before, now)
    )
    for key, (kept, given) in changed_keys(old, new).items():
        if key in ("task.name", "algorithm.name") and is_same_object_name(kept, given):
            continue
        rule = f"a resumed run keeps its {key}, which is {kept!r:.80}; got {given!r:.80}"
        if key in changed_values(before, now):
            raise UserError(
                f"{rule}. Use another folder for a new run. Only an explicit resume from a"
                " checkpoint may change this key; see docs/run_directory.md",
                key,
            )
        raise UserError(
            f"{rule}. Only these"
            f" may change: {', '.join(MAY_CHANGE)}, and the path of a file whose content is the"
            " same. In ray, processes_per_worker, fsdp and fragments_per_shard must stay the same",
            key,
        )
