"""How far the averaged model is from the optimum, for tasks that know it or can solve for it."""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from decentral.evaluation.averaged_model import evaluate
from decentral.experiment import Experiment
from decentral.records.run_directory import DISTANCE, GAP, TRAIN_LOSS
from decentral.tasks import fetch, length
from decentral.tasks.task import tensors_of
from decentral.training.flat_model import FlatModel, trained_parts
from decentral.training.module_copies import copy_module

ROUNDING = 1e-13  # a gap below 0 by this share of the loss is 0


class Optimality:
    """f(x) - f* and ||x - x*|| in float64. f is the mean loss on the samples of all workers."""

    def __init__(self, experiment: Experiment, optimum: Tensor):
        task = self._task = experiment.task
        self._model = FlatModel(copy_module(task.model), torch.float64)
        self._names, self._samples = [*trained_parts(task.model)], experiment.train_samples
        self._is_float64 = experiment.dtype == torch.float64
        self._optimum = torch.as_tensor(optimum).detach().double().cpu().flatten()
        self._least = self._loss(self._optimum)

    def columns(self, state: Mapping[str, Tensor], known: Mapping[str, float]) -> dict[str, float]:
        """For the state_dict of the averaged model. known: the other columns of its evaluation."""
        x = torch.cat([state[name].flatten() for name in self._names]).double()
        gap = (known[TRAIN_LOSS] if self._is_float64 else self._loss(x)) - self._least
        if -ROUNDING * abs(self._least) < gap < 0:
            gap = 0.0
        return {GAP: gap, DISTANCE: float((x - self._optimum).norm())}

    def _loss(self, x: Tensor) -> float:
        return evaluate(self._model, self._task, x, self._model.b, self._samples, ())["loss"]


def optimality_of(experiment: Experiment, say: Callable[[str], None]) -> Optimality | None:
    """Solves the pooled problem if the task can. None if the optimum is not known.

    `say` is told if there is no optimum, or if the run does not aim at it.
    """
    if not experiment.knows_optimum:
        return None
    task, samples = experiment.task, experiment.train_samples
    optimum = task.optimum
    if task.solve is not None:
        optimum = task.solve(*_pooled(experiment, samples))
    if optimum is None:
        say(
            f"warning: no optimum was found, so the run records no {GAP}. Logistic regression has"
            " none if the classes can be separated; add an L2 term, such as task.l2=0.001"
        )
        return None
    size = sum(part.numel() for part in trained_parts(task.model).values())
    if (given := torch.as_tensor(optimum).numel()) != size:
        say(
            f"warning: the task's optimum has {given} numbers, and its model trains {size}, so the"
            f" run records no {GAP}"
        )
        return None
    sizes = [len(shard) for shard in experiment.shards]
    if max(sizes) > min(sizes) + 1 and experiment.config.weighting == "equal":
        say(
            f"warning: workers have {min(sizes)} to {max(sizes)} samples, but equal weights, so no"
            f" method brings the {GAP} of the pooled samples to 0; see weighting=samples"
        )
    return Optimality(experiment, optimum)


def _pooled(experiment: Experiment, samples: Tensor) -> tuple[Tensor, ...]:
    """These training samples, without a copy if they are all."""
    train = experiment.task.train
    tensors = tensors_of(train)
    return tensors if tensors and len(samples) == length(train) else fetch(train, samples)
