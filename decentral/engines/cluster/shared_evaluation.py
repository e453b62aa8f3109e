"""The driver's part of an evaluation on a cluster. worker_evaluation.py is the workers' part.

Workers average once, and hold the mean until training continues. They then claim batches from a
shared counter, so a slow worker gets fewer. The averaged model has the first worker's integer
buffers, attributes and data, so only workers that equal the first one in these take part.

A sample may kill its reader. So workers read the same test samples simultaneously only after these
have been read safely, and a sample that has killed two workers is not evaluated again.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import Any, Protocol

from torch import Tensor, nn

from decentral.engines.cluster.calls import evaluating
from decentral.engines.cluster.evaluation_suspects import TEST, TRAIN, EvaluationSuspects, Position
from decentral.engines.cluster.model_pieces import ReceivedModel
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_evaluation import Request
from decentral.engines.engine import EvaluationResult
from decentral.engines.evaluation.averaged_model import columns_of
from decentral.engines.experiment import Experiment
from decentral.errors import EvaluationError, EvaluationInterrupted, WorkerError
from decentral.records.run_directory import TRAIN_LOSS
from decentral.tasks.data import tensors_of
from decentral.tasks.task import shown_path
from decentral.training.freed_memory import release_freed_memory
from decentral.utils.messages import say_once, warn_once

MAX_ATTEMPTS = 3  # if each attempt kills a worker, the evaluation itself is probably the cause
UNUSED_COUNTER = "num_batches_tracked"  # BatchNorm does not read it in evaluation mode

Answers = dict[int, list[Any]]  # by worker, with one value per process


class Call(Protocol):
    """Calls a function of calls/ on all members, or `only` on one, and returns answers."""

    def __call__[*Ts, T](
        self,
        method: Callable[[ClusterWorker, *Ts], T],
        *arguments: *Ts,
        only: int | None = None,
    ) -> dict[int, list[T]]: ...


class SharedEvaluation:
    """Evaluates and fetches the averaged model.

    Args:
        experiment: The experiment to run.
        call: Calls the workers.
        members: Returns the machine of each current worker, in the order of the workers.
        last_positions: Returns what a failed worker on a given machine was evaluating.
        wants_stop: Returns whether the run is about to stop.

    Attributes:
        suspects: The samples on which workers have died.
    """

    def __init__(
        self,
        experiment: Experiment,
        call: Call,
        members: Callable[[], Mapping[int, str]],
        last_positions: Callable[[int, str], list[Position]],
        wants_stop: Callable[[], bool] = lambda: False,
    ):
        self.suspects = EvaluationSuspects(experiment)
        self._last_positions = last_positions
        self._wants_stop = wants_stop
        self._experiment = experiment
        self._call = call
        self._members = members
        self._states: Answers | None = None  # each worker's private state, while a mean is held
        self._is_ema = False  # whether that mean is the one of the moving averages
        self._counters = count()

    def forget_mean(self) -> None:
        """Note that the workers' models change, so that the next call averages again."""
        self._states = None

    def _choose_mean(self, ema: bool) -> None:
        """Let the next calls use the mean of the moving averages if `ema`, else of the models."""
        if ema != self._is_ema:
            self._is_ema = ema
            self.forget_mean()

    def evaluate(self, grace_s: float = math.inf, ema: bool = False) -> EvaluationResult:
        """Return the averaged model's metrics, and per-worker lists of local model metrics.

        With `ema`, only the moving average is evaluated. If a worker fails, the remaining workers
        evaluate the same averaged model again.

        Raises:
            EvaluationError: If the user's code fails, if a worker fails in each attempt, or if
                a held-out sample kills workers.
            EvaluationInterrupted: If the run stops, after at least `grace_s` seconds.
        """
        self._choose_mean(ema)
        for _ in range(MAX_ATTEMPTS):
            self._refuse_poison()
            evaluators = self._evaluators()
            defers_own_models = self._is_test_set_risky
            own_models = [] if ema or defers_own_models else [*self._members()]
            answers = self._evaluate(own_models, evaluators, grace_s)
            if answers.keys() >= {*evaluators}:
                break
            if self._wants_stop() and math.isfinite(grace_s):
                raise EvaluationInterrupted  # the next worker might be dropped on the same batch
        else:
            raise EvaluationError(
                self._with_suspicion(f"a worker has failed in each of {MAX_ATTEMPTS} attempts")
            )
        of_processes = (share for results in answers.values() for share in reversed(results))
        claims = {index: claim for share in of_processes for index, claim in share.scores.items()}
        scores = defaultdict(list)
        for name, part in (claims[index] for index in range(len(claims))):
            scores[name].append(part)
        for name in scores:
            self.suspects.note_complete(name)
        if defers_own_models and not ema:
            answers = self._evaluate([*self._members()], [], grace_s)
        return columns_of(self._experiment.task, scores), _own_metrics(answers)

    def evaluate_workers(self, grace_s: float) -> dict[str, list[float]]:
        """Return per-worker lists of local model metrics like `evaluate`, without averaging."""
        if not self._is_test_set_risky:
            return _own_metrics(self._evaluate([*self._members()], [], grace_s))
        first, *others = self._members()  # all read the same samples, so one worker goes first
        answers: Answers = {}
        for workers in filter(None, [[first], others]):
            if TEST in self.suspects.samples:
                raise EvaluationError(self.suspects.describe(TEST))
            results = self._evaluate(workers, [], grace_s)
            answers |= {worker: results[worker] for worker in workers if worker in results}
        return _own_metrics(dict(sorted(answers.items())))

    @property
    def _is_test_set_risky(self) -> bool:
        """Whether the test set may have a sample that would kill all workers at once."""
        test = self._experiment.task.test
        if test is None or tensors_of(test) is not None:
            return False
        return TEST not in self.suspects.completed or TEST in self.suspects.samples

    def _refuse_poison(self) -> None:
        """Raise EvaluationError if a test or validation sample has killed two workers."""
        for name in sorted(self.suspects.confirmed - {TRAIN}):
            raise EvaluationError(self.suspects.describe(name))

    @property
    def _skips_training_loss(self) -> bool:
        """Whether a training sample kills workers, or checking a suspect could end the run."""
        suspects = self.suspects
        if TRAIN in suspects.confirmed:
            return True
        has_spare_worker = len(self._members()) > (self._experiment.config.min_workers or 1)
        return TRAIN in suspects.samples and not has_spare_worker

    def _evaluate(
        self, own_models: Sequence[int], evaluators: Sequence[int], grace_s: float
    ) -> Answers:
        """Send a `Request` to the workers. Raise EvaluationError if the user's code fails."""
        skipped = []
        if evaluators and self._skips_training_loss:
            warn_once(f"evaluations omit {TRAIN_LOSS}, because {self.suspects.describe(TRAIN)}")
            skipped.append(TRAIN)
        request = Request(
            number=next(self._counters),
            own_models=own_models,
            evaluators=evaluators,
            processes=self._processes() if evaluators else 1,
            skipped=skipped,
            suspects=self.suspects.samples,
            grace_s=grace_s,
            members=[*self._members()],
        )
        machines = self._members()
        try:
            answers = self._call(evaluating.evaluate, request)
        except WorkerError as error:
            self._note_deaths(request, machines)
            if self.suspects.suspicion is None:
                raise
            raise WorkerError(self._with_suspicion(str(error))) from None
        self._note_deaths(request, machines)
        for worker, results in answers.items():
            for result in results:
                if isinstance(result, EvaluationError):
                    raise EvaluationError(f"worker {worker}: {result}")
                if isinstance(result, EvaluationInterrupted):
                    raise result
        return answers

    def _note_deaths(self, request: Request, machines: Mapping[int, str]) -> None:
        """Suspect the last samples of the workers on `machines` that have failed in `request`."""
        positions = []
        for worker in machines.keys() - self._members().keys():
            positions += self._last_positions(worker, machines[worker])
        self.suspects.note_deaths(each for each in positions if each.request == request.number)

    def _with_suspicion(self, message: str) -> str:
        return "; ".join(filter(None, [message, self.suspects.suspicion]))

    def measure[*Ts](
        self, method: Callable[[ClusterWorker, *Ts], Any], *arguments: *Ts, ema: bool = False
    ) -> dict[str, float]:
        """Return what one worker's `method` measures on the averaged model, or on its `ema`."""
        self._choose_mean(ema)
        for _ in range(MAX_ATTEMPTS):
            worker = self._first_or_equal(())
            if results := self._call(method, *arguments, only=worker).get(worker):
                if isinstance(results[0], EvaluationError):
                    raise results[0]
                return results[0] or {}
        raise EvaluationError(f"a worker has failed in each of {MAX_ATTEMPTS} attempts")

    def average_model(
        self, into: nn.Module | None = None, nearby: Sequence[int] = (), ema: bool = False
    ) -> dict[str, Tensor]:
        """Return the averaged model's state_dict, from one of the `nearby` workers if possible.

        The result reuses the parameters and buffers of `into`, and overwrites them. With `ema`, it
        is that of the moving average.
        """
        self._choose_mean(ema)
        while True:
            if (state := self._fetch_model(self._first_or_equal(nearby), into)) is not None:
                return state

    def _fetch_model(self, worker: int, into: nn.Module | None) -> dict[str, Tensor] | None:
        """Fetch all pieces of the averaged model from `worker`. Return None if any worker fails.

        Another worker's pieces may differ. The rendezvous after a failure may also change the
        parameters of `worker`, which are the mean itself if all workers have equal ones.
        """
        members = [*self._members()]
        received = ReceivedModel(into)
        known = received.checksums
        while [*self._members()] == members:
            # If no other worker is waiting, the transfer gets a longer timeout.
            results = self._call(evaluating.model_for_driver, known, only=worker).get(worker)
            if not results:
                break
            piece = results[0]
            assert piece is not None, "a worker holds the mean until training continues"
            received.add(piece)
            if piece.is_last:
                return received.state
            known = None
            release_freed_memory()  # the pieces would fragment the heap
        return None

    def _first_or_equal(self, preferred: Sequence[int]) -> int:
        """Return a `preferred` worker that equals the first worker, or else the first worker."""
        equal = [worker for worker, names in self._differences().items() if not names]
        return next((worker for worker in equal if worker in preferred), equal[0])

    def _differences(self) -> dict[int, list[str]]:
        """Average if needed, and return in what each worker differs from the first worker."""
        while self._states is None or any(None in each for each in self._states.values()):
            self._states = self._call(evaluating.average, self._is_ema)
        states = {worker: self._states[worker] for worker in self._members()}
        first = states[min(states)]
        return {worker: _differing(first, state) for worker, state in states.items()}

    def _processes(self) -> int:
        """Return how many processes of each worker can evaluate batches independently."""
        assert self._states is not None, "`_evaluators` comes first"
        first, *others = self._states[min(self._members())]
        names = [name for other in others for name in _differing([first], [other])]
        plan = self._experiment.evaluation
        needs_one = self._experiment.config.ray.fsdp or plan.unmergeable or plan.changes_state
        return 1 if names or needs_one else 1 + len(others)

    def _evaluators(self) -> list[int]:
        """Return the workers that evaluate the averaged model. Say once why others do not."""
        config, differences = self._experiment.config, self._differences()
        first, *others = differences
        reasons = {}
        for worker in others:
            if names := [name for name in differences[worker] if not name.endswith(UNUSED_COUNTER)]:
                reasons[worker] = f"workers may differ in {shown_path(names[0])}"
            elif names := self._experiment.evaluation.unmergeable:
                reasons[worker] = f"the states of the metric {names[0]} cannot be merged"
            elif self._experiment.evaluation.changes_state:
                reasons[worker] = "the model carries its state from batch to batch"
        evaluators = [first, *(worker for worker in others if worker not in reasons)]
        if reasons:
            say_once(
                f"evaluations use only {len(evaluators)} of {len(differences)} workers, because"
                f" {reasons[min(reasons)]}"
            )
        # A CPU may take longer for its one claim than the GPUs take for all others.
        return [w for w in evaluators if w < config.workers - config.ray.cpu_workers] or evaluators


def _own_metrics(answers: Answers) -> dict[str, list[float]]:
    own = [results[0].own for results in answers.values()]
    return {name: [metrics[name][0] for metrics in own] for name in next(iter(own), ())}


def _differing(first: Sequence[Mapping[str, Any]], other: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names whose values differ between two workers, in any of their processes."""
    pairs = zip(first, other, strict=True)
    return [name for a, b in pairs for name in {**a, **b} if a.get(name, ...) != b.get(name, ...)]
