"""Methods that need only losses: zeroth-order SGD and consensus-based optimisation."""

import math

import numpy as np
import pytest
import torch

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS
from decentral.config.reading import load
from decentral.core.events import all_reduce_bytes
from decentral.core.keys import Keys
from decentral.core.segment import Segment
from decentral.engines import timing
from decentral.engines.experiment import build
from decentral.engines.simulator.engine import Simulator
from decentral.training.model.module_gradient import ModuleGradient
from decentral.utils.counter_random import hash64, normal
from tests.helpers.harness import D, N, Quadratic, replica_of, ring, run

LR = 0.1


def away_from_zero(n=N):
    """A quadratic problem where all workers start at the same point, with large gradients."""
    problem = Quadratic(n)
    problem.parameters += torch.tensor([2.0, -1.0, 0.5], dtype=torch.float64)
    return problem


def one_step(replica, algorithm, step=0):
    replica.run_steps(Segment(step, step + 1, algorithm.between, False, False))


# --- zeroth-order SGD ---


def test_zeroth_order_by_hand():
    """For a quadratic, the central difference along u is exactly u'g, for any mu."""
    problem, algorithm = away_from_zero(), PRESETS["zo_sgd"](directions=3, mu=0.05)
    start = problem.parameters.clone()
    gradient = (problem.a * (start - problem.c)).mean(0)
    replica = replica_of(algorithm, problem)
    one_step(replica, algorithm)
    estimate = torch.zeros(D, dtype=torch.float64)
    for r in range(3):
        u = normal(hash64(hash64(hash64(8), 0), r), D, torch.float64)
        estimate += (u @ gradient) * u / 3
    np.testing.assert_allclose(replica.x, start - LR * estimate, rtol=1e-9)


@pytest.mark.slow
def test_the_mean_over_directions_is_the_gradient():
    """E (u'g) u = g, with variance |g|^2 + g_d^2 in coordinate d."""
    directions = 1000
    problem, algorithm = away_from_zero(), PRESETS["zo_sgd"](directions=directions, mu=0.1)
    start = problem.parameters[0].clone()
    gradient = (problem.a * (start - problem.c)).mean(0)
    replica = replica_of(algorithm, problem, lr=1.0)
    one_step(replica, algorithm)
    error = (start - replica.x[0] - gradient).abs()
    standard_error = ((gradient @ gradient + gradient**2) / directions).sqrt()
    assert (error < 4 * standard_error).all()
    assert gradient.norm() > 20 * standard_error.max()  # far from what zero would pass


@pytest.mark.slow
def test_zeroth_order_reaches_the_optimum_with_equal_replicas_and_scalars_alone():
    problem, steps, directions = Quadratic(), 100, 4
    replica = run(PRESETS["zo_sgd"](directions=directions), problem, steps, lr=0.4)
    assert torch.equal(replica.x, replica.x[:1].expand(N, D))
    optimum = (problem.a * problem.c).sum(0) / problem.a.sum(0)
    np.testing.assert_allclose(replica.x[0], optimum, atol=1e-6)
    assert replica.comm.bytes_sent == steps * all_reduce_bytes(directions * 8, N)


def test_the_recorded_loss_is_the_mean_of_the_queried_losses():
    problem, mu = away_from_zero(), 0.05
    x, a, c = problem.parameters[0].clone(), problem.a, problem.c
    algorithm = PRESETS["zo_sgd"](directions=1, mu=mu)
    replica = replica_of(algorithm, problem)
    report = replica.run_steps(Segment(0, 1, algorithm.between, False, True))
    u = normal(hash64(hash64(hash64(8), 0), 0), D, torch.float64)
    # F(x + mu u) and F(x - mu u) are F(x) +- mu u'g + 1/2 mu^2 u'Au.
    expected = 0.5 * (a * (x - c) ** 2).sum(1) + 0.5 * mu**2 * (a * u**2).sum(1)
    np.testing.assert_allclose(report.loss, expected, rtol=1e-12)
    assert [event.kind for event in report.events].count("compute") == 1


# --- consensus-based optimisation ---


def scattered(n=N):
    problem = Quadratic(n)
    generator = torch.Generator().manual_seed(5)
    problem.parameters += torch.randn(n, D, generator=generator, dtype=torch.float64)
    return problem


@pytest.mark.parametrize("neighbours", [False, True])
@pytest.mark.parametrize("anisotropic", [False, True])
def test_consensus_based_optimisation_by_hand(anisotropic, neighbours):
    """Two steps. The particles are spread only before the first one."""
    algorithm = PRESETS["cbo"](
        alpha=3.0, drift=0.8, noise=0.6, anisotropic=anisotropic, spread=0.4, neighbours=neighbours
    )
    problem = scattered()
    a, c, x = problem.a.numpy(), problem.c.numpy(), problem.parameters.numpy().copy()
    mixing = ring().matrix(0).toarray() if neighbours else np.full((N, N), 1 / N)
    for step in range(2):
        key = hash64(hash64(7, torch.arange(N)), step)
        if step == 0:
            x += 0.4 * normal(hash64(key, 0), D, torch.float64).numpy()
        f = 0.5 * (a * (x - c) ** 2).sum(1, keepdims=True)
        weight = np.exp(-3.0 * f)
        m = (mixing @ (weight * x)) / (mixing @ weight)
        length = np.abs(x - m) if anisotropic else np.linalg.norm(x - m, axis=1, keepdims=True)
        xi = normal(hash64(key, 1), D, torch.float64).numpy()
        x = x - 0.8 * LR * (x - m) + 0.6 * math.sqrt(LR) * length * xi
    replica = run(algorithm, problem, 2, ring())
    np.testing.assert_allclose(replica.x, x, rtol=1e-11)


