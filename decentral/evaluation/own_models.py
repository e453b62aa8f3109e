"""Loss, accuracy and metrics of each worker's own model.

They are computed on the common test set, and on test samples like the worker's own training data:
papers on unequal data show both.
"""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from decentral.evaluation.averaged_model import means
from decentral.experiment import Experiment
from decentral.records.run_directory import higher_is_better
from decentral.tasks import Task, length
from decentral.tasks.own_test import samples_of_worker
from decentral.training.flat_model import FlatModel


def own_metrics(
    model: FlatModel, experiment: Experiment, x: Tensor, buffers: Tensor, workers: Sequence[int]
) -> dict[str, list[float]]:
    """The `workers`, and a number for each of them: `eval_loss`, `eval_accuracy` and so on, on the
    common test set, and `own_loss` and so on where workers have test samples of their own. Nothing
    without a test set.

    Each worker takes a part of a large test set: see `samples_of_worker`.
    """
    task = experiment.task
    if task.test is None:
        return {}
    names = ["loss", *task.all_metrics]
    every = math.ceil(length(task.test) / samples_of_worker(experiment.config))
    found = evaluate_workers(model, task, x, buffers, workers, every)
    metrics: dict[str, list[float]] = {"workers": [*workers]}
    metrics |= {f"eval_{name}": row for name, row in zip(names, found.tolist(), strict=True)}
    if experiment.own_test is not None:
        parts = [experiment.own_test[worker] for worker in workers]
        found = _on_their_own(model, task, names, parts, x, buffers)
        metrics |= {f"own_{name}": row for name, row in zip(names, found.tolist(), strict=True)}
    return metrics


def columns(metrics: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """The columns of a record: the mean over workers, and the worst worker. Of the losses only if
    there is nothing else."""
    names = [name for name in metrics if name != "workers"]
    names = [name for name in names if not name.endswith("_loss")] or names
    made = {}
    for name in names:
        values = metrics[name]
        worst = min(values) if higher_is_better(name) else max(values)
        made |= {f"{name}_workers": math.fsum(values) / len(values), f"{name}_worst": worst}
    return made


def evaluate_workers(
    model: FlatModel,
    task: Task,
    x: Tensor,
    buffers: Tensor,
    workers: Sequence[int],
    every: int = 1,
) -> Tensor:
    """The loss and the task's `metrics`, such as accuracy, of each of m workers' own models, x
    [m, D] and buffers [m, B], on the test set: float64 [1 + metrics, m].

    Each worker takes only one sample in `every`. Worker i begins with sample i mod `every`, so that
    different workers use different samples.
    """
    assert task.test is not None, "the caller has checked it"
    samples = length(task.test)
    first = torch.tensor(workers) % every
    names = ["loss", *task.all_metrics]
    found = torch.empty(len(names), len(x), dtype=torch.float64)
    for start in first.unique().tolist():
        rows = (first == start).nonzero().flatten().to(x.device)
        models = (x, buffers) if len(rows) == len(x) else (x[rows], buffers[rows])
        part = torch.arange(start, samples, every)
        found[:, rows.cpu()] = means(model, task, names, task.test, part, *models)
    return found


def _on_their_own(
    model: FlatModel,
    task: Task,
    names: Sequence[str],
    parts: Sequence[Tensor],
    x: Tensor,
    buffers: Tensor,
) -> Tensor:
    """The same, each model on its own test samples."""
    assert task.test is not None, "they are some of it"
    if len({len(part) for part in parts}) == 1:
        return means(model, task, names, task.test, torch.stack([*parts]), x, buffers)
    each = zip(parts, x.split(1), buffers.split(1), strict=True)
    return torch.cat([means(model, task, names, task.test, *one) for one in each], dim=1)
