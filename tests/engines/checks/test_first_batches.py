"""Workers that read the same samples are noticed. Others are not."""

import pytest
import torch
from torch import nn

import decentral
from decentral.launcher import equal_batches
from decentral.launcher.equal_batches import EqualBatches, describing

pytestmark = pytest.mark.slow

SIZE, SAMPLES = 16, 128
POSITIONS = torch.arange(SAMPLES)


def seeded(seed):
    return torch.Generator().manual_seed(seed)


def inputs(seed):
    return torch.randn(SAMPLES, 6, generator=seeded(seed))


def classes(seed, count=10):
    return torch.randint(count, (SAMPLES,), generator=seeded(seed))


def frames(worker):  # alternate frames of a video, so the workers' inputs are close
    return inputs(0).cumsum(0) + 0.01 * inputs(worker + 1)


def clusters(worker):  # own samples of well separated classes, shuffled with a common seed
    return 10 * inputs(9)[classes(0)] + inputs(worker), classes(0)


def equal(worker):
    return inputs(0), classes(0)


RIGHT = {
    "different": lambda worker: (inputs(worker), classes(worker)),
    "common shuffle": clusters,
    "constant": lambda worker: (frames(worker), POSITIONS * 0),
}
INTENDED = {
    "full batch": lambda worker: (inputs(0)[:SIZE], classes(0)[:SIZE]),
    "tiny": lambda worker: (inputs(0)[:10], classes(0)[:10]),
    "constant samples": lambda worker: (torch.ones(SAMPLES, 6), POSITIONS * 0),
}


def run(data, size=SIZE, loss=nn.functional.cross_entropy, **arguments):
    stream = decentral.Stream(lambda worker, epoch: zip(*data(worker), strict=True))
    task = decentral.Task(nn.Linear(6, 100), loss, stream, **arguments)
    config = {
        "workers": 3,
        "steps": 1,
        "optimizer": {"name": "sgd", "lr": 0.01},
        "algorithm": {"name": "local_sgd", "period": 1},
    }
    return decentral.run(config, task={"name": task, "batch_size": size})


def test_a_run_refuses_the_same_samples_unless_they_are_confirmed():
    with pytest.raises(decentral.UserError, match="same batches"):
        run(equal)
    run(equal, check_data=False)


def test_a_run_refuses_the_same_samples_in_batches_of_one():
    with pytest.raises(decentral.UserError, match="same batches"):
        run(equal, size=1)
    run(INTENDED["tiny"], size=1)


@pytest.mark.parametrize("name", RIGHT | INTENDED)
def test_a_run_accepts_different_samples_and_tiny_data_sets(name):
    assert "warnings" not in run((RIGHT | INTENDED)[name]).summary


def test_a_run_accepts_a_stream_that_only_counts_steps():
    run(lambda worker: [POSITIONS], loss=lambda model, batch: model.weight.square().sum())


def launch_warns(batches_of, monkeypatch):
    warnings = []
    monkeypatch.setattr(equal_batches, "warn_once", warnings.append)
    driver = EqualBatches(3)
    for worker in range(3):
        batches = batches_of(worker)
        passed = describing(iter(batches), lambda w=worker, **sent: driver.add(w, 0, **sent))
        assert [*map(id, passed)] == [*map(id, batches)]
    return bool(warnings)


@pytest.mark.parametrize("name", ["equal", *RIGHT])
def test_a_launch_warns_only_of_the_same_samples(name, monkeypatch):
    def batches_of(worker):
        x, y = ({"equal": equal} | RIGHT)[name](worker)
        return [*zip(x.split(SIZE), y.split(SIZE), strict=True)]

    assert launch_warns(batches_of, monkeypatch) == (name == "equal")


BATCHES = {
    "one batch": lambda worker, step: inputs(0),
    "indices into own data": lambda worker, step: classes(step),
    "own texts": lambda worker, step: (f"text {worker}", inputs(step)),
    "own objects": lambda worker, step: (object(), inputs(step)),
    "masks and positions": lambda worker, step: {
        "input_ids": classes(10 * step + worker)[None],
        "attention_mask": classes(step, 2)[None],
        "position_ids": POSITIONS[None] + step,
    },
    "same tokens": lambda worker, step: {"input_ids": classes(step)[None]},
}


@pytest.mark.parametrize("name", BATCHES)
def test_without_labels_a_launch_warns_only_of_wholly_equal_batches(name, monkeypatch):
    warns = launch_warns(lambda w: [BATCHES[name](w, step) for step in range(9)], monkeypatch)
    assert warns == (name == "same tokens")
