"""Finds training samples that kill every process that reads them, as a broken image file may.

Without this, each worker that takes over the data of a failed one would die too.
"""

from collections.abc import Callable, Sequence

from decentral.errors import WorkerError
from decentral.experiment import Experiment
from decentral.tasks import Stream
from decentral.training.segment import Batches, Segment

LISTED = 20  # samples in a message
EARLIER = 20  # steps among which a harmless one is looked for

Repeat = Callable[[int, Sequence[int], Sequence[int], Batches], int | None]


class PoisonSamples:
    """Remembers which samples the failed workers read last.

    repeat: lets another process repeat steps of a worker, while these members train on these
        batches. Returns the step that kills it, or None.
    """

    def __init__(self, experiment: Experiment, repeat: Repeat):
        self._experiment, self._repeat = experiment, repeat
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

        def samples_of(step: int) -> set[int]:
            return {int(i) for batch in batches.of(step) for i in sampler.indices(batch)[0]}

        first = max(0, min(first, last))
        read = {step: samples_of(step) for step in range(first, last + 1)}
        again = {step: sorted(samples & self._read) for step, samples in read.items()}
        if suspects := [step for step, samples in again.items() if samples]:
            # A process that dies in a harmless step too has a bad machine, not a bad sample.
            earlier = range(max(0, first - EARLIER), first)
            harmless = [step for step in earlier if not samples_of(step) & self._read][-1:]
            step = self._repeat(worker, [*harmless, *suspects], members, batches)
            if step is not None and step in suspects:
                samples, train = again[step], self._experiment.task.train
                names = map(train.name if isinstance(train, Stream) else str, samples[:LISTED])
                more = f" and {len(samples) - LISTED} more" if len(samples) > LISTED else ""
                raise WorkerError(
                    f"worker {worker} died at step {step}, and another process that repeated"
                    " this step died too. A worker that failed before read the same training"
                    f" samples: {', '.join(names)}{more}. Correct or remove them"
                )
            self._read.clear()
        self._read.update(*read.values())
