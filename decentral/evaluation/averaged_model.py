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
from decentral.tasks.generators import seed_generators
from decentral.training.asynchronous import AsynchronousReplica
from decentral.training.flat_model import FlatModel
from decentral.training.replica import Replica
from decentral.training.weighting import start_weighted_mean

log = logging.getLogger(__name__)

BATCH = 512  # samples in a pass, at least
RECALIBRATION = (8, 256)  # for BatchNorm's statistics: at most so many batches, and samples in each
_STREAM = int.from_bytes(b"recalibr", "little")
# Memory for activations. It gives the number of models x samples in a pass, from BATCH to MOST. In
# much larger passes, a ResNet takes three times as long.
PASS_BYTES = 2**28
MOST = 2**18


def mean_of_workers(replica: Replica | AsynchronousReplica, step: int) -> tuple[Tensor, Tensor]:
    """The mean of the workers' parameters and float buffers, without those that are not finite.

    Workers have the weights of a global average. Both broadcast against the replica's own. All
    workers call this, and it is not counted.
    """
    comm, weighting = replica.comm, replica.weighting if isinstance(replica, Replica) else None

    def mean(v: Tensor) -> Tensor:
        if weighting is None:
            return comm.mean(v, step, counted=False)
        weights = weighting.weights(replica.step)  # of the round that was trained last
        return start_weighted_mean(comm, v, weights, step, counted=False)()

    return mean(replica.x), replica.buffer_averages.mean(replica.buffers, mean, comm.n)


def averaged_metrics(
    model: FlatModel, experiment: Experiment, x: Tensor, buffers: Tensor
) -> dict[str, float]:
    """The columns of a record for the averaged model, x [D] and buffers [B].

    On the test set `eval_loss`, and `eval_accuracy` and so on for the task's `metrics`. On the
    held-out samples `validation_loss` and so on. On the training samples of all workers TRAIN_LOSS.
    Columns are missing if the task has no such samples.
    """
    task, held_out, columns = experiment.task, experiment.validation, {}
    if task.test is not None:
        found = evaluate(model, task, x, buffers)
        columns |= {f"eval_{name}": value for name, value in found.items()}
    if held_out is not None:
        found = evaluate(model, task, x, buffers, held_out)
        columns |= {f"validation_{name}": value for name, value in found.items()}
    if len(samples := experiment.train_samples):
        seed_generators(0, model.device)  # the training data may be augmented
        columns[TRAIN_LOSS] = evaluate(model, task, x, buffers, samples, ())["loss"]
    return columns


def evaluate(
    model: FlatModel,
    task: Task,
    x: Tensor,
    buffers: Tensor,
    of_train: Tensor | None = None,
    metrics: Sequence[str] | None = None,
) -> dict[str, float]:
    """The mean `loss` and some `metrics` of a model, x [D] and buffers [B], by default all of the
    task's. On the test set, or on the training samples `of_train` [v]."""
    data = task.test if of_train is None else task.train
    assert data is not None, "without a test set, there are samples `of_train`"
    samples = torch.arange(length(data)) if of_train is None else of_train
    names = ["loss", *(task.all_metrics if metrics is None else metrics)]
    found = means(model, task, names, data, samples, x.unsqueeze(0), buffers.unsqueeze(0))
    return dict(zip(names, found[:, 0].tolist(), strict=True))


def means(
    model: FlatModel,
    task: Task,
    names: Sequence[str],
    data: Data,
    samples: Tensor,
    x: Tensor,
    buffers: Tensor,
) -> Tensor:
    """The means of the loss or metrics with these names, for each of m models: float64 [names, m].

    samples: the same for all models, [s], or those of each model, [m, s].
    """
    models = len(x) if model.takes_vmap else 1
    room = PASS_BYTES // model.sample_bytes if model.sample_bytes else 0
    at_once = min(MOST, max(BATCH, room))
    size = max(BATCH, at_once // models)
    every = torch.arange(len(x), device=x.device)
    sums = torch.zeros(2, len(names), len(x), dtype=torch.float64, device=x.device)  # and weights
    model.module.eval()
    try:
        for number, indices in enumerate(samples.split(size, dim=-1)):
            is_shared, count = indices.dim() == 1, indices.shape[-1]
            batch = model.cast(fetch(data, indices)) if is_shared else ()
            seed_generators(number, model.device)  # a loss may draw random numbers
            for rows in every.split(max(1, at_once // count)):
                if not is_shared:
                    batch = model.cast(fetch(data, indices[rows.cpu()]))
                own = x[rows], buffers[rows]
                values, weights = _metrics(model, task, names, *own, batch, is_shared)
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
    """`Task.evaluate` on one batch of all models, or on one of each: [2, names, m]."""

    def of(x: Tensor, buffers: Tensor, batch: tuple[Tensor, ...]) -> Tensor:
        return model(
            model.parameters.views(x),
            model.buffers.views(buffers),
            partial(task.evaluate, batch=batch, names=names),
        )

    with torch.no_grad():
        if model.takes_vmap and model.evaluates_stacked and len(x) > 1:
            try:
                places = 0, 0, None if is_shared else 0
                return vmap(of, places, out_dims=2, randomness="different")(x, buffers, batch)
            except (RuntimeError, NotImplementedError) as error:
                reason = first_line(error)
                log.warning("vmap cannot take a metric, so models are tested in turn: %s", reason)
                model.evaluates_stacked = False
        batches = [batch if is_shared else tuple(part[i] for part in batch) for i in range(len(x))]
        return torch.stack([*map(of, x, buffers, batches)], dim=2)


def averaged_buffers(model: FlatModel, experiment: Experiment, x: Tensor, mean: Tensor) -> Tensor:
    """The buffers [B] of the averaged model x [D]: the `mean` of the workers', or recalibrated."""
    if experiment.config.buffers != "recalibrate":
        return mean
    batches = recalibration_batches(experiment.shards, experiment.config.seed)
    return recalibrated(model, experiment.task, x, mean, batches)


def recalibration_batches(shards: Sequence[Tensor], seed: int) -> Tensor:
    """Equal batches from all workers' data, drawn without replacement: int64 [batches, batch]."""
    samples = torch.cat(list(shards))
    batches, batch = RECALIBRATION
    batch = min(batch, len(samples)) or 1  # the shards of a stream are empty
    batches = min(batches, len(samples) // batch)
    order = shuffled(hash64(_STREAM, seed).reshape(1), len(samples))[0]
    return samples[order[: batches * batch]].reshape(batches, batch)


def recalibrated(
    model: FlatModel, task: Task, x: Tensor, buffers: Tensor, batches: Tensor
) -> Tensor:
    """`buffers` [B] with new BatchNorm statistics: those of the model x [D] on training `batches`.

    Each running mean and variance becomes the mean over the batches. Other buffers and the module
    itself do not change.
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
        raise UserError("BatchNorm's statistics cannot be computed anew from a stream", "task.name")
    fresh, result = buffers.clone(), buffers.clone()
    views, into = model.buffers.views(fresh), model.buffers.views(result)
    counters = {name: counter.clone() for name, counter in model.counters().items()}

    def losses() -> Iterator[Callable[[nn.Module], object]]:
        for number, indices in enumerate(batches):
            batch = model.cast(fetch(task.train, indices))
            seed_generators(number, model.device)
            yield partial(task.compute, batch=batch)

    tensors = model.parameters.views(x), views | counters
    model(*tensors, lambda module: update_bn(losses(), model.caller))
    for name in names:
        into[name].copy_(views[name])
    return result