def test_without_noise_particles_contract_to_the_weighted_mean():
    problem = scattered()
    start = problem.parameters.clone()
    weight = (-2.0 * problem.losses(0)).exp()[:, None]
    mean = (weight * start).sum(0) / weight.sum()
    still = PRESETS["cbo"](alpha=2.0, noise=0.0, spread=0.0)
    replica = run(still, problem, 1)
    np.testing.assert_allclose(replica.x, mean + (1 - LR) * (start - mean), rtol=1e-12)
    problem = scattered()
    replica = run(still, problem, 1, lr=1.0)
    np.testing.assert_allclose(replica.x, mean.expand(N, D), rtol=1e-12)


class Shifted(Quadratic):
    shift = 1000.0

    def losses(self, step):
        return super().losses(step) + self.shift


def test_a_constant_added_to_all_losses_changes_nothing():
    algorithm = PRESETS["cbo"](alpha=5.0)
    plain, shifted = run(algorithm, Quadratic(), 5), run(algorithm, Shifted(), 5)
    np.testing.assert_allclose(shifted.x, plain.x, rtol=1e-9)


class Steep(Quadratic):
    """Losses in float32 for which the ratios of the weights would be e^-1e6."""

    def __init__(self):
        super().__init__()
        self.parameters = torch.arange(N * D, dtype=torch.float32).reshape(N, D)
        self.buffers = self.buffers.float()

    def losses(self, step):
        return 1e6 * (torch.arange(N) - 2).abs().float()


@pytest.mark.parametrize("neighbours", [False, True])
def test_weights_stay_in_the_range_of_float32(neighbours):
    algorithm = PRESETS["cbo"](alpha=1.0, noise=0.0, spread=0.0, neighbours=neighbours)
    graph = topologies.build(N, "complete")
    replica = run(algorithm, Steep(), 1, graph, lr=1.0)
    best = torch.arange(N * D, dtype=torch.float32).reshape(N, D)[2]
    np.testing.assert_allclose(replica.x, best.expand(N, D), rtol=1e-5)


def test_neighbours_with_vanishing_weights_count_equally():
    """On a ring of five the least loss is at worker 2. Worker 0 receives from 4 and 1."""
    algorithm = PRESETS["cbo"](alpha=1.0, noise=0.0, spread=0.0, neighbours=True)
    start = torch.arange(N * D, dtype=torch.float32).reshape(N, D)
    replica = run(algorithm, Steep(), 1, ring(), lr=1.0)
    np.testing.assert_allclose(replica.x[0], start[[4, 0, 1]].mean(0), rtol=1e-5)
    np.testing.assert_allclose(replica.x[1:4], start[2].expand(3, D), rtol=1e-5)


class Rastrigin(Quadratic):
    """sum_d z^2 - 3 cos(2 pi z) + 3 with z = x - 1.

    The global minimum is at 1, and there is a local one near each integer.
    """

    def __init__(self, n):
        super().__init__(n)
        self.parameters = torch.full((n, 2), -1.0, dtype=torch.float64)
        self.value = torch.zeros_like(self.parameters)

    def __call__(self, step):
        z = self.parameters - 1
        self.value.copy_(2 * z + 6 * math.pi * torch.sin(2 * math.pi * z))
        return self.losses(step)

    def losses(self, step):
        z = self.parameters - 1
        return (z**2 - 3 * torch.cos(2 * math.pi * z) + 3).sum(-1)


@pytest.mark.slow
@pytest.mark.parametrize(("options", "graph"), [({}, None), ({"neighbours": True}, "exponential")])
def test_particles_find_the_least_of_many_minima_where_descent_is_caught(options, graph):
    n = 100
    topology = topologies.build(n, graph) if graph else None
    algorithm = PRESETS["cbo"](spread=3.0, **options)
    replica = run(algorithm, Rastrigin(n), 300, topology)
    np.testing.assert_allclose(replica.x.mean(0), [1.0, 1.0], atol=0.02)
    caught = run(PRESETS["parallel_sgd"](), Rastrigin(1), 300, lr=0.005)
    assert (caught.x - 1).abs().min() > 1.5


# --- as parts of a run ---


@pytest.mark.slow
def test_shared_directions_are_those_of_the_seed():
    keys = [int(Keys.from_seed(seed, torch.tensor(0)).shared) for seed in (0, 0, 1)]
    assert keys[0] == keys[1] != keys[2]


@pytest.mark.slow
@pytest.mark.nightly
def test_zeroth_order_trains_a_network(quick):
    changes = {
        "steps": 75,
        "algorithm": {"name": "zo_sgd", "directions": 8},
        "optimizer": {"name": "adam", "lr": 0.04},
        "record": {"every": 25},
    }
    metrics = decentral.run(quick | changes).metrics
    assert metrics.loss.iloc[-1] < 0.7 * metrics.loss.iloc[0]
    assert metrics.consensus_distance.max() == 0


def test_the_measured_step_time_covers_all_losses_of_a_step(quick, monkeypatch):
    asked = []
    losses = ModuleGradient.losses
    monkeypatch.setattr(
        ModuleGradient, "losses", lambda self, step: asked.append(step) or losses(self, step)
    )
    monkeypatch.setattr(ModuleGradient, "__call__", None)
    config = load(quick | {"algorithm": {"name": "zo_sgd", "directions": 3}})
    assert (Simulator(build(config)).step_seconds() > 0).all()
    assert len(asked) == (timing.WARM_UP + timing.REPEATS) * 6
