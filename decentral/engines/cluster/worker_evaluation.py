"""A worker's part of an evaluation on a cluster. shared_evaluation.py is the driver's part."""

import math
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.core.averaging.checksums import BLOCK_SIZE, digest
from decentral.engines.cluster.evaluation_suspects import TEST, Position, position_key
from decentral.engines.cluster.model_pieces import Checksums, model_pieces
from decentral.engines.cluster.pieces import Piece
from decentral.engines.evaluation.averaged_model import averaged_buffers, scorings_of
from decentral.engines.evaluation.batch_size import try_batch
from decentral.engines.evaluation.own_models import own_metrics
from decentral.engines.evaluation.scoring import Scores, Scoring
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationInterrupted
from decentral.inspection.snapshot import Snapshot
from decentral.network.rendezvous.rendezvous import RendezvousClient
from decentral.tasks.data import Data, samples_at, tensors_of
from decentral.training.model.flat_model import FlatModel, local, queues_of
from decentral.training.model.teachers import holding_teacher
from decentral.utils.activity import note_activity

CLAIMS_PER_WORKER = 8  # of each set. More balance the load better, but each costs a round trip.


class Request(NamedTuple):
    """What the driver asks the workers to evaluate.

    Attributes:
        number: Identifies the request, and the counter from which workers claim batches.
        own_models: The workers that evaluate their local models.
        evaluators: The workers that share the batches of the averaged model.
        processes: The number of processes of each that claim batches independently.
        skipped: The sets on which the averaged model is not evaluated.
        suspects: The samples that may have killed a worker, by set.
        grace_s: The time after which a request to stop the run interrupts the evaluation.
        members: The present workers. Defaults to all.
    """

    number: int
    own_models: Sequence[int]
    evaluators: Sequence[int]
    processes: int
    skipped: Collection[str]
    suspects: Mapping[str, set[int]]
    grace_s: float
    members: Sequence[int] | None = None


class Share(NamedTuple):
    """What a worker has evaluated.

    Attributes:
        scores: The averaged model's results, by the index of the claim, with the set's name.
        own: The metrics of the worker's local model.
    """

    scores: dict[int, tuple[str, Scores]]
    own: dict[str, list[float]]


class Mean(NamedTuple):
    """A process's part of the averaged model. `teacher` is the result of `mean_teacher`."""

    x: Tensor
    buffers: Tensor
    teacher: dict[str, Tensor]


