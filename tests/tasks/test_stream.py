"""Streams: training samples that workers read in order."""

import itertools
import random

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral import Stream
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.tasks import Reader, StreamSampler, fetch
from decentral.tasks.stream import MAX_SAMPLES

SOURCE = '''
import random

import numpy as np
import torch
from torch import nn

import decentral


def read(worker, epoch):
    """Seven samples in an epoch, in random order and with noise."""
    for number in random.sample(range(7), 7):
        noise = torch.rand(3) + np.random.rand()
        yield noise + number + 10 * worker, torch.tensor([float(number)])


def task(workers, seed):
    model = nn.Linear(3, 1)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return decentral.Task(model, nn.functional.mse_loss, train=decentral.Stream(read))
'''
CONFIG = {
    "workers": 3,
    "steps": 10,
    "dtype": "float64",
    "task": {"name": "streamed:task", "batch_size": 4},
    "gradient": {"accumulate": 2},
    "optimizer": {"name": "sgd", "lr": 1e-4},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": {"name": "ring"},
    "network": {"compute_ms": 1},
    "record": {"every": 1},
}


@pytest.fixture
def streamed(tmp_path, monkeypatch):
    (tmp_path / "streamed.py").write_text(SOURCE)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))


def counted(worker, epoch):
    """Five samples: the worker, the epoch and the number."""
    for number in range(5):
        yield torch.tensor([worker, epoch, number]), 0


def drawn(worker, epoch):
    for _ in range(5):
        yield random.random(), np.random.rand(), torch.rand(())


def test_a_worker_reads_its_samples_in_order_epoch_after_epoch():
    stream, sampler = Stream(counted), StreamSampler(3, 0, [2, 0])
    seen = [fetch(stream, sampler.indices(step))[0] for step in range(4)]
    expected = [[epoch, number] for epoch in range(3) for number in range(5)][:12]
    for row, worker in enumerate([2, 0]):
        samples = torch.cat([x[row] for x in seen])
        assert samples[:, 0].unique().tolist() == [worker]
        assert samples[:, 1:].tolist() == expected


def test_random_numbers_depend_on_seed_worker_and_place_only():
    """Whatever was read before, and whoever else draws."""
    in_order, jumping = Stream(drawn), Stream(drawn)
    for stream in (in_order, jumping):
        stream.begin(5)
    batches = {}
    for place in range(0, 12, 2):
        for worker in (0, 1):
            first = worker * MAX_SAMPLES + place
            batches[first] = in_order.samples([first, first + 1])
            for elsewhere in (random.random, np.random.rand, lambda: torch.rand(3)):
                elsewhere()
    for first in (MAX_SAMPLES + 6, 2, 10, 4, MAX_SAMPLES):
        assert jumping.samples([first, first + 1]) == batches[first]
    assert len({float(part) for batch in batches.values() for s in batch for part in s}) == 72
    jumping.begin(6)
    assert jumping.samples([0, 1]) != batches[0]


def test_reading_does_not_change_the_random_numbers_of_others():
    draw = (random.random, np.random.rand, lambda: torch.rand(()).item())
    states = random.getstate(), np.random.get_state(), torch.get_rng_state()
    expected = [each() for each in draw]
    random.setstate(states[0])
    np.random.set_state(states[1])
    torch.set_rng_state(states[2])
    Stream(drawn).samples([0, 1])
    assert [each() for each in draw] == expected


@pytest.mark.slow
def test_engines_agree_on_a_stream(streamed, cluster):
    sim, ray = (decentral.run(CONFIG | {"engine": engine}).metrics for engine in ("sim", "ray"))
    assert len(sim) == 10
    assert sim.loss.nunique() == 10
    np.testing.assert_allclose(sim.loss, ray.loss, rtol=1e-9)


@pytest.mark.slow
def test_a_resumed_run_goes_on_where_the_stream_was(streamed, tmp_path):
    whole = decentral.run(CONFIG).metrics
    first = {"steps": 6, "checkpoint": {"every": 3}}
    decentral.run(CONFIG | first, out=tmp_path / "run")
    resumed = decentral.resume(tmp_path / "run", steps=10).metrics
    np.testing.assert_allclose(resumed.loss, whole.loss, rtol=1e-12)


@pytest.mark.slow
def test_another_process_may_read_ahead(streamed):
    train = build(load(CONFIG)).task.train
    ahead = Reader(train, StreamSampler(4, 0, [1]), processes=1)
    now = Reader(train, StreamSampler(4, 0, [1]))
    for step in (0, 1, 2, 1, 5):
        for a, b in zip(ahead(step), now(step), strict=True):
            assert torch.equal(a, b), step


def task_of(read):
    return decentral.Task(nn.Linear(1, 1), nn.functional.mse_loss, train=Stream(read))


def test_a_function_that_gives_other_samples_the_second_time_is_refused():
    once = iter([(torch.ones(1) * n, torch.ones(1)) for n in range(9)])
    with pytest.raises(decentral.UserError, match=r"began with another sample .* So open files"):
        fetch(task_of(lambda worker, epoch: once).train, torch.tensor([0]))


def test_a_worker_without_samples_is_refused():
    with pytest.raises(decentral.UserError, match="no samples for worker 0 in epoch 0"):
        task_of(lambda worker, epoch: [])


def test_a_stream_needs_a_function():
    with pytest.raises(decentral.UserError, match=r"needs a function .* got generator"):
        task_of(counted(0, 0))


def test_a_stream_cannot_be_the_test_set():
    x = torch.ones(3, 1)
    with pytest.raises(decentral.UserError, match="read some of its samples into tensors"):
        decentral.Task(nn.Linear(1, 1), nn.functional.mse_loss, (x, x), test=Stream(counted))
    with pytest.raises(decentral.UserError, match=r"Wrap .* in a decentral\.Stream"):
        decentral.Task(nn.Linear(1, 1), nn.functional.mse_loss, itertools.repeat((x, x)))  # pyright: ignore[reportArgumentType]


def knows_of_loaders(worker, epoch):
    return [(torch.utils.data.get_worker_info() is not None,)] * 3


@pytest.mark.slow
def test_a_stream_gives_a_reader_process_the_same_samples():
    (batch,) = Reader(decentral.Stream(knows_of_loaders), StreamSampler(2, 0, [0]), processes=1)(0)
    assert not batch.any()
