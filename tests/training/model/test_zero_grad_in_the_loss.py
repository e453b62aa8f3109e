"""A gradient that the loss discards does not train, and other micro-batches keep theirs."""

import pytest
import torch
from torch.utils.data import default_collate

import decentral
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.model.module_gradient import ModuleGradient
from tests.helpers.token_tasks import adversarial_task, weights

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 1,
    "steps": 2,
    "dtype": "float64",
    "task": {"name": "tests.helpers.token_tasks:adversarial_task", "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "parallel_sgd"},
    "gradient": {"accumulate": 2},
    "network": {"compute_ms": 1},
}


@pytest.mark.parametrize("discards", ["before", "after", "in place", "never"])
@pytest.mark.parametrize("sends_early", [False, True])
def test_the_gradient_is_the_mean_of_what_each_micro_batch_leaves(discards, sends_early):
    task = adversarial_task(1, 0, discards)
    model, gradients = task.model.double(), []
    samples = [*task.train._read(0, 0)]
    for x, y in map(default_collate, (samples[:4], samples[4:8])):
        model.zero_grad()
        task.loss(model, (x.double(), y)).backward()
        parts = [0 * p if p.grad is None else p.grad for p in model.parameters()]
        gradients.append(torch.cat([part.flatten() for part in parts]))

    experiment = build(load(CONFIG, {"task.discards": discards}))
    parts = experiment.flat_model(), experiment.task, experiment.data.sampler([0])
    gradient, sent = ModuleGradient(*parts, accumulate=2, bucket_bytes=1), []
    for _ in range(2):  # buckets leave early from the second pass on
        if sends_early:
            with gradient.releasing(lambda place: sent.append(gradient.value[place].clone())):
                gradient(0)
        else:
            gradient(0)
    found = torch.cat(sent[:-5:-1]) if sends_early else gradient.value
    torch.testing.assert_close(found, sum(gradients) / 2, rtol=1e-12, atol=1e-14)


@pytest.mark.parametrize("discards", ["after", "before", "in place", "never"])
@pytest.mark.nightly_except("before")
def test_the_processes_of_a_worker_equal_the_simulator(cluster, discards):
    config = load(CONFIG, {"task.discards": discards})
    real = decentral.run(config, engine="ray", ray={"processes_per_worker": 2, "fsdp": False})
    expected = weights(decentral.run(config).model)
    torch.testing.assert_close(weights(real.model), expected, rtol=1e-9, atol=1e-12)
