"""A worker's part of an evaluation on a cluster. shared_evaluation.py is the driver's part."""

import math
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from decentral.evaluation.averaged_model import averaged_buffers, scorings_of
from decentral.evaluation.own_models import own_metrics
from decentral.evaluation.probe import try_batch
from decentral.evaluation.scoring import Scores
from decentral.experiment import Experiment
from decentral.network.checksums import BLOCK_SIZE, digest
from decentral.tasks.snapshot import Snapshot
from decentral.training.flat_model import FlatModel, local

CLAIMS_PER_WORKER = 8  # of each set. More balance the load better, but each costs a round trip.


class Share(NamedTuple):
    """What a worker has evaluated.

    Attributes:
        scores: The averaged model's results, by the index of the claim, with the set's name.
        own: The metrics of the worker's local model.
    """

    scores: dict[int, tuple[str, Scores]]
    own: dict[str, list[float]]


class WorkerEvaluation:
    """Holds the averaged model while training pauses, and evaluates it.

    Args:
        experiment: The experiment to run.
        number: The worker's number.
        model: The worker's model.
        initial: The state of the model and the loss before training.
        process: The index of this process within the worker.
    """

    def __init__(
        self, experiment: Experiment, number: int, model: FlatModel, initial: Snapshot, process: int
    ):
        self._experiment = experiment
        self._number = number
        self._process = process
        self._model = model
        self._initial = initial
        self._mean: tuple[Tensor, Tensor] | None = None
        self._is_recalibrated = False
        self._changed_by_trial: dict[str, Any] = {}

    def try_batch(self) -> None:
        """Evaluate one batch on this worker's device. The caller undoes its side effects."""
        try_batch(self._experiment, self._experiment.evaluation, self._model)
        self._changed_by_trial = self._changed_attributes()

    def hold(self, mean: tuple[Tensor, Tensor] | None) -> None:
        """Keep `mean`, the workers' mean parameters and buffers, or release them."""
        self._mean = mean and (self._model.gather(mean[0]), mean[1])
        self._is_recalibrated = False

    def averaged(self) -> tuple[Tensor, Tensor]:
        """Return the parameters and buffers of the averaged model."""
        assert self._mean is not None, "`hold` comes first"
        if not self._is_recalibrated:
            self._mean = self._mean[0], averaged_buffers(self._model, self._experiment, *self._mean)
            self._is_recalibrated = True
        return self._mean

    def private_state(self) -> dict[str, Any]:
        """Summarize what affects an evaluation but is not averaged, by name, for comparison."""
        frozen = [local(p) for p in self._model.module.parameters() if not p.requires_grad]
        samples = tuple(digest(p, every=1 + p.numel() // BLOCK_SIZE) for p in frozen)
        state: dict[str, Any] = {"the frozen parameters": hash(samples)}
        state |= {name: digest(counter) for name, counter in self._model.counters().items()}
        if not self._experiment.has_common_data:
            state["the data"] = self._number
        return state | self._changed_by_trial | self._changed_attributes()

    def _changed_attributes(self) -> dict[str, Any]:
        """Return the Python attributes that passes have changed. Only flags can compare equal."""
        flags = self._initial.changed_flags()
        return {
            name: flags.get(name, [self._number, self._process]) for name in self._initial.changes()
        }

    def evaluate(
        self, model: tuple[Tensor, Tensor] | None, claim: Callable[[], int] | None, workers: int
    ) -> Share:
        """Evaluate the local model, and then the averaged model on as many batches as are left.

        Args:
            model: The local parameters, [D], and buffers, [B]. None if another process has them.
            claim: Returns the next value of a counter that the workers share. None if this worker
                does not evaluate the averaged model.
            workers: The number of workers, or of their processes, that claim batches of
                the averaged model.
        """
        own = {}
        if model is not None:
            x, buffers = (tensor.unsqueeze(0) for tensor in model)
            own = own_metrics(self._model, self._experiment, x, buffers, [self._number])
        if claim is None:
            return Share({}, own)
        averaged = self.averaged()
        claims = []
        for name, scoring in scorings_of(self._experiment).items():
            batches = scoring.batches
            size = math.ceil(len(batches) / (CLAIMS_PER_WORKER * workers if workers > 1 else 1))
            claims += [(name, scoring, batches[i : i + size]) for i in batches[::size]]
        scores = {}
        while (index := claim()) < len(claims):
            name, scoring, batches = claims[index]
            scores[index] = name, scoring.run(self._model, *averaged, batches)
        return Share(scores, own)
