"""A sample is blamed if workers die on it more often than chance explains."""

import random

import pytest

from decentral.config.reading import load
from decentral.core.data_order import DataOrder
from decentral.core.segment import Averaging, Segment
from decentral.engines.cluster.poison_samples import PoisonSamples
from decentral.engines.experiment import build
from decentral.utils.messages import muted

pytestmark = pytest.mark.slow

ORDER = DataOrder((0, 1, 2, 3), 4).changed(0, [0, 1, 2])
POISON = 77
METHODS = [{"name": "parallel_sgd"}, {"name": "gossip_sgd"}, {"name": "local_sgd", "period": 4}]


def experiment_of(small, method, batch_size):
    own = {"algorithm": method, "task": {"name": "digits", "batch_size": batch_size}}
    return build(load(small | own | ({} if "gossip" in method["name"] else {"topology": None})))


def die(samples, experiment, worker, step):
    """Peers notice it in the next step, or with a period, at the average of every fourth step."""
    start = step - step % 4
    segments = [Segment(i, i + 4, Averaging.NOBODY, True, False) for i in (start, start + 4)]
    missed = start + 3 if experiment.algorithm.schedule.period else step + 1
    samples.note_death(worker, missed, segments, {start: ORDER})


@pytest.mark.parametrize("method", METHODS, ids=lambda method: method["name"])
def test_a_sample_that_kills_each_of_its_readers_is_named(small, method):
    experiment = experiment_of(small, method, batch_size=2)
    samples, certain = PoisonSamples(experiment), []
    sampler = experiment.data.sampler([0, 1, 2], ORDER.members, order=ORDER)
    with muted() as receiver:
        for step in range(4 * 240):  # four epochs
            for worker, _ in (sampler.indices(step) == POISON).nonzero().tolist():
                die(samples, experiment, worker, step)
                certain.append(samples.is_certain)
    assert certain[:2] == [False, False]
    assert certain[-1]
    assert f"training samples: {POISON}. This may be" in receiver.warnings[-1]
    assert str(samples.suspicion).endswith(f"training samples: {POISON}. Correct or remove them")


@pytest.mark.parametrize("batch_size", [2, 32, 256])
def test_deaths_at_random_steps_blame_no_sample(small, batch_size):
    experiment, rng = experiment_of(small, METHODS[0], batch_size), random.Random(0)
    samples, shared = PoisonSamples(experiment), 0
    with muted() as receiver:
        for step in sorted(rng.sample(range(5000), 40)):
            die(samples, experiment, rng.randrange(3), step)
            shared += samples.suspicion is not None
    assert shared
    assert (samples.is_certain, receiver.warnings) == (False, [])
