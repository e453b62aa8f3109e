"""Linear mode connectivity: the loss along the straight line between two trained models.

Frankle et al. 2020 (arXiv 1912.05671): if the loss does not rise between two networks, they are in
the same basin of the loss. With `match`, matching.py first reorders the hidden units of one network
so that the two are as close as possible.
"""

import re
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from rich.table import Table
from torch import Tensor

from decentral.cli.tools.matching import chain_of
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.checkpoints import shared_tensors
from decentral.engines.checkpoints.checkpoints import Checkpoints
from decentral.engines.checkpoints.model_files import read_state
from decentral.engines.checkpoints.state_files import apply_state
from decentral.engines.evaluation.averaged_model import (
    recalibrated,
    recalibration_batches,
    scorings_of,
)
from decentral.engines.preflight import prepare, with_evaluation
from decentral.engines.simulator.engine import FILE
from decentral.errors import StorageError, UserError
from decentral.training.model.flat_model import FlatModel
from decentral.utils.generators import forked_generators


class End(NamedTuple):
    """A model at one end of the line: parameters x [D] and buffers [B]."""

    name: str
    x: Tensor
    buffers: Tensor


@dataclass(frozen=True)
class Interpolation:
    """The loss along the line (1-t) a + t b between two models a and b.

    Attributes:
        ends: The names of a and b.
        matched: Whether the hidden units of b were permuted to match a.
        data: `test` or `train`.
        distance: ||a - b||.
        at: The values of t, from 0 to 1.
        loss: The loss at each t.
        accuracy: The accuracy at each t; None if the task has no accuracy.
    """

    ends: tuple[str, str]
    matched: bool
    data: str
    distance: float
    at: list[float]
    loss: list[float]
    accuracy: list[float] | None

    @property
    def barrier(self) -> float:
        """How far the loss rises above the straight line between the losses at the ends."""
        straight = np.interp(self.at, (0, 1), (self.loss[0], self.loss[-1]))
        return float(np.max(np.array(self.loss) - straight))

    def json(self) -> dict[str, Any]:
        """Return all fields and the loss barrier as a JSON-serializable dict."""
        return asdict(self) | {"barrier": self.barrier}


def connectivity(
    directories: Sequence[Path],
    *,
    workers: tuple[int, int] | None = None,
    points: int = 11,
    match: bool = False,
    data: str | None = None,
) -> Interpolation:
    """Evaluate models on the line between two runs' averaged models, or two workers of one run.

    The task comes from the first run's config. BatchNorm statistics are recomputed at every point.

    Args:
        directories: Two finished runs, or one run with a checkpoint.
        workers: With one run, two workers of its latest checkpoint; by default the first and last.
        points: The number of models on the line, including both ends.
        match: Whether to first permute the hidden units of one model to match the other.
        data: `test` or `train`; by default `test` if the task has test data.

    Returns:
        The loss and accuracy at each point.

    Raises:
        UserError: If a run does not have the model, or if the models are incompatible.
    """
    if len(directories) not in (1, 2):
        raise UserError(f"takes one or two run directories; got {len(directories)}", "DIR")
    if len(directories) == 2 and workers is not None:
        raise UserError("compares workers of one run; name one DIR, or remove it", "--workers")
    if data not in (None, "test", "train"):
        raise UserError(f"is test or train; got {data}", "--data")
    if points < 2:
        raise UserError(f"must be at least 2, for the two ends; got {points}", "--points")
    configs = [load(directory / "config.yaml") for directory in directories]
    unused: dict[str, Any] = {"engine": "sim", "sim": None}
    for key, part in configs[0].optimizer.each.items():
        if part.is_own:  # nothing is trained, so do not import it
            kept = configs[0].optimizer.train_loss_module if key == "optimizer" else None
            unused[key] = {"name": "sgd", "lr": 0.1, "train_loss_module": kept}
            unused[key]["params"] = getattr(part, "params", None)
    if configs[0].lr_schedule is not None and configs[0].lr_schedule.is_own:
        unused["lr_schedule"] = None
    experiment = prepare(load(configs[0], unused))
    task = experiment.task
    data = data or ("train" if task.test is None else "test")
    if data == "train":
        task = replace(task, test=task.train)
        experiment = with_evaluation(replace(experiment, task=task, trial=None))
    if task.test is None:
        raise UserError("the task has no test data; use --data train", "--data")
    scoring = scorings_of(experiment)["eval"]
    model = experiment.flat_model()
    if len(directories) == 2:
        tasks = [{"name": config.task.name, **config.task.options} for config in configs]
        if tasks[0] != tasks[1]:
            raise UserError(f"must have the same task; got {tasks[0]} and {tasks[1]}", "DIR")
        a, b = (_averaged(directory, model) for directory in directories)
    else:
        a, b = _two_workers(directories[0], configs[0], model, workers)
    if match:
        b = _matched(model, a, b)
    batches = recalibration_batches(experiment.data.shards, experiment.config.seed)
    at = [number / (points - 1) for number in range(points)]
    evaluations = []
    for t in at:
        x = torch.lerp(a.x, b.x, t)
        buffers = torch.where(a.buffers == b.buffers, a.buffers, a.buffers.lerp(b.buffers, t))
        with forked_generators():
            buffers = recalibrated(model, task, x, buffers, batches)
        evaluations.append(scoring.of_model(model, x, buffers))
    distance = torch.linalg.vector_norm(a.x.double() - b.x.double()).item()
    accuracy = [value["accuracy"] for value in evaluations if "accuracy" in value] or None
    loss = [value["loss"] for value in evaluations]
    return Interpolation((a.name, b.name), match, data, distance, at, loss, accuracy)


