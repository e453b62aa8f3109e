"""When two failed workers have read the same samples, one other process finds out why."""

from types import SimpleNamespace

import pytest

from decentral.cluster.poison_samples import PoisonSamples
from decentral.config.reading import load
from decentral.errors import WorkerError
from decentral.experiment import build

PLAN = [SimpleNamespace(start=40, stop=44, batches=None)]


def fail_twice(small, dies_at):
    """A worker fails twice in the same steps. Returns the steps that each process has repeated."""
    asked = []

    def repeat(worker, steps, members, batches):
        asked.append(steps)
        return dies_at(steps)

    own = {"algorithm": {"name": "local_sgd", "period": 4}, "topology": None}
    config = small | own | {"task": {"name": "digits", "batch_size": 2}}
    samples = PoisonSamples(build(load(config)), repeat)
    for _ in range(2):
        samples.check(1, 43, PLAN, [0, 1, 2])
    return asked


def test_one_process_repeats_all_suspect_steps_after_a_harmless_one(small):
    assert fail_twice(small, lambda steps: None) == [[39, 40, 41, 42, 43]]


def test_the_step_that_kills_it_is_named(small):
    with pytest.raises(WorkerError, match="worker 1 died at step 42"):
        fail_twice(small, lambda steps: 42)


def test_a_process_that_dies_in_any_step_proves_nothing(small):
    assert len(fail_twice(small, lambda steps: steps[0])) == 1
