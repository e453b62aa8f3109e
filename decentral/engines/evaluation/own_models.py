"""Loss, accuracy and metrics of each worker's local model.

They are computed on the shared test set, and on test samples that are distributed like the
worker's training data. Papers on heterogeneous data report both.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from decentral.engines.evaluation.scoring import BeforeBatch, Scoring
from decentral.engines.experiment import Experiment
from decentral.engines.trial import EvaluationPlan
from decentral.records.directions import Directions, direction_of
from decentral.records.run_directory import BEFORE_AVERAGE
from decentral.tasks import Task, length
from decentral.tasks.own_test import random_parts
from decentral.training.model.flat_model import FlatModel

LOSSES = ("_loss", f"_loss{BEFORE_AVERAGE}")  # the suffixes of their names


def own_metrics(
    model: FlatModel,
    experiment: Experiment,
    x: Tensor,
    buffers: Tensor,
    workers: Sequence[int],
    before_batch: BeforeBatch | None = None,
    members: Sequence[int] | None = None,
) -> dict[str, list[float]]:
    """Evaluate the local models of `workers`, with parameters `x` [m, D] and `buffers` [m, B].

    All workers use the same part of a large test set: see `record.worker_test_samples`.
    `members` lists all present workers, and defaults to all workers.

    Returns:
        Lists with one value per worker: `workers`, `eval_loss` and `eval_<metric>` on the shared
        test set, and `own_loss` and `own_<metric>` if workers have their own test samples. Empty
        if the task has no test set.
    """
    task = experiment.task
    if task.test is None:
        return {}
    plan = experiment.evaluation
    names = plan.names
    count = count_test_parts(experiment)
    values = evaluate_workers(model, task, plan, x, buffers, count, before_batch)
    metrics: dict[str, list[float]] = {"workers": [*workers]}
    metrics |= {f"eval_{name}": row for name, row in zip(names, values.tolist(), strict=True)}
    if (own_test := experiment.evaluation_data.own_test_of(members)) is not None:
        parts = [own_test[worker] for worker in workers]
        values = _evaluate_on_local_tests(model, task, plan, parts, x, buffers, before_batch)
        metrics |= {f"own_{name}": row for name, row in zip(names, values.tolist(), strict=True)}
    return metrics


def count_test_parts(experiment: Experiment) -> int:
    """Return the number of parts of the test set. Local models are evaluated on the first."""
    assert experiment.task.test is not None, "the caller has checked it"
    return math.ceil(length(experiment.task.test) / experiment.evaluation_data.worker_test_size)


def columns(
    metrics: Mapping[str, Sequence[float]], directions: Directions, with_losses: bool = False
) -> dict[str, float]:
    """Summarize each per-worker metric as its mean, `NAME_workers`, and its worst, `NAME_worst`.

    A metric without a direction has no worst value. Losses are included if `with_losses` is set, or
    if there are no other metrics.
    """
    names = [name for name in metrics if name != "workers"]
    names = [name for name in names if with_losses or not name.endswith(LOSSES)] or names
    result = {}
    for name in names:
        values = metrics[name]
        result[f"{name}_workers"] = math.fsum(values) / len(values)
        if (higher := direction_of(name, directions)) is None:
            continue
        worst = min(values) if higher else max(values)
        if any(map(math.isnan, values)):  # min and max skip a NaN, unless it comes first
            worst = math.nan
        result[f"{name}_worst"] = worst
    return result


def evaluate_workers(
    model: FlatModel,
    task: Task,
    plan: EvaluationPlan,
    x: Tensor,
    buffers: Tensor,
    part_count: int = 1,
    before_batch: BeforeBatch | None = None,
) -> Tensor:
    """Return the test loss and metrics of m local models, as float64 [1 + metrics, m].

    `x` [m, D] and `buffers` [m, B] are their parameters and buffers. The test set is split into
    `part_count` random parts, and all models are evaluated on the first.
    """
    assert task.test is not None, "the caller has checked it"
    samples = random_parts(length(task.test), part_count)[0]
    scoring = Scoring(task, plan, task.test, samples, before_batch=before_batch)
    return scoring.of_models(model, x, buffers)


def _evaluate_on_local_tests(
    model: FlatModel,
    task: Task,
    plan: EvaluationPlan,
    parts: Sequence[Tensor],
    x: Tensor,
    buffers: Tensor,
    before_batch: BeforeBatch | None = None,
) -> Tensor:
    """Evaluate each of m models on its own test samples, and return float64 [names, m].

    Model i has the parameters `x[i]` and `buffers[i]`, and uses the test indices `parts[i]`.
    """
    assert task.test is not None, "`parts` index the test set"
    scoring_of = partial(Scoring, task, plan, task.test, before_batch=before_batch)
    if len({len(part) for part in parts}) == 1:
        return scoring_of(torch.stack([*parts])).of_models(model, x, buffers)
    per_worker = zip(parts, x.split(1), buffers.split(1), strict=True)
    return torch.cat(
        [scoring_of(part).of_models(model, *own) for part, *own in per_worker],
        dim=1,
    )
