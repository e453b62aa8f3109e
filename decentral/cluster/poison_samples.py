"""Finds training samples that kill every process that reads them, as a broken image file may.

Without this, each worker that takes over the data of a failed one would die too.
"""

from collections.abc import Callable, Sequence

from decentral.errors import WorkerError
from decentral.experiment import Experiment
from decentral.tasks import Stream
from decentral.training.segment import Batches, Segment

LISTED = 20  # samples in a message

Kills = Callable[[int, int, Sequence[int], Batches], bool]


class PoisonSamples:
    """Remembers which samples the failed workers read last.

    kills: whether a step of a worker, while these members train on these batches, kills another
        process that repeats it.
    """

    def __init__(self, experiment: Experiment, kills: Kills):
        self._experiment, self._kills = experiment, kills
        self._read: set[int] = set()

    def check(
        self, worker: int, missed: int | None, plan: Sequence[Segment], members: Sequence[int]
    ) -> None:
        """Raise WorkerError if the worker, which failed in `plan`, died of a sample.

        If a worker that failed before read the same samples in its last steps, another process
        reads them too. If it lives, the samples are harmless.

        missed: the step at which the others have missed the worker, if they have.
        """
        algorithm = self._experiment.algorithm
        last = plan[-1].stop - 1 if missed is None else missed
        segment = next((part for part in plan if last < part.stop), plan[-1])
        batches = segment.batches or Batches(self._experiment.config.gradient.accumulate)
        # Neighbours may have the message of the step in which the worker died, and then miss the
        # next one. Without neighbours its absence is noticed at an average, where segments end.
        first = last - algorithm.gossip_period if algorithm.needs_topology else segment.start
        members = sorted({*members, worker})
        sampler = self._experiment.sampler([worker], members)
        read = {
            step: {int(i) for batch in batches.of(step) for i in sampler.indices(batch)[0]}
            for step in range(max(0, min(first, last)), last + 1)
        }
        again = {step: sorted(samples & self._read) for step, samples in read.items()}
        suspects = [step for step, samples in again.items() if samples]
        for step in suspects:
            if self._kills(worker, step, members, batches):
                samples, train = again[step], self._experiment.task.train
                names = map(train.name if isinstance(train, Stream) else str, samples[:LISTED])
                more = f" and {len(samples) - LISTED} more" if len(samples) > LISTED else ""
                raise WorkerError(
                    f"worker {worker} died at step {step}, and another process that repeated"
                    " this step died too. A worker that failed before read the same training"
                    f" samples: {', '.join(names)}{more}. Correct or remove"
                    " them"
                )
        if suspects:
            self._read.clear()
        self._read.update(*read.values())
