"""Finds training samples that kill every process that reads them, such as a corrupt image file.

Without this check, each worker that takes over the data of a failed worker would die too.
"""

from collections.abc import Callable, Sequence

from decentral.errors import WorkerError
from decentral.experiment import Experiment
from decentral.tasks import Stream
from decentral.training.segment import Batches, Segment

MAX_LISTED = 20  # samples that the error message names
LOOKBACK_STEPS = 20  # earlier steps that are searched for a harmless step

Repeat = Callable[[int, Sequence[int], Sequence[int], Batches], int | None]


class PoisonSamples:
    """Tracks the samples that failed workers read last, to detect samples that cause the failures.

    Args:
        experiment: The running experiment.
        repeat: `repeat(worker, steps, members, batches)` replays a worker's steps in another
            process, and returns the step that kills the process, or None.
    """

    def __init__(self, experiment: Experiment, repeat: Repeat):
        self._experiment = experiment
        self._repeat = repeat
        self._read: set[int] = set()

    def check(
        self, worker: int, missed: int | None, segments: Sequence[Segment], members: Sequence[int]
    ) -> None:
        """Raise WorkerError if a training sample killed `worker`.

        A sample is suspect if both this worker and an earlier failed worker read it shortly before
        they died. A spare process replays the suspect steps, and the error is raised if it dies
        too.

        Args:
            worker: The worker that died.
            missed: The step at which its peers noticed the failure, or None if they did not.
            segments: The step ranges that were running when the worker died.
            members: The workers that were training.
        """
        algorithm = self._experiment.algorithm
        last = segments[-1].stop - 1 if missed is None else missed
        segment = next((part for part in segments if last < part.stop), segments[-1])
        batches = segment.batches or Batches(self._experiment.config.gradient.accumulate)
        # Neighbours may have received the message of the step in which the worker died, and miss
        # only the next one. Without neighbours, the failure shows at the average that ends a
        # segment.
        first = last - algorithm.gossip_period if algorithm.needs_topology else segment.start
        members = sorted({*members, worker})
        sampler = self._experiment.sampler([worker], members)

        def samples_of(step: int) -> set[int]:
            return {int(i) for batch in batches.of(step) for i in sampler.indices(batch)[0]}

        first = max(0, min(first, last))
        read = {step: samples_of(step) for step in range(first, last + 1)}
        overlap = {step: sorted(samples & self._read) for step, samples in read.items()}
        if suspects := [step for step, samples in overlap.items() if samples]:
            # If the process also dies in a harmless step, the machine is at fault, not a sample.
            earlier = range(max(0, first - LOOKBACK_STEPS), first)
            harmless = [step for step in earlier if not samples_of(step) & self._read][-1:]
            step = self._repeat(worker, [*harmless, *suspects], members, batches)
            if step is not None and step in suspects:
                samples = overlap[step]
                train = self._experiment.task.train
                names = map(train.name if isinstance(train, Stream) else str, samples[:MAX_LISTED])
                more = f" and {len(samples) - MAX_LISTED} more" if len(samples) > MAX_LISTED else ""
                raise WorkerError(
                    f"worker {worker} died at step {step}, and another process that repeated"
                    " this step died too. A worker that failed before read the same training"
                    f" samples: {', '.join(names)}{more}. Correct or remove them"
                )
            self._read.clear()
        self._read.update(*read.values())
