"""A run that waits says so once, with keys that it accepts. The reports' seconds are scripted."""

import re
import time
from contextlib import closing
from dataclasses import replace
from functools import partial

import numpy as np
import pytest
import torch

import decentral
from decentral import Task
from decentral.config.reading import load, parse_overrides
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.engines.loop import waiting_advice
from decentral.engines.preflight import with_evaluation
from decentral.engines.simulator.engine import Simulator
from decentral.utils.messages import sent_to

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 4,
    "epochs": 40,
    "engine": "ray",
    "task": {"name": Task(torch.nn.Linear(3, 3), torch.nn.MSELoss(), (torch.ones(256, 3),) * 2)},
    "optimizer": {"name": "sgd", "lr": 0.001},
    "algorithm": {"name": "gossip_pga", "period": 5},
    "topology": "ring",
    "network": {"compute_ms": 1},
}
BITS, OVERLAP = "algorithm.bits=4", "algorithm.overlap=true"
ACCUMULATE = "gradient.accumulate=2"
QUANTIZED = {"algorithm": {"name": "parallel_sgd", "bits": 4}, "topology": None}
CLIPPED = {"gradient.clip_norm": 1, "topology": "one_peer_exponential"}


@pytest.fixture(autouse=True)
def large_model(monkeypatch):
    monkeypatch.setattr(waiting_advice, "MIN_QUANTIZED_BYTES", 0)


def messages(share=lambda step: 0.3, nodes="abcd", keys=None):
    """Return a run's messages by step. A step takes a second, of which workers wait a `share`."""

    class Timed(Simulator):
        machines = property(lambda _: dict(enumerate(nodes)))

        def train(self, segment, ahead=()):
            steps = range(segment.start, segment.stop)
            wait_s = sum(np.broadcast_to(share(step), 4) for step in steps)
            return replace(super().train(segment), wait_s=wait_s, busy_s=len(steps) - wait_s)

    experiment, said = with_evaluation(build(load(CONFIG, keys))), {}
    with closing(Timed(experiment)) as engine:
        coordinator = RunCoordinator(experiment, engine, observers=waiting_advice.advisers(engine))
        with sent_to(lambda line: said.update({coordinator.step: line})):
            list(coordinator.records())
    return said


def advised(**arguments):
    (message,) = messages(**arguments).values()
    return re.findall(r"\S+=\S*\w", message)


def test_a_run_that_waits_says_so_early_and_once():
    ((step, message),) = messages().items()
    assert step == 30
    assert "30% of the training time" in message


def test_short_waits_and_a_single_machine_get_no_advice():
    assert messages(lambda step: 0.19) == messages(nodes="aaaa") == {}


def test_the_warm_up_and_the_first_exchange_do_not_count():
    assert not messages(lambda step: 1.0 if step < 10 else 0.1)
    keys = {"algorithm": {"name": "local_sgd", "period": 30}, "topology": None}
    assert not messages(lambda step: 1.0 if step == 29 else 0.19, keys=keys)


def test_link_speeds_in_the_topology_do_not_change_the_advice(tmp_path):
    ring = tmp_path / "ring.csv"
    links = "".join(f"{i},{(i + 1) % 4},500,1\n" for i in range(4))
    ring.write_text("source,target,latency_ms,bandwidth_gbps\n" + links)
    assert messages(keys={"topology": {"file": str(ring)}}) == messages()


def test_a_slow_worker_is_named_in_place_of_keys():
    (message,) = messages(lambda step: [0.6, 0.6, 0.05, 0.6]).values()
    assert "Worker 2 is the slowest" in message
    assert "=" not in message


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, [BITS, OVERLAP]),
        (CLIPPED, ["algorithm.ddp_recipe=true", BITS, OVERLAP]),
        ({"algorithm.bits": 2}, [OVERLAP]),
        ({"algorithm.overlap": True}, [BITS]),
        ({"algorithm": "gossip_sgd"}, [OVERLAP]),
        ({"algorithm": "parallel_sgd", "topology": None}, [BITS]),
        ({"algorithm": {"name": "parallel_sgd", "bits": 2}, "topology": None}, [ACCUMULATE]),
        (QUANTIZED, ["algorithm.bits=2", ACCUMULATE]),
        (QUANTIZED | {"gradient.accumulate": 2}, ["algorithm.bits=2", "gradient.accumulate=4"]),
        ({"algorithm.bits": 4}, ["algorithm.bits=2", OVERLAP]),
        ({"algorithm.bits": 8}, [BITS, OVERLAP]),
        ({"algorithm": {"name": "diloco", "period": 5}, "topology": None}, [BITS]),
    ],
)
def test_only_keys_that_the_run_accepts_and_lacks_are_named(keys, expected):
    assert advised(share=lambda step: 0.95, keys=keys) == expected


def test_a_run_that_has_all_keys_is_pointed_to_plan():
    keys = {"algorithm.bits": 2, "algorithm.overlap": True}
    (message,) = messages(lambda step: 0.95, keys=keys).values()
    assert "run `decentral plan`" in message


def test_an_adaptive_optimizer_is_warned_of_the_cost_of_overlap():
    for name in ("sgd", "adamw"):
        (message,) = messages(lambda step: 0.95, keys={"optimizer.name": name}).values()
        assert ("can be high" in message) == (name == "adamw")


def test_a_tiny_model_is_not_advised_to_quantize(monkeypatch):
    monkeypatch.undo()
    assert advised() == [OVERLAP]


def test_workers_that_share_machines_are_advised_to_merge_with_the_same_batch_and_gpus():
    slow = partial(advised, share=lambda step: 0.95)
    words = slow(nodes="abab", keys={"ray.gpus_per_worker": 1})
    config = build(load(CONFIG, parse_overrides(words))).config
    assert (config.workers, config.task.batch_size, config.ray.gpus_per_worker) == (2, 64, 2)
    assert (config.ray.processes_per_worker, config.ray.fsdp) == (2, False)
    assert slow(nodes="aaab") == [BITS, OVERLAP]
    assert slow(nodes="abab", keys={"ray.gpus_per_worker": 0.5}) == [BITS, OVERLAP]


class Slow(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        time.sleep(0.02)
        return torch.ones(3), torch.ones(3)


def slow_data(workers, seed):
    return Task(torch.nn.Linear(3, 3), torch.nn.MSELoss(), Slow(), check_data=False)


@pytest.mark.system
@pytest.mark.nightly
def test_a_slow_dataset_has_its_own_part_of_the_time(cluster, monkeypatch, capsys):
    monkeypatch.setattr(waiting_advice, "MIN_SECONDS", 0)
    task = {"name": f"{__name__}:slow_data", "batch_size": 1}
    config = load(CONFIG | {"task": task}, {"workers": 1, "epochs": 0.5, "record.train_samples": 1})
    parts = decentral.run(config).summary["time"]
    assert parts["data"] > parts["computing"] > 0
    assert capsys.readouterr().err.count("set ray.readers=4") == 1
