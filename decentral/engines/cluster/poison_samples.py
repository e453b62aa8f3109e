"""Finds training samples that kill every process that reads them, such as a corrupt image file.

Such a sample kills one worker in each epoch. Workers that die for other reasons may have read the
same samples too, so a sample is blamed only if chance cannot explain the repeated deaths.
"""

from collections.abc import Mapping, Sequence
from itertools import pairwise

import torch
from torch import Tensor

from decentral.core.data_order import DataOrder
from decentral.core.segment import Segment
from decentral.engines.experiment import Experiment
from decentral.tasks import Stream
from decentral.utils.messages import warn
from decentral.utils.units import first_few

MAX_LISTED = 20  # samples that a message names
# Limits on the probability that deaths from other causes share a sample as often.
MAX_CHANCE_TO_WARN, MAX_CHANCE_TO_STOP = 0.05, 1e-4


class PoisonSamples:
    """Counts how many dead workers have read each sample in their last steps.

    Attributes:
        suspicion: Names the samples that the last dead worker shares with the most earlier ones.
            None if it shares no sample.
        is_certain: Whether chance cannot explain `suspicion`.
    """

    def __init__(self, experiment: Experiment):
        self._experiment = experiment
        self._read: list[Tensor] = []  # by each dead worker
        # Entry k bounds the probability that a given sound sample is in k of these sets.
        self._chance = [1.0]
        self.suspicion: str | None = None
        self.is_certain = False

    def note_death(
        self,
        worker: int,
        missed: int | None,
        segments: Sequence[Segment],
        orders: Mapping[int, DataOrder],
    ) -> None:
        """Compare the last samples of a dead worker with those of earlier ones.

        Args:
            worker: The worker that died.
            missed: The step at which its peers noticed the failure, or None if they did not.
            segments: The step ranges that were running when the worker died.
            orders: The data order of these steps, by the first step to which it applies.
        """
        experiment = self._experiment
        is_full = experiment.config.task.sampling == "full"
        if self.is_certain or is_full or isinstance(experiment.task.train, Stream):
            return  # full batches repeat all samples, and a stream repeats no index
        steps = self._last_steps(missed, segments)
        batches, members = [], None
        boundaries = [*orders, steps.stop]
        for start, stop in pairwise(boundaries):
            order = orders[start]
            own = range(max(start, steps.start), min(stop, steps.stop))
            if own and worker in order.members:
                members = order.members
                sampler = experiment.data.sampler([worker], members, order=order)
                accumulate = experiment.config.gradient.accumulate
                numbers = (i for step in own for i in segments[0].batches_of(step, accumulate))
                batches += [sampler.indices(number)[0] for number in numbers]
        if members is not None:
            total = experiment.split.samples
            pool = (
                total
                if experiment.data.shares_samples
                else len(experiment.data.shards_of(members)[worker])
            )
            self._compare(torch.cat(batches).unique(), pool, total)

    def _last_steps(self, missed: int | None, segments: Sequence[Segment]) -> range:
        """Return the steps in which a worker may have died, if its peers `missed` it then."""
        algorithm = self._experiment.algorithm
        start = segments[0].start
        stop = segments[-1].stop
        if missed is None:
            return range(start, stop)
        last, delay = min(missed, stop - 1), bool(algorithm.overlap)
        is_warmup = last < algorithm.warmup_steps(self._experiment.config.steps)
        if algorithm.needs_topology or algorithm.rule.averages_gradients or is_warmup:
            # Peers may have received the message of the step in which the worker died, and miss
            # only the next one.
            return range(last - algorithm.gossip_period - delay, last + 1)
        # Otherwise the failure shows at the next global average.
        averages = [each.stop for each in segments if each.global_average]
        return range(max([start, *(step for step in averages if step + delay <= last)]), last + 1)

    def _compare(self, samples: Tensor, pool: int, total: int) -> None:
        """Add the `samples` of a worker that reads from a `pool` of the `total` samples."""
        self._read.append(samples)
        share, chance = len(samples) / pool, self._chance
        self._chance = [a + share * b for a, b in zip([*chance, 0], [0, *chance], strict=True)]
        counts = torch.stack([torch.isin(samples, read) for read in self._read]).sum(0)
        if (deaths := int(counts.max())) == 1:
            self.suspicion = None
            return
        names = list_samples(samples[counts == deaths].tolist())
        self.suspicion = f"{deaths} workers died in steps with the same training samples: {names}"
        self.is_certain = total * self._chance[deaths] < MAX_CHANCE_TO_STOP
        if self.is_certain:
            self.suspicion += ". Correct or remove them"
            return
        self.suspicion += ". This may be a coincidence; check whether reading them kills a process"
        if total * self._chance[deaths] < MAX_CHANCE_TO_WARN:
            warn(self.suspicion)


def list_samples(samples: Sequence[int]) -> str:
    """Format the sorted indices `samples` for a message."""
    names = first_few(samples, MAX_LISTED)
    return f"{names}, up to {samples[-1]}" if len(samples) > MAX_LISTED else names
