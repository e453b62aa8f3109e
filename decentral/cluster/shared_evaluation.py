"""The driver's part of an evaluation on a cluster. worker_evaluation.py is the workers' part.

Workers average once, and hold the mean until training continues. They then claim batches from a
shared counter, so a slow worker gets fewer. The averaged model has the first worker's integer
buffers, attributes and data, so only workers that equal the first one in these take part.
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from itertools import count
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from torch import Tensor

from decentral.cluster.worker import ClusterWorker
from decentral.errors import EvaluationError
from decentral.evaluation.averaged_model import columns_of
from decentral.experiment import Experiment
from decentral.messages import say_once

if TYPE_CHECKING:
    from typing_extensions import TypeVarTuple, Unpack

    Ts = TypeVarTuple("Ts")
T = TypeVar("T")

MAX_ATTEMPTS = 3  # if each attempt kills a worker, the evaluation itself is probably the cause
UNUSED_COUNTER = "num_batches_tracked"  # BatchNorm does not read it in evaluation mode

Answers = dict[int, list[Any]]  # by worker, with one value per process


class Call(Protocol):
    """Calls a method of `ClusterWorker` on all members, and returns the survivors' answers."""

    def __call__(
        self, method: "Callable[[ClusterWorker, Unpack[Ts]], T]", *arguments: "Unpack[Ts]"
    ) -> dict[int, list[T]]: ...


class SharedEvaluation:
    """Evaluates and fetches the averaged model.

    Args:
        experiment: The experiment to run.
        call: Calls the workers.
        members: Returns the sorted numbers of the current workers.
    """

    def __init__(self, experiment: Experiment, call: Call, members: Callable[[], Sequence[int]]):
        self._experiment = experiment
        self._call = call
        self._members = members
        self._states: Answers | None = None  # each worker's private state, while a mean is held
        self._counters = count()

    def forget_mean(self) -> None:
        """Note that the workers' models change, so that the next call averages again."""
        self._states = None

    def evaluate(self) -> tuple[dict[str, float], dict[str, list[float]]]:
        """Return the averaged model's metrics, and per-worker lists of local model metrics.

        If a worker fails, the remaining workers evaluate the same averaged model again.

        Raises:
            EvaluationError: If the user's code fails, or if a worker fails in each attempt.
        """
        for _ in range(MAX_ATTEMPTS):
            evaluators = self._evaluators()
            answers = self._evaluate(evaluators, self._processes())
            if answers.keys() >= {*evaluators}:
                break
        else:
            raise EvaluationError(f"a worker has failed in each of {MAX_ATTEMPTS} attempts")
        of_processes = (share for results in answers.values() for share in reversed(results))
        claims = {index: claim for share in of_processes for index, claim in share.scores.items()}
        scores = defaultdict(list)
        for name, part in (claims[index] for index in range(len(claims))):
            scores[name].append(part)
        return columns_of(self._experiment.task, scores), _own_metrics(answers)

    def evaluate_workers(self) -> dict[str, list[float]]:
        """Return per-worker lists of local model metrics, without averaging the models."""
        return _own_metrics(self._evaluate([], 1))

    def _evaluate(self, evaluators: Sequence[int], processes: int) -> Answers:
        """Call `ClusterWorker.evaluate`. Raise EvaluationError if the user's code fails."""
        answers = self._call(ClusterWorker.evaluate, evaluators, processes, next(self._counters))
        for worker, results in answers.items():
            for error in (each for each in results if isinstance(each, EvaluationError)):
                raise EvaluationError(f"worker {worker}: {error}")
        return answers

    def diagnose(self, step: int) -> dict[str, float]:
        """Return the configured diagnostics of the averaged model after `step` steps."""
        return self._from_one(ClusterWorker.diagnose, (), step)

    def average_model(self, nearby: Sequence[int] = ()) -> dict[str, Tensor]:
        """Return the averaged model's state_dict, from one of the `nearby` workers if possible."""
        return self._from_one(ClusterWorker.model_for_driver, nearby)

    def _from_one(
        self,
        method: "Callable[[ClusterWorker, int, Unpack[Ts]], Any]",
        preferred: Sequence[int],
        *arguments: "Unpack[Ts]",
    ) -> Any:
        """Return the result of `method` on the first worker, or on an equal `preferred` one."""
        while True:
            equal = [worker for worker, names in self._differences().items() if not names]
            chosen = next((worker for worker in equal if worker in preferred), equal[0])
            if results := self._call(method, chosen, *arguments).get(chosen):
                return results[0]

    def _differences(self) -> dict[int, list[str]]:
        """Average if needed, and return in what each worker differs from the first worker."""
        while self._states is None or any(None in each for each in self._states.values()):
            self._states = self._call(ClusterWorker.average)
        states = {worker: self._states[worker] for worker in self._members()}
        first = states[min(states)]
        return {worker: _differing(first, state) for worker, state in states.items()}

    def _processes(self) -> int:
        """Return how many processes of each worker can evaluate batches independently."""
        assert self._states is not None, "`_evaluators` comes first"
        first, *others = self._states[min(self._members())]
        names = [name for other in others for name in _differing([first], [other])]
        needs_one = self._experiment.config.ray.fsdp or self._experiment.evaluation.unmergeable
        return 1 if names or needs_one else 1 + len(others)

    def _evaluators(self) -> list[int]:
        """Return the workers that evaluate the averaged model. Say once why others do not."""
        config, differences = self._experiment.config, self._differences()
        first, *others = differences
        reasons = {}
        for worker in others:
            if names := [name for name in differences[worker] if not name.endswith(UNUSED_COUNTER)]:
                reasons[worker] = f"workers may differ in {names[0]}"
            elif names := self._experiment.evaluation.unmergeable:
                reasons[worker] = f"the states of the metric {names[0]} cannot be merged"
        evaluators = [first, *(worker for worker in others if worker not in reasons)]
        if reasons:
            say_once(
                f"evaluations use only {len(evaluators)} of {len(differences)} workers, because"
                f" {reasons[min(reasons)]}"
            )
        # A CPU may take longer for its one claim than the GPUs take for all others.
        return [w for w in evaluators if w < config.workers - config.ray.cpu_workers] or evaluators


def _own_metrics(answers: Answers) -> dict[str, list[float]]:
    """Join the metrics of the workers' local models to one list per metric."""
    own = [results[0].own for results in answers.values()]
    return {name: [metrics[name][0] for metrics in own] for name in next(iter(own), ())}


def _differing(first: Sequence[Mapping[str, Any]], other: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return the names whose values differ between two workers, in any of their processes."""
    pairs = zip(first, other, strict=True)
    return [name for a, b in pairs for name in {**a, **b} if a.get(name, ...) != b.get(name, ...)]
