"""Loss, accuracy and metrics of the averaged model."""

from collections.abc import Mapping, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from decentral.core.averaging.checksums import is_equal
from decentral.core.synchronous import SynchronousReplica
from decentral.core.weighting import start_weighted_mean
from decentral.engines.evaluation.scoring import BeforeBatch, Scores, Scoring, named_total
from decentral.engines.evaluation.single_process import single_process
from decentral.engines.experiment import Experiment
from decentral.errors import UserError
from decentral.network.averaging.models import mean_model
from decentral.records.run_directory import TRAIN_LOSS
from decentral.tasks import Task, fetch, length
from decentral.training.asynchronous import AsynchronousReplica
from decentral.training.ema import Ema
from decentral.training.model.changed_tensors import changed_attributes, load_attributes
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.module_copies import cast_module, copy_module, frozen_base
from decentral.training.model.trials import restoring_module
from decentral.utils.counter_random import hash64, shuffled
from decentral.utils.generators import forked_generators, seed_generators

# The maximum number of batches, and the batch size, for recomputing BatchNorm's statistics.
RECALIBRATION = (8, 256)
_STREAM = int.from_bytes(b"recalibr", "little")
MEAN_BITS = 8  # with `bits`, of the differences from which the mean is computed
MIN_COSTLY_SIZE = 2**16  # fewer parameters are always averaged by an exact all-reduce


def mean_of_workers(
    replica: SynchronousReplica | AsynchronousReplica, step: int, size: int
) -> tuple[Tensor, Tensor]:
    """Return the mean of the workers' parameters and of their floating-point buffers.

    Workers whose values are not finite are excluded, and the rest are weighted as in a global
    average. Both results broadcast against the replica's tensors. All workers must call this
    function. Its communication is not counted in the run's statistics.

    With `bits`, the mean is taken from 8-bit differences to the anchor. Equal models are not sent,
    and the result is then `replica.x` itself. `size` is the number of parameters of all shards.
    """
    comm = replica.comm
    mean = partial(weighted_mean, replica, step)
    x = replica.x
    if size < MIN_COSTLY_SIZE or not x.numel():
        x = mean(x)
    elif not is_equal(x, comm, step):
        if isinstance(replica, SynchronousReplica) and replica.quantizes:
            replica.common_anchor(step)
            x = mean_model(replica.models(), MEAN_BITS, step)
        else:
            x = mean(x)
    return x, replica.buffer_averages.mean(replica.buffers, mean, comm.n)


def weighted_mean(
    replica: SynchronousReplica | AsynchronousReplica, step: int, v: Tensor
) -> Tensor:
    """Return the mean of `v`, [..., M], with the workers weighted as in the mean model."""
    weighting = replica.weighting if isinstance(replica, SynchronousReplica) else None
    if weighting is None:
        return replica.comm.mean(v, step, counted=False)
    weights = weighting.weights(replica.step)  # of the round that was trained last
    return start_weighted_mean(replica.comm, v, weights, step, counted=False)()


def mean_ema(replica: SynchronousReplica | AsynchronousReplica, step: int) -> tuple[Tensor, Tensor]:
    """Return the mean of the workers' moving averages, like `mean_of_workers` for their models."""
    assert isinstance(replica, SynchronousReplica), "other methods refuse `ema`"
    ema, comm = replica.extension(Ema), replica.comm
    assert ema is not None, "the config has `ema`"

    def mean(v: Tensor) -> Tensor:
        if replica.weighting is None:
            return comm.mean(v, step, counted=False)
        return start_weighted_mean(comm, v, ema.weight.squeeze(-1), step, counted=False)()

    x = ema.x if ema.x.numel() and is_equal(ema.x, comm, step) else mean(ema.x)
    buffers = replica.buffer_averages.mean(ema.buffers, mean, comm.n)
    return x.to(replica.x.dtype), buffers.to(replica.x.dtype)


def scorings_of(
    experiment: Experiment, before_batch: BeforeBatch | None = None
) -> dict[str, Scoring]:
    """Return the sets on which the averaged model is evaluated, by the prefix of their columns."""
    task, plan = experiment.task, experiment.evaluation
    scoring_of = partial(Scoring, task, plan, before_batch=before_batch)
    scorings = {
        prefix: scoring_of(*each) for prefix, each in experiment.evaluation_data.held_out.items()
    }
    samples = experiment.evaluation_data.train_samples
    if plan.drops_last:
        samples = samples[: len(samples) - len(samples) % plan.batch_size]
    if (batches := experiment.evaluation_data.train_batches) is not None:
        scorings["train"] = scoring_of(batches, torch.arange(length(batches)), with_metrics=False)
    elif len(samples):
        scorings["train"] = scoring_of(task.evaluated_train, samples, with_metrics=False)
    return scorings


