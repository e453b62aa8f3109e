"""LAMB against steps written by hand."""

import numpy as np
import pytest
import torch

from decentral.config.reading import load
from decentral.core.layout import Layout
from decentral.engines.experiment import build
from decentral.training.model.flat_model import trained_parts
from decentral.training.optim.lamb import Lamb


def array(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def by_hand(x, gradients, lrs, decay, adapts=True, betas=(0.9, 0.999), eps=1e-6):
    """Take the steps of the paper's Algorithm 2 on one parameter, in NumPy."""
    x, m, v = x.numpy().copy(), 0, 0
    for t, (g, lr) in enumerate(zip(gradients.numpy(), lrs, strict=True), start=1):
        m = betas[0] * m + (1 - betas[0]) * g
        v = betas[1] * v + (1 - betas[1]) * g**2
        u = m / (1 - betas[0] ** t) / (np.sqrt(v / (1 - betas[1] ** t)) + eps) + decay * x
        has_ratio = adapts and x.any() and u.any()
        x = x - lr * (np.linalg.norm(x) / np.linalg.norm(u) if has_ratio else 1) * u
    return x


@pytest.mark.parametrize("always_adapt", [True, False])
@pytest.mark.parametrize("decay", [0.0, 0.3])
def test_steps_are_those_of_the_paper(decay, always_adapt):
    starts = [array(3, 5), array(2, 3, 2), array(), torch.zeros(4).double(), array(2)]
    paths = [array(5, *x.shape, seed=1) for x in starts[:-1]] + [torch.zeros(5, 2).double()]
    xs = [x.clone() for x in starts]
    stepper = Lamb(xs, 0.1, (0.8, 0.9), 0.01, decay, always_adapt)
    for step in range(5):
        for x, path in zip(xs, paths, strict=True):
            x.grad = path[step]
        stepper.step()
    for x, start, path in zip(xs, starts, paths, strict=True):
        expected = by_hand(start, path, [0.1] * 5, decay, always_adapt or decay, (0.8, 0.9), 0.01)
        np.testing.assert_allclose(x, expected, rtol=1e-12)


@pytest.mark.slow
def test_each_parameter_of_each_worker_has_its_own_trust_ratio(quick):
    lamb = {
        "name": "lamb",
        "lr": 0.1,
        "weight_decay": 0.2,
        "weight_decay_exclude": "norms_and_biases",
    }
    schedule = {"name": "exponential", "gamma": 0.5}
    experiment = build(load(quick | {"optimizer": lamb, "lr_schedule": schedule}))
    layout = Layout(trained_parts(experiment.task.model))
    start, gradients = array(3, layout.size), array(4, 3, layout.size, seed=1)
    stepper = experiment.make_optimizer([x := start.clone()])
    assert experiment.make_scheduler is not None
    scheduler = experiment.make_scheduler(stepper)
    for gradient in gradients:
        x.grad = gradient
        stepper.step()
        scheduler.step()
    for worker in range(3):
        before, paths = layout.views(start[worker]), layout.views(gradients[:, worker])
        for name, after in layout.views(x[worker]).items():
            decay = 0.2 if after.dim() > 1 else 0
            expected = by_hand(before[name], paths[name], [0.1, 0.05, 0.025, 0.0125], decay)
            np.testing.assert_allclose(after, expected, rtol=1e-11)
