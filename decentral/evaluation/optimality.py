"""How far the averaged model is from the optimum, for tasks that know it or can solve for it."""

from collections.abc import Callable, Iterator, Mapping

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


def optimality_of(experiment: Experiment, notify: Callable[[str], None]) -> Optimality | None:
    """Solves the pooled problem if the task can. None if the optimum is not known.

    `notify` is told if there is no optimum, or if the run does not aim at it.
    """
    if not experiment.knows_optimum:
        return None
    task, samples = experiment.task, experiment.train_samples
    optimum = task.optimum
    if task.solve is not None:
        optimum = task.solve(*_pooled(experiment, samples))
    if optimum is None:
        notify(
            f"warning: no optimum was found, so the run records no {GAP}. Logistic regression has"
            " none if the classes can be separated; add an L2 term, such as task.l2=0.001"
        )
        return None
    size = sum(part.numel() for part in trained_parts(task.model).values())
    if (given := torch.as_tensor(optimum).numel()) != size:
        notify(
            f"warning: the task's optimum has {given} numbers, and its model trains {size}, so the"
            f" run records no {GAP}"
        )
        return None
    for warning in _other_objectives(experiment):
        notify(f"warning: {warning}")
    return Optimality(experiment, optimum)


def _other_objectives(experiment: Experiment) -> Iterator[str]:
    """Yield a warning for each setting with which the run does not converge to the optimum of f."""
    config, sizes = experiment.config, [len(shard) for shard in experiment.shards]
    if max(sizes) > min(sizes) + 1 and config.weighting == "equal":
        yield (
            f"workers have {min(sizes)} to {max(sizes)} samples, but equal weights, so no"
            f" method brings the {GAP} of the pooled samples to 0; see weighting=samples"
        )
    size = sum(part.numel() for part in trained_parts(experiment.task.model).values())
    # The optimizer knows its defaults: AdamW and Muon decay weights unless they are told not to.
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
        (config.pace == "by_speed", "pace=by_speed gives slow workers fewer steps"),
        (
            is_drawn_by_size and max(sizes) > min(sizes) + 1,
            "participation normalizes the weights among the drawn workers",
        ),
    ):
        if is_chosen:
            yield f"{cause}, which can weigh the samples unequally and keep the {GAP} above 0"


def _pooled(experiment: Experiment, samples: Tensor) -> tuple[Tensor, ...]:
    """These training samples, without a copy if they are all."""
    train = experiment.task.train
    tensors = tensors_of(train)
    return tensors if tensors and len(samples) == length(train) else fetch(train, samples)