def _matched(model: FlatModel, a: End, b: End) -> End:
    """Return model `b` with its hidden units permuted to be as close to `a` as possible."""
    chain = chain_of(model.module)
    parameters = model.parameters.views(b.x)
    permutations = chain.match(model.parameters.views(a.x), parameters)
    x = model.parameters.flatten(chain.permuted(parameters, permutations), b.x.dtype)
    buffers = chain.permuted(model.buffers.views(b.buffers), permutations)
    return End(b.name, x, model.buffers.flatten(buffers, b.buffers.dtype))


def _averaged(directory: Path, model: FlatModel) -> End:
    """Load the averaged model of the finished run in `directory`."""
    path = directory / "model.pt"
    try:
        state = read_state(directory, model.module)
    except FileNotFoundError:
        raise UserError(f"{directory} has no model.pt: its run has not finished", "DIR") from None
    except (PermissionError, MemoryError) as error:
        raise UserError(f"cannot read {path}: {error!r}", "DIR") from None
    except Exception as error:  # torch does not document what other files raise
        raise UserError(f"{path} holds no model that is safe to load", "DIR") from error
    try:
        x = model.parameters.flatten(state, model.dtype)
        buffers = model.buffers.flatten(state, model.dtype)
    except Exception as error:  # wrong names or shapes, or no mapping at all
        raise UserError(f"{path} is no model of the run's task: {error}", "DIR") from error
    return End(str(directory), x, buffers)


def _two_workers(
    directory: Path, config: Config, model: FlatModel, workers: tuple[int, int] | None
) -> tuple[End, End]:
    """Load the models of two workers from the latest checkpoint of a run."""
    checkpoints = Checkpoints.of(config.checkpoint, directory)
    folder, files, *_ = checkpoints.newest()
    # Workers of a cluster have a file each. The simulator has one for all.
    matches = (re.fullmatch(r"worker-(\d+)\.pt", name) for name in files)
    worker_files = {int(match[1]): match[0] for match in matches if match is not None}

    def read(name: str) -> dict[str, Any]:
        state: dict[str, Any] = {}
        try:
            apply_state(
                name,
                shared_tensors.read_state(checkpoints.storage, folder, name, files),
                state.update,
            )
        except StorageError as error:
            raise UserError(f"cannot load checkpoint {folder}: {error}", "DIR") from None
        return state

    members = sorted(worker_files) or read(FILE)["members"]
    first, last = workers or (members[0], members[-1])
    for worker in (first, last):
        if worker not in members:
            known = ", ".join(map(str, members))
            raise UserError(f"{folder} has no worker {worker}; it has {known}", "--workers")
    if first == last:
        raise UserError(f"must name two different workers; got {first} twice", "--workers")

    def end(worker: int) -> End:
        state = read(worker_files.get(worker, FILE))
        row = ... if worker_files else members.index(worker)
        x, buffers = (state[name][row].to(model.dtype) for name in ("x", "buffers"))
        if x.shape != model.x.shape or buffers.shape != model.b.shape:
            raise UserError(f"the models in {folder} do not fit the run's task", "DIR")
        return End(f"worker {worker} at {folder}", x, buffers)

    return end(first), end(last)


def interpolation_table(line: Interpolation) -> Table:
    """Build the table of the loss and accuracy at each point between the two models."""
    matched = ", after matching hidden units" if line.matched else ""
    table = Table(
        title=f"from {line.ends[0]}\nto {line.ends[1]}",
        caption=f"on the {line.data} data{matched}\ndistance of the models: {line.distance:.4g}\n"
        f"barrier (highest rise of the loss in between): {line.barrier:.4g}",
    )
    columns = {"position": line.at, "loss": line.loss}
    if line.accuracy is not None:
        columns["accuracy"] = line.accuracy
    for name in columns:
        table.add_column(name, justify="right")
    for t, *values in zip(*columns.values(), strict=True):
        table.add_row(f"{t:.3g}", *(f"{value:.4f}" for value in values))
    return table
