"""Loss, accuracy and metrics of the averaged model."""

import logging
from collections.abc import Callable, Iterator, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.func import vmap
from torch.nn.modules.batchnorm import _BatchNorm
from torch.optim.swa_utils import update_bn

from decentral.counter_random import hash64, shuffled
from decentral.errors import UserError, first_line
from decentral.experiment import Experiment
from decentral.records.run_directory import TRAIN_LOSS
from decentral.tasks import Data, Task, fetch, length
from decentral.tasks.collation import Collated
from decentral.tasks.generators import seed_generators
from decentral.training.asynchronous import AsynchronousReplica
from decentral.training.flat_model import FlatModel
from decentral.training.synchronous import SynchronousReplica
from decentral.training.weighting import start_weighted_mean

log = logging.getLogger(__name__)

BATCH = 512  # lower limit of the batch size in an evaluation
COLLATED_BATCH = 16  # for dicts and collators, which usually feed large pretrained models
# The maximum number of batches, and the batch size, for recomputing BatchNorm's statistics.
RECALIBRATION = (8, 256)
_STREAM = int.from_bytes(b"recalibr", "little")
# Memory budget for activations. It determines the number of models x samples in a forward pass,
# from BATCH to MAX_PASS_SIZE. In much larger passes, a ResNet takes three times as long.
PASS_BYTES = 2**28
MAX_PASS_SIZE = 2**18


def mean_of_workers(
    replica: SynchronousReplica | AsynchronousReplica, step: int
) -> tuple[Tensor, Tensor]:
    """Return the mean of the workers' parameters and of their floating-point buffers.

    Workers whose values are not finite are excluded, and the rest are weighted as in a global
    average. Both results broadcast against the replica's tensors. All workers must call this
    function. Its communication is not counted in the run's statistics.
    """
    comm = replica.comm
    weighting = replica.weighting if isinstance(replica, SynchronousReplica) else None

    def mean(v: Tensor) -> Tensor:
        if weighting is None:
            return comm.mean(v, step, counted=False)
        weights = weighting.weights(replica.step)  # of the round that was trained last
        return start_weighted_mean(comm, v, weights, step, counted=False)()

    return mean(replica.x), replica.buffer_averages.mean(replica.buffers, mean, comm.n)


def averaged_metrics(
    model: FlatModel, experiment: Experiment, x: Tensor, buffers: Tensor
) -> dict[str, float]:
    """Evaluate the averaged model, with parameters `x` [D] and `buffers` [B].

    Returns:
        Columns for a record: `eval_loss` and `eval_<metric>` on the test set, `validation_loss`
        and `validation_<metric>` on the held-out samples, and TRAIN_LOSS on the training samples
        of all workers. Columns for which the task has no samples are omitted.
    """
    task, held_out = experiment.task, experiment.validation
    columns: dict[str, float] = {}
    if task.test is not None:
        metrics = evaluate(model, task, x, buffers)
        columns |= {f"eval_{name}": value for name, value in metrics.items()}
    if held_out is not None:
        metrics = evaluate(model, task, x, buffers, held_out)
        columns |= {f"validation_{name}": value for name, value in metrics.items()}
    if len(samples := experiment.train_samples):
        seed_generators(0, model.device)  # the training data may be augmented
        columns[TRAIN_LOSS] = evaluate(model, task, x, buffers, samples, ())["loss"]
    return columns


def evaluate(
    model: FlatModel,
    task: Task,
    x: Tensor,
    buffers: Tensor,
    train_indices: Tensor | None = None,
    metrics: Sequence[str] | None = None,
) -> dict[str, float]:
    """Return the mean loss and metrics of one model, by name.

    Args:
        model: The module to run.
        task: Provides the data, the loss and the metrics.
        x: The parameters, [D].
        buffers: The buffers, [B].
        train_indices: Training samples to evaluate on, [v]. By default the test set is used.
        metrics: Names of the metrics to compute besides `loss`. By default all of the task's.
    """
    data = task.test if train_indices is None else task.train
    assert data is not None, "a task without a test set requires `train_indices`"
    samples = torch.arange(length(data)) if train_indices is None else train_indices
    names = ["loss", *(task.all_metrics if metrics is None else metrics)]
    values = means(model, task, names, data, samples, x.unsqueeze(0), buffers.unsqueeze(0))
    return dict(zip(names, values[:, 0].tolist(), strict=True))


