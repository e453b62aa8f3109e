"""Finds out how the values of batches combine, for the metrics whose outputs are not gathered."""

import re
from collections.abc import Mapping
from contextlib import suppress

import torch
from torch import Tensor

from decentral.engines.evaluation.batch_size import depends_on_batch, rounding
from decentral.engines.evaluation.means import MEANS, PLAIN, Mean, find_mean, means_of, varied
from decentral.engines.evaluation.metric_trial import MetricTrial
from decentral.engines.evaluation.outputs import (
    MAX_BYTES,
    NoMean,
    metric_of_all,
    on_cpu,
    with_cpu_metrics,
)
from decentral.engines.evaluation.scoring import (
    EvaluationPlan,
)
from decentral.tasks import fetch
from decentral.tasks.batches.nests import cloned, tensors_in
from decentral.tasks.weights import Alignment
from decentral.utils.generators import seed_generators

POWER_MEAN = re.compile("(?<![a-z])(ppl|perplexity|rmse)(?![a-z])", re.IGNORECASE)


class MeanTrial:
    """Tries the metrics that `trial` has put into `plan` on several batches.

    Attributes:
        warnings: Messages about values that are only a mean over batches.
    """

    def __init__(self, trial: MetricTrial, plan: EvaluationPlan):
        self._task = trial.experiment.task
        self._model = trial.model
        self._trial = trial
        self._plan = plan
        self.warnings: list[str] = []

    def find_means(self, samples: Tensor) -> dict[str, Mean]:
        """Return the plan's `means`, by trying each value that is not gathered on `samples`.

        Raises:
            NoMean: If a metric of the whole set cannot be computed.
        """
        self._check_padding(samples)
        means: dict[str, Mean] = {}
        for name in "loss", *self._trial.too_large, *self._trial.unjoinable, *self._trial.averaged:
            keys = self._plan.expanded([name])
            reason = None  # why the metric is refused unless it is a mean
            if name in self._trial.too_large:
                found = self._means_of_outputs(name, samples)
                reason = f"these exceed {MAX_BYTES / 2**30:g} GiB, or have no row for each sample"
                reason = self._trial.errors.get(name, reason)
            elif name in self._trial.unjoinable:
                found = self._means_of_batches(name, samples)
                reason = "its targets have no row for each sample"
            else:  # a function of a batch is averaged, unless it is a perplexity or an RMSE
                keys = [*filter(POWER_MEAN.search, keys)]
                if not keys or self._trial.is_in_batch or self._loss_depends_on_batch():
                    continue
                found = self._means_of_batches(name, samples)
            for key in keys:
                if (mean := found.get(key)) is not None:
                    if mean != PLAIN:
                        means[key] = mean
                elif reason is not None:
                    self._refuse(NoMean(key, reason))
                else:
                    self.warnings.append(
                        f"{key} is computed from one batch, so it is averaged over batches. For"
                        " the value of the whole set, pass `evaluate` to the Task"
                    )
        return means

    def _loss_depends_on_batch(self) -> bool:
        other = max(1, self._trial.batch_size // 2)
        with suppress(Exception):  # the loss takes only some sizes
            return depends_on_batch(self._trial.experiment, self._plan, self._model, other)
        return False

    def _refuse(self, error: NoMean) -> None:
        """Raise `error`, unless the run is resumed: an earlier release may have begun it."""
        if not self._trial.experiment.is_resumed:
            raise error
        self.warnings.append(error.message)

    @torch.no_grad()
    def _check_padding(self, samples: Tensor) -> None:
        """Raise NoMean if a gathered metric has no value for batches of different shapes."""
        predictions = []
        with suppress(Exception):  # the model takes only some sizes
            parts = [*samples.split(1), self._trial.samples] if self._plan.gathered else []
            predictions = [
                self._trial.prediction(*self._trial.pair_of(part), self._plan.kept)
                for part in parts
            ]
        for name in self._plan.gathered if predictions else ():
            try:
                metric_of_all(self._task, name, predictions)
            except NoMean as error:
                self._refuse(error)
            except Exception:  # the metric needs more samples
                continue

    @torch.no_grad()
    def _means_of_outputs(self, name: str, samples: Tensor) -> Mapping[str, Mean | None]:
        """Return `means_of` the metric `name` on varied outputs, or nothing if that fails."""
        if self._plan.lists or not tensors_in(self._trial.output):  # such as a torch distribution
            return self._means_of_batches(name, samples)
        alignment, size = self._plan.alignment, len(samples)
        if (
            alignment is None
            and self._trial.uses_compared_scores
            and len(self._trial.compared) == 1
        ):
            # The scores are flattened, or have their classes on the second axis, as for images.
            alignment = Alignment(0, self._trial.compared[0].ignore_index)
        for masks_targets in True, False:
            with suppress(Exception):  # the model or the metric takes only some sizes or targets
                seed_generators(0)
                loss_weight = self._weighted("loss", samples)["loss"][1]
                seed_generators(0)
                output, target = cloned(self._trial.pair_of(samples))
                counts = None
                if alignment is not None:
                    aligned = target[..., alignment.shift :]
                    is_known = (aligned != alignment.ignore_index).sum() == loss_weight
                    if masks_targets:  # so that the samples differ in their numbers of targets
                        aligned[1::2, ..., 1::2] = alignment.ignore_index
                    if is_known:
                        counts = (aligned != alignment.ignore_index).flatten(1).sum(1).cpu()
                pair = varied(output, target, size, alignment.shift if alignment else 0), target
                pair = on_cpu(pair) if name in self._plan.on_cpu else pair
                found = means_of(self._task, name, *pair, size, counts)
                if all(found.values()):
                    return found
        return {}

    def _means_of_batches(self, name: str, samples: Tensor) -> Mapping[str, Mean | None]:
        """Return `find_mean` for each entry of `name` on real batches, or nothing if that fails."""
        for parts in samples.split(1), samples.repeat(2).tensor_split([2, 5]):
            try:
                whole = self._weighted(name, torch.cat(parts))
                values = [self._weighted(name, part) for part in parts]
            except Exception:  # the model or the metric takes only some sizes
                continue
            counts = torch.tensor([each["loss"][1] for each in values], dtype=torch.float64)
            found = {}
            for key in whole:
                rows, means = [each[key] for each in values], MEANS
                if POWER_MEAN.search(key):  # an untrained model's values may fit several means
                    means = sorted(MEANS, key=lambda mean: mean[1] == 1)
                if len({value for value, _ in rows}) > 1:  # equal values show nothing
                    tolerance = rounding(self._model)
                    found[key] = find_mean(whole[key][0], rows, counts, means, tolerance)
            return found
        return {}

    def _weighted(self, name: str, samples: Tensor) -> dict[str, list[float]]:
        """Return the value and the weight of each entry of the loss and of `name` on a batch."""
        names = [*dict.fromkeys(["loss", name])]
        seed_generators(0)
        batch = self._model.cast(fetch(self._trial.data, samples))
        task = with_cpu_metrics(self._task, self._plan.on_cpu)
        with torch.set_grad_enabled(self._plan.needs_grad):
            result = task.evaluate_batch(
                self._model.module,
                batch,
                names,
                loss_trains=self._plan.loss_trains,
                entries=self._plan.entries,
                size=None if self._plan.counts_rows else len(samples),
                follows_count=self._plan.follows_count,
            )
        return dict(zip(self._plan.expanded(names), result.T.tolist(), strict=True))