def columns_of(task: Task, scores: Mapping[str, Sequence[Scores]]) -> dict[str, float]:
    """Combine the scores of all batches of each of `scorings_of` to the columns of a record."""
    return {
        TRAIN_LOSS if prefix == "train" else f"{prefix}_{name}": value
        for prefix, parts in scores.items()
        for name, value in named_total(task, parts).items()
    }


def averaged_metrics(
    model: FlatModel,
    experiment: Experiment,
    x: Tensor,
    buffers: Tensor,
    before_batch: BeforeBatch | None = None,
) -> dict[str, float]:
    """Evaluate the averaged model, `x` [D] and `buffers` [B], and return a record's columns."""
    scorings = scorings_of(experiment, before_batch).items()
    scores = {prefix: [each.run(model, x, buffers, each.batches)] for prefix, each in scorings}
    return columns_of(experiment.task, scores)


def evaluate_module(experiment: Experiment, module: nn.Module, prefix: str) -> dict[str, float]:
    """Evaluate a copy of a trained `module` in this process, on the held-out set `prefix`."""
    config, task = experiment.config, experiment.task
    device = config.sim.device if config.engine == "sim" else "cpu"
    autocast = config.gradient.autocast
    # Unlike `module`, the task's model holds the loss and the metrics that refer to it.
    copied = copy_module(task.model)
    cast_module(copied, experiment.dtype, frozen_base(copied, autocast))
    load_attributes(copied, changed_attributes(module, task.model))
    copied.load_state_dict(module.state_dict())
    model = FlatModel(copied, experiment.dtype, device, autocast)
    scoring = Scoring(task, experiment.evaluation, *experiment.evaluation_data.held_out[prefix])
    with forked_generators(device):
        return scoring.of_model(model, model.x, model.b)


def averaged_buffers(model: FlatModel, experiment: Experiment, x: Tensor, mean: Tensor) -> Tensor:
    """Return the buffers [B] to use with the averaged parameters `x` [D].

    By default, return `mean`, the mean of the workers' buffers. If the config has `buffers:
    recalibrate`, return a copy of `mean` with the BatchNorm statistics recomputed.
    """
    if experiment.config.buffers != "recalibrate":
        return mean
    batches = recalibration_batches(experiment.data.initial_shards, experiment.config.seed)
    plan = experiment.evaluation
    size = max(plan.batch_size, experiment.config.task.batch_size)
    if plan.limits_memory and size < batches.shape[1]:
        batches = batches.flatten().unfold(0, size, size)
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


@single_process()
def recalibrated(
    model: FlatModel, task: Task, x: Tensor, buffers: Tensor, batches: Tensor
) -> Tensor:
    """Return `buffers` [B] with BatchNorm statistics recomputed for the parameters `x` [D].

    Each running mean and variance becomes the mean over `batches`, which index the training data.
    Layers in evaluation mode, other buffers and the module itself do not change.
    """
    norms = {
        name: layer
        for name, layer in model.module.named_modules()
        if isinstance(layer, _BatchNorm) and layer.running_mean is not None and layer.training
    }
    names = [f"{name}.running_{kind}".lstrip(".") for name in norms for kind in ("mean", "var")]
    if not names:
        return buffers
    if not len(batches):
        raise UserError("BatchNorm's statistics cannot be recomputed from a stream", "task.name")
    fresh, result = buffers.clone(), buffers.clone()
    views, result_views = model.buffers.views(fresh), model.buffers.views(result)
    counters = {name: counter.clone() for name, counter in model.counters().items()}

    @torch.enable_grad()  # a loss may need it
    def update_statistics(module: nn.Module) -> None:
        for layer in norms.values():
            layer.reset_running_stats()
            layer.momentum = None  # all batches have the same weight
        for number, indices in enumerate(batches):
            seed_generators(number, model.device)  # the data may be augmented at random
            batch = model.cast(fetch(task.train, indices))
            seed_generators(number, model.device)
            task.compute(module, batch)

    tensors = model.parameters.views(x), views | counters
    with model.precision(), restoring_module(model, task):
        model(*tensors, update_statistics)
    for name in names:
        result_views[name].copy_(views[name])
    return result
