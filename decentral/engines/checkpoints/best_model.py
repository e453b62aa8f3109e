"""Keeps the averaged model of the best evaluation, for `record.metric_for_best_model`.

New files are written under temporary names. Writing best.json then commits them, so that a killed
run never pairs a model with the value of another.
"""

import json
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import takewhile
from pathlib import Path
from typing import Any

import torch
from torch import nn

from decentral.core.coordinator.columns import Record
from decentral.engines.checkpoints.model_files import (
    ATTRIBUTES,
    holds_attributes,
    read_module,
    set_other_attributes_aside,
    states_by_file,
)
from decentral.engines.evaluation.averaged_model import evaluate_module
from decentral.engines.evaluation.criterion import KEY, Criterion, criterion_of
from decentral.engines.evaluation.single_process import retry_in_group
from decentral.engines.experiment import Experiment
from decentral.errors import UserError, first_line
from decentral.records import run_directory
from decentral.records.disk_space import note_if_full
from decentral.records.run_directory import EMA
from decentral.utils.messages import say, warn, warn_once

INFO, PREFIX = "best.json", "best_"
ROUNDING = 1e-5  # the relative difference between the values of two devices or batch sizes


class BestModel:
    """The best model so far, in memory and in the run's `directory`, if there is one.

    Attributes:
        module: The model, or None.
        info: Its `metric`, `greater_is_better`, `step`, `value` and the evaluation's `batch_size`,
            or None. A stored one may lack the `batch_size`.
        is_saved: Whether `module` has been written, or there is none.
    """

    def __init__(self, directory: Path | None):
        self.module: nn.Module | None = None
        self.info: dict[str, Any] | None = None
        self._batch_size = 0
        self._directory = directory
        self._criterion: Criterion | None = None
        self._experiment: Experiment | None = None
        self.is_saved = True

    def start(self, experiment: Experiment, step: int) -> None:
        """Load the best model of a run that has finished `step` steps.

        It may be from after `step`, if the run was killed between two checkpoints.
        """
        self._criterion, directory = criterion_of(experiment), self._directory
        if self._criterion is None:
            return
        self._experiment = experiment
        self._batch_size = experiment.evaluation.batch_size
        if directory is None:
            return
        if step == 0:
            (directory / INFO).unlink(missing_ok=True)
        elif not (directory / INFO).exists():
            say(f"the best model is chosen among the evaluations from step {step} on")
        else:
            self._load(experiment, directory)

    def update_value(self, experiment: Experiment) -> None:
        """Evaluate the loaded model again, if its value was measured with another batch size.

        Raises:
            UserError: If the batch size has changed, and the evaluation fails.
        """
        info, size, directory = self.info, self._batch_size, self._directory
        if info is None or self.module is None or directory is None:
            return
        is_in_batches = info["metric"] in experiment.held_out_columns  # and not from `evaluate`
        if info.get("batch_size", size) == size or not is_in_batches:
            return
        info["value"] = self._evaluate(experiment, self.module, info, directory)
        info["batch_size"] = size
        with suppress(OSError):  # the next resume repeats this
            run_directory.write_atomically(directory / INFO, json.dumps(info).encode())

    def _evaluate(
        self, experiment: Experiment, module: nn.Module, info: dict[str, Any], directory: Path
    ) -> float:
        """Return the value of `module` in this run's evaluation, and warn if `info` has another."""
        size, before = self._batch_size, info["batch_size"]
        subject = f"the best model, of step {info['step']},"
        say(f"evaluating {subject} again, in batches of {size} samples")
        prefix, _, name = info["metric"].partition("_")
        if experiment.is_of_ema(name):  # `module` is the moving average
            name = name.removesuffix(EMA)
        try:
            metrics = retry_in_group(
                lambda: evaluate_module(experiment, module, prefix), experiment.config
            )
            value = metrics[name]
            if not math.isfinite(value):
                raise ValueError(f"its {info['metric']} is {value}")
        except Exception as error:  # the user's code may need a worker's GPU
            problem = f"{subject} cannot be evaluated again ({first_line(error)})"
            message = f"must stay {before}, because {problem}; {_remedy(directory)}"
            raise UserError(message, "record.batch_size") from error
        if math.isclose(value, info["value"], rel_tol=ROUNDING):
            return info["value"]
        warn(
            f"{subject} now has the {info['metric']} {value:.6g} instead of"
            f" {info['value']:.6g}, because record.batch_size has changed. Later"
            " evaluations are compared with the new value, and earlier records keep theirs"
        )
        return value

    def consider(self, record: Record, average_model: Callable[[bool], nn.Module]) -> None:
        """Keep the averaged model if `record` has the best evaluation so far.

        The argument of `average_model` says whether the criterion measures the moving average.
        """
        criterion = self._criterion
        if criterion is None or (value := record.get(criterion.metric)) is None:
            return
        sign = 1 if criterion.greater_is_better else -1
        if math.isfinite(value) and (self.info is None or sign * value > sign * self.info["value"]):
            assert self._experiment is not None, "`start` comes first"
            name = criterion.metric.partition("_")[2]
            self.module = average_model(self._experiment.is_of_ema(name))
            self.info = {"metric": criterion.metric, "greater_is_better": sign > 0}
            self.info |= {"step": record["step"], "value": value, "batch_size": self._batch_size}
            self.is_saved = False
        if not self.is_saved and self._directory is not None:
            try:
                self.save(self._directory)
            except (OSError, RuntimeError) as error:
                reason = f"{error}{note_if_full(error, self._directory)}"
                warn_once(f"cannot write the best model yet, and will try again: {reason}")

    def evaluations_since(self, records: Sequence[Any], is_periodic: Callable[[int], bool]) -> int:
        """Count the evaluations after the best one, without extra ones such as that of a stop."""
        if (info := self.info) is None:
            return 0
        later = takewhile(lambda record: record["step"] > info["step"], reversed(records))
        return sum(info["metric"] in record and is_periodic(record["step"]) for record in later)

    def save(self, directory: Path) -> None:
        """Write the model's files and best.json. Raise OSError or RuntimeError if that fails."""
        assert self.module is not None
        assert self.info is not None
        assert self._experiment is not None
        states = states_by_file(self._experiment, self.module)
        attributes = directory / f"{PREFIX}{ATTRIBUTES}"
        if ATTRIBUTES in states:
            set_other_attributes_aside(attributes)
        for name, state in states.items():
            with run_directory.atomic(directory / f".{PREFIX}{name}.{self.info['step']}") as file:
                torch.save(state, file)
        run_directory.write_atomically(directory / INFO, json.dumps(self.info).encode())
        _rename_committed(directory, self.info["step"])
        if ATTRIBUTES not in states and holds_attributes(attributes):
            attributes.unlink()  # all attributes have their initial values again
        self.is_saved = True

    def _load(self, experiment: Experiment, directory: Path) -> None:
        remedy = _remedy(directory)
        try:
            with run_directory.open_file(directory / INFO) as file:
                info = json.loads(file.read())
            self.info = info | {"step": int(info["step"]), "value": float(info["value"])}
            stored = Criterion(info["metric"], info["greater_is_better"])
            _rename_committed(directory, int(info["step"]))
            self.module = read_module(experiment, directory, PREFIX)
        except Exception as error:  # torch does not document what damaged files raise
            raise UserError(f"cannot read the best model: {error}; {remedy}", "--resume") from None
        if stored != self._criterion:
            extreme = "highest" if stored.greater_is_better else "lowest"
            raise UserError(f"the run has kept the {extreme} {stored.metric}; {remedy}", KEY)


def _remedy(directory: Path) -> str:
    return f"to choose among the later evaluations only, delete {directory / INFO}"


def _rename_committed(directory: Path, step: int) -> None:
    """Give the files of `step` their final names, and remove those of other steps."""
    for path in [*directory.glob(f".{PREFIX}*.pt.*")]:
        if path.suffix == f".{step}":
            path.replace(directory / path.stem[1:])
        else:
            with suppress(OSError):
                path.unlink()