class WorkerEvaluation:
    """Holds the averaged model while training pauses, and evaluates it.

    `number` is the worker's number, and `process` the index of this process within the worker.
    `initial` is the state of the model and the loss before training.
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
        self._teacher: dict[str, Tensor] = {}
        self._is_recalibrated = False
        self._pieces: Iterator[Piece] = iter(())  # of the mean, which the driver has yet to fetch
        self._changed_by_trial: dict[str, Any] = {}

    def try_batch(self) -> None:
        """Evaluate one batch on this worker's device. The caller undoes its side effects."""
        try_batch(self._experiment, self._experiment.evaluation, self._model)
        self._changed_by_trial = self._changed_attributes()

    def hold(self, mean: Mean | None) -> None:
        """Keep `mean`, the workers' mean parameters and buffers, or release them."""
        self._mean = mean and (self._model.gather(mean.x), mean.buffers)
        self._teacher = mean.teacher if mean else {}
        self._is_recalibrated = False
        self._pieces = iter(())

    def holding_teacher(self) -> AbstractContextManager[None]:
        """Give the module the frozen parameters of the averaged model within the context."""
        return holding_teacher(self._model.module, self._teacher)

    def averaged(self) -> tuple[Tensor, Tensor]:
        """Return the parameters and buffers of the averaged model."""
        assert self._mean is not None, "`hold` comes first"
        if not self._is_recalibrated:
            with self.holding_teacher():
                buffers = averaged_buffers(self._model, self._experiment, *self._mean)
            self._mean = self._mean[0], buffers
            self._is_recalibrated = True
        return self._mean

    def state_dict(self, counters: dict[str, Tensor]) -> dict[str, Any]:
        """Return the averaged model's state_dict, with the integer buffers `counters`."""
        return self._model.state_dict(*self.averaged(), counters | self._teacher)

    def next_piece(self, known: Checksums | None, counters: dict[str, Tensor]) -> Piece | None:
        """Return the next piece of the averaged model's state_dict, or None if none is left.

        Args:
            known: The driver's checksums, which begin a transfer, or None to continue it.
            counters: The integer buffers of the model.
        """
        if known is not None:
            entries = self._model.state_entries(*self.averaged(), counters | self._teacher)
            self._pieces = model_pieces(entries, known)
        piece = next(self._pieces, None)
        if piece is not None and piece.is_last:
            self._pieces = iter(())  # frees the blocks
        return piece

    def private_state(self) -> dict[str, Any]:
        """Summarize what affects an evaluation but is not averaged, by name, for comparison."""
        parameters = self._model.module.named_parameters()
        frozen = [self._teacher.get(n, local(p)) for n, p in parameters if not p.requires_grad]
        samples = tuple(digest(p, every=1 + p.numel() // BLOCK_SIZE) for p in frozen)
        state: dict[str, Any] = {"the frozen parameters": hash(samples)}
        own = self._model.counters() | queues_of(self._model.module)
        state |= {name: digest(buffer) for name, buffer in own.items()}
        if not self._experiment.has_common_data:
            state["the data"] = self._number
        return state | self._changed_by_trial | self._changed_attributes()

    def _changed_attributes(self) -> dict[str, Any]:
        """Return the Python attributes that passes have changed. Only scalars can compare equal."""
        scalars = self._initial.changed_scalars()
        # FSDP registers these hooks in its first pass. They cannot affect an evaluation.
        names = [name for name in self._initial.changes() if "state_dict_pre_hooks." not in name]
        averaged = {f"model.{name}" for name in self._teacher}
        own = [self._number, self._process]
        return {name: scalars.get(name, own) for name in names if name not in averaged}

    def evaluate(
        self, request: Request, model: tuple[Tensor, Tensor] | None, driver: RendezvousClient
    ) -> Share:
        """Evaluate the local model, and then the averaged model on as many batches as are left.

        `model` holds the local parameters, [D], and buffers, [B], if this process evaluates them.

        Raises:
            EvaluationInterrupted: If the run stops.
        """
        uses_fsdp = self._experiment.config.ray.uses_fsdp
        is_claiming = self._process < request.processes
        reporter = _PositionReporter(request, driver, position_key(self._number, self._process))
        deadline = time.monotonic() + request.grace_s
        own_processes = dist.group.WORLD  # `Scoring` replaces the default group while it runs

        def sum_if_sharded(value: int) -> int:
            if not uses_fsdp:
                return value
            total = torch.tensor(int(value))  # under FSDP, all processes must run the same batches
            dist.all_reduce(total, group=own_processes)
            return int(total)

        def before_batch(data: Data, indices: Tensor) -> None:
            if sum_if_sharded(driver.is_stopping and time.monotonic() >= deadline):
                raise EvaluationInterrupted
            reporter.begin_batch(data, indices)

        def claim() -> int:
            index = driver.count(f"evaluation/{request.number}") if is_claiming else 0
            return sum_if_sharded(index)

        own = {}
        if model is not None:
            x, buffers = (tensor.unsqueeze(0) for tensor in model)
            with reporter.reading(TEST):
                own = own_metrics(
                    self._model,
                    self._experiment,
                    x,
                    buffers,
                    [self._number],
                    before_batch,
                    request.members,
                )
        scores = {}
        if self._number in request.evaluators and (is_claiming or uses_fsdp):
            averaged = self.averaged()
            claims = _claims(request, scorings_of(self._experiment, before_batch))
            with self.holding_teacher():
                while (index := claim()) < len(claims):
                    name, scoring, batches = claims[index]
                    with reporter.reading(name):
                        scores[index] = name, scoring.run(self._model, *averaged, batches)
        return Share(scores, own)


def _claims(request: Request, scorings: Mapping[str, Scoring]) -> list[tuple[str, Scoring, range]]:
    """Divide the batches of each requested set into the portions that workers claim."""
    workers = len(request.evaluators) * request.processes
    claims = []
    for name, scoring in scorings.items():
        if name not in request.skipped:
            batches = scoring.batches
            size = math.ceil(len(batches) / (CLAIMS_PER_WORKER * workers if workers > 1 else 1))
            claims += [(name, scoring, batches[i : i + size]) for i in batches[::size]]
    return claims


class _PositionReporter:
    """Tells the driver which samples this process evaluates. See evaluation_suspects.py."""

    def __init__(self, request: Request, driver: RendezvousClient, key: str):
        self._request = request
        self._driver = driver
        self._key = key
        self._name = ""

    @contextmanager
    def reading(self, name: str) -> Iterator[None]:
        """Attribute the batches within the context to the set `name`."""
        self._name = name
        yield
        self._driver.write_note(self._key, "")

    def begin_batch(self, data: Data, indices: Tensor) -> None:
        """Report the batch. First read its suspects singly, so that a death identifies one."""
        if tensors_of(data) is not None:  # indexing a tensor kills no process
            return
        samples = indices.flatten().tolist()
        suspects = self._request.suspects.get(self._name, set())
        for sample in sorted(suspects.intersection(samples)):
            self._report([sample])
            note_activity()
            samples_at(data, [sample])
        self._report(samples)

    def _report(self, samples: list[int]) -> None:
        position = Position(self._request.number, self._name, samples)
        self._driver.write_note(self._key, position.encode())
