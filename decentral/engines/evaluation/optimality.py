"""How far the averaged model is from the optimum, for tasks that know it or can solve for it."""

from collections.abc import Iterator, Mapping

import torch
from torch import Tensor

from decentral.engines.evaluation.scoring import Scoring
from decentral.engines.experiment import Experiment
from decentral.records.run_directory import DISTANCE, GAP, TRAIN_LOSS
from decentral.tasks import fetch, length
from decentral.tasks.data import tensors_of
from decentral.training.model.flat_model import FlatModel, trained_parts
from decentral.training.model.module_copies import copy_module
from decentral.utils.messages import warn

GAP_TOLERANCE = 1e-13  # a negative gap within this fraction of the loss is rounding error


class Optimality:
    """Measures how far a model x is from the known `optimum` x*, in float64.

    It computes f(x) - f(x*) and ||x - x*||, where f is the mean loss on all workers' samples.
    """

    def __init__(self, experiment: Experiment, optimum: Tensor):
        task = experiment.task
        self._model = FlatModel(copy_module(task.model), torch.float64)
        self._names = [*trained_parts(task.model)]
        samples = experiment.evaluation_data.train_samples
        self._scoring = Scoring(
            task, experiment.evaluation, task.train, samples, with_metrics=False
        )
        self._is_float64 = experiment.dtype == torch.float64
        self._optimum = torch.as_tensor(optimum).detach().double().cpu().flatten()
        self._optimal_loss = self._loss(self._optimum)

    def columns(self, state: Mapping[str, Tensor], known: Mapping[str, float]) -> dict[str, float]:
        """Return the optimality gap and the distance to the optimum, by metric name.

        `state` is the averaged model's `state_dict`. A float64 run takes the training loss from the
        `known` metrics of this model instead of computing it again.
        """
        x = torch.cat([state[name].flatten() for name in self._names]).double()
        gap = (known[TRAIN_LOSS] if self._is_float64 else self._loss(x)) - self._optimal_loss
        if -GAP_TOLERANCE * abs(self._optimal_loss) < gap < 0:
            gap = 0.0
        return {GAP: gap, DISTANCE: float((x - self._optimum).norm())}

    def _loss(self, x: Tensor) -> float:
        """Return the mean loss of the flat parameters `x` on all workers' training samples."""
        return self._scoring.of_model(self._model, x, self._model.b)["loss"]


def optimality_of(experiment: Experiment) -> Optimality | None:
    """Build the run's `Optimality` metrics, or return None if the task's optimum is unknown.

    If the task has a solver, this solves the problem on the pooled samples of all workers. It
    warns if no optimum is found, or if the run's settings cannot converge to it.
    """
    if not experiment.evaluation_data.knows_optimum:
        return None
    task, samples = experiment.task, experiment.evaluation_data.train_samples
    optimum = task.optimum
    if task.solve is not None:
        optimum = task.solve(*_pooled(experiment, samples))
    if optimum is None:
        warn(
            f"no optimum was found, so the run records no {GAP}. Logistic regression has"
            " none if the classes can be separated; add an L2 term, such as task.l2=0.001"
        )
        return None
    size = sum(part.numel() for part in trained_parts(task.model).values())
    if (optimum_size := torch.as_tensor(optimum).numel()) != size:
        warn(
            f"the task's optimum has {optimum_size} numbers, and its model trains {size},"
            f" so the run records no {GAP}"
        )
        return None
    for warning in _objective_mismatches(experiment, size):
        warn(warning)
    return Optimality(experiment, optimum)


def _objective_mismatches(experiment: Experiment, size: int) -> Iterator[str]:
    """Yield a warning for each setting that keeps the run from converging to the optimum.

    `size` is the number of trained parameters.
    """
    config = experiment.config
    sizes = [len(shard) for shard in experiment.data.shards]
    is_unbalanced = max(sizes) > min(sizes) + 1
    if is_unbalanced and config.weighting == "equal":
        yield (
            f"workers have {min(sizes)} to {max(sizes)} samples, but equal weights, so no"
            f" method brings the {GAP} of the pooled samples to 0; see weighting=samples"
        )
    # Build the optimizer to see its defaults: AdamW and Muon apply weight decay by default.
    groups = experiment.make_optimizer([torch.zeros(size)]).param_groups
    if decay := max(group.get("weight_decay", 0) for group in groups):
        yield (
            f"the optimizer has weight_decay={decay:g}, but the {GAP} is that of the loss without"
            " it, so it does not reach 0; set weight_decay=0, and put an L2 term into the loss,"
            " such as task.l2 of a table"
        )
    is_drawn_by_size = config.participation < 1 and config.weighting == "samples"
    is_drawn_by_size &= not experiment.algorithm.rule.exact_when_idle
    for is_chosen, cause in (
        (config.gradient.clip_norm is not None, "gradient.clip_norm scales large gradients down"),
        (
            experiment.algorithm.clip_changes is not None,
            "algorithm.clip_changes scales large changes down",
        ),
        (
            config.local_epochs and max(sizes) > min(sizes),
            "local_epochs gives small workers fewer steps",
        ),
        (config.pace == "by_speed", "pace=by_speed gives slow workers fewer steps"),
        (
            is_drawn_by_size and is_unbalanced,
            "participation normalizes the weights among the drawn workers",
        ),
    ):
        if is_chosen:
            yield f"{cause}, which can weigh the samples unequally and keep the {GAP} above 0"


def _pooled(experiment: Experiment, samples: Tensor) -> tuple[Tensor, ...]:
    """Fetch the training samples with the indices `samples`, avoiding a copy of the whole set."""
    train = experiment.task.train
    tensors = tensors_of(train)
    return tensors if tensors and len(samples) == length(train) else fetch(train, samples)