def means(
    model: FlatModel,
    task: Task,
    names: Sequence[str],
    data: Data,
    samples: Tensor,
    x: Tensor,
    buffers: Tensor,
) -> Tensor:
    """Return the mean loss or metrics of m models, as float64 [names, m].

    Args:
        model: The module to run.
        task: Provides the loss and the metrics.
        names: `loss` or names of metrics.
        data: The data set that `samples` index.
        samples: Indices shared by all models, [s], or separate indices per model, [m, s].
        x: The parameters, [m, D].
        buffers: The buffers, [m, B].
    """
    models = len(x) if model.takes_vmap else 1
    capacity = PASS_BYTES // model.sample_bytes if model.sample_bytes else 0
    pass_size = min(MAX_PASS_SIZE, max(BATCH, capacity))
    size = max(BATCH, pass_size // models)
    if is_small := isinstance(data, Collated):
        size, pass_size = COLLATED_BATCH, 1  # one model at a time
    all_rows = torch.arange(len(x), device=x.device)
    # sums[0] accumulates the weighted values, and sums[1] their weights.
    sums = torch.zeros(2, len(names), len(x), dtype=torch.float64, device=x.device)
    model.module.eval()
    try:
        for number, indices in enumerate(samples.split(size, dim=-1)):
            is_shared, count = indices.dim() == 1, indices.shape[-1]
            if is_small:
                seed_generators(number, model.device)  # a collator may mask tokens at random
            batch = model.cast(fetch(data, indices)) if is_shared else ()
            seed_generators(number, model.device)  # a loss may draw random numbers
            for rows in all_rows.split(max(1, pass_size // count)):
                if not is_shared:
                    batch = model.cast(fetch(data, indices[rows.cpu()]))
                selected = x[rows], buffers[rows]
                values, weights = _metrics(model, task, names, *selected, batch, is_shared)
                sums[0, :, rows] += torch.where(weights > 0, values * weights, 0)
                sums[1, :, rows] += weights
    finally:
        model.module.train()
    return (sums[0] / sums[1]).cpu()


def _metrics(
    model: FlatModel,
    task: Task,
    names: Sequence[str],
    x: Tensor,
    buffers: Tensor,
    batch: tuple[Tensor, ...],
    is_shared: bool,
) -> Tensor:
    """Compute the metrics `names` of m models on one batch, as a tensor [2, names, m].

    Index 0 holds the values, and index 1 their weights for averaging over batches. `x` [m, D] and
    `buffers` [m, B] are the models' parameters and buffers. If `is_shared`, all models use the same
    batch. Otherwise `batch` stacks one batch per model.
    """

    def evaluate_one(x: Tensor, buffers: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
        return model(
            model.parameters.views(x),
            model.buffers.views(buffers),
            partial(task.evaluate, batch=batch, names=names),
        )

    with torch.no_grad():
        if model.takes_vmap and model.evaluates_stacked and len(x) > 1:
            try:
                in_dims = 0, 0, None if is_shared else 0
                stacked = vmap(evaluate_one, in_dims, out_dims=2, randomness="different")
                return stacked(x, buffers, batch)
            except (RuntimeError, NotImplementedError) as error:
                reason = first_line(error)
                log.warning("vmap cannot take a metric, so models are tested in turn: %s", reason)
                model.evaluates_stacked = False
        batches = [batch if is_shared else tuple(part[i] for part in batch) for i in range(len(x))]
        return torch.stack([*map(evaluate_one, x, buffers, batches)], dim=2)


def averaged_buffers(model: FlatModel, experiment: Experiment, x: Tensor, mean: Tensor) -> Tensor:
    """Return the buffers [B] to use with the averaged parameters `x` [D].

    By default, return `mean`, the mean of the workers' buffers. If the config has `buffers:
    recalibrate`, return a copy of `mean` with the BatchNorm statistics recomputed.
    """
    if experiment.config.buffers != "recalibrate":
        return mean
    batches = recalibration_batches(experiment.shards, experiment.config.seed)
    return recalibrated(model, experiment.task, x, mean, batches)


def recalibration_batches(shards: Sequence[Tensor], seed: int) -> Tensor:
    """Draw the batches on which BatchNorm statistics are recomputed, without replacement.

    Return int64 sample indices [batches, batch size], drawn from the `shards` of all workers.
    """
    samples = torch.cat(list(shards))
    batches, batch = RECALIBRATION
    batch = min(batch, len(samples)) or 1  # the shards of a stream are empty
    batches = min(batches, len(samples) // batch)
    order = shuffled(hash64(_STREAM, seed).reshape(1), len(samples))[0]
    return samples[order[: batches * batch]].reshape(batches, batch)


def recalibrated(
    model: FlatModel, task: Task, x: Tensor, buffers: Tensor, batches: Tensor
) -> Tensor:
    """Return `buffers` [B] with BatchNorm statistics recomputed for the parameters `x` [D].

    Each running mean and variance becomes the mean over `batches`, which index the training data.
    Other buffers and the module itself do not change.
    """
    names = [
        f"{name}.{statistic}".lstrip(".")
        for name, module in model.module.named_modules()
        if isinstance(module, _BatchNorm) and module.running_mean is not None
        for statistic in ("running_mean", "running_var")
    ]
    if not names:
        return buffers
    if not len(batches):
        raise UserError("BatchNorm's statistics cannot be recomputed from a stream", "task.name")
    fresh, result = buffers.clone(), buffers.clone()
    views, result_views = model.buffers.views(fresh), model.buffers.views(result)
    counters = {name: counter.clone() for name, counter in model.counters().items()}

    def losses() -> Iterator[Callable[[nn.Module], object]]:
        for number, indices in enumerate(batches):
            batch = model.cast(fetch(task.train, indices))
            seed_generators(number, model.device)
            yield partial(task.compute, batch=batch)

    tensors = model.parameters.views(x), views | counters
    model(*tensors, lambda module: update_bn(losses(), model.caller))
    for name in names:
        result_views[name].copy_(views[name])
    return result
