"""Loss, accuracy and metrics of each worker's local model.

They are computed on the shared test set, and on test samples that are distributed like the
worker's training data. Papers on heterogeneous data report both.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from decentral.core.coordinator.columns import BEFORE_AVERAGE
from decentral.engines.evaluation.scoring import BeforeBatch, Scoring
from decentral.engines.experiment import Experiment
from decentral.records.directions import Directions, direction_of
from decentral.tasks import length
from decentral.tasks.sampling.own_test import random_parts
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
    scoring_of = partial(Scoring, task, plan, task.test, before_batch=before_batch)
    shared = random_parts(length(task.test), count_test_parts(experiment))[0]
    values = _of_distinct_models(scoring_of(shared), model, x, buffers)
    metrics: dict[str, list[float]] = {"workers": [*workers]}
    metrics |= {f"eval_{name}": row for name, row in zip(names, values.tolist(), strict=True)}
    if (own_test := experiment.evaluation_data.own_test_of(members)) is not None:
        parts = [own_test[worker] for worker in workers]
        if len({len(part) for part in parts}) == 1:
            values = scoring_of(torch.stack(parts)).of_models(model, x, buffers)
        else:
            per_worker = zip(parts, x.split(1), buffers.split(1), strict=True)
            results = [scoring_of(part).of_models(model, *own) for part, *own in per_worker]
            values = torch.cat(results, dim=1)
        metrics |= {f"own_{name}": row for name, row in zip(names, values.tolist(), strict=True)}
    return metrics


def _of_distinct_models(scoring: Scoring, model: FlatModel, x: Tensor, buffers: Tensor) -> Tensor:
    """Evaluate consecutive equal models once: those of idle workers, or after a global average."""
    differs = (x[1:] != x[:-1]).any(dim=1) | (buffers[1:] != buffers[:-1]).any(dim=1)
    if differs.all():
        return scoring.of_models(model, x, buffers)
    is_first = torch.cat([differs.new_ones(1), differs])
    values = scoring.of_models(model, x[is_first], buffers[is_first])
    return values[:, is_first.cumsum(0).cpu() - 1]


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
