"""The task `quadratic`: quadratic functions with a known optimum."""

from typing import Annotated

import numpy as np
import torch
from pydantic import Field, NonNegativeFloat, PositiveInt
from torch import Tensor, nn

from decentral.tasks.task import Task
from decentral.utils.numbers import Fraction


class Point(nn.Module):
    """A model with parameters x [D] and output sqrt(a) x, for the loss `half_squared_distance`."""

    def __init__(self, dim: int):
        super().__init__()
        self.x = nn.Parameter(torch.zeros(dim))

    def forward(self, root_curvature: Tensor) -> Tensor:
        return root_curvature * self.x


def quadratic(
    workers: int,
    seed: int,
    *,
    dim: PositiveInt = 10,
    samples_per_worker: PositiveInt = 100,
    heterogeneity: NonNegativeFloat = 1.0,
    noise: NonNegativeFloat = 1.0,
    condition: Annotated[float, Field(ge=1)] = 10.0,
    curvature_spread: Fraction = 0.0,
) -> Task:
    """Minimise a different quadratic function on each worker. The exact optimum is known.

    Worker i has f_i(x) = 1/2 sum_d a_id mean_m (x_d - c_imd)^2 over its samples m.
    c_im = 1 + heterogeneity * u_i + noise * v_im, with u_i and v_im standard normal [dim].
    a_id = alpha_d (1 + curvature_spread * s_id), with s_id uniform on [-1, 1].

    Training starts at 0, and the optimum is near 1. SGD is stable for lr < 2 / (1 +
    curvature_spread). The models are evaluated on the training data, where the minimum loss is not
    zero.

    Args:
        workers: the number of workers.
        seed: the data of a worker, in float64, depend only on (seed, worker).
        dim: the number of parameters.
        samples_per_worker: the size of each shard.
        heterogeneity: the standard deviation of the centres between workers.
        noise: the standard deviation of the centres between the samples of one worker.
        condition: the condition number; alpha falls geometrically from 1 to 1/condition.
        curvature_spread: how much the curvatures differ between workers, in [0, 1). Gossip with a
            constant learning rate is biased only if they differ.

    Returns:
        The task. Its `optimum` is exact for the samples drawn: sum_i a_i mean_m c_im / sum_i a_i.
    """
    alpha = condition ** -np.linspace(0.0, 1.0, dim) if dim > 1 else np.ones(1)
    root_curvature = np.empty((workers, dim))
    scaled_centres = np.empty((workers, samples_per_worker, dim))
    for i in range(workers):
        rng = np.random.default_rng([seed, i])
        curvature = alpha * (1 + curvature_spread * rng.uniform(-1, 1, dim))
        centre = 1 + heterogeneity * rng.standard_normal(dim)
        centres = centre + noise * rng.standard_normal((samples_per_worker, dim))
        root_curvature[i] = np.sqrt(curvature)
        scaled_centres[i] = root_curvature[i] * centres

    weighted_centres = (root_curvature * scaled_centres.mean(axis=1)).sum(axis=0)
    data = (
        torch.from_numpy(root_curvature).repeat_interleave(samples_per_worker, dim=0),
        torch.from_numpy(scaled_centres).flatten(0, 1),
    )
    return Task(
        model=Point(dim),
        loss=half_squared_distance,
        train=data,
        test=data,
        shards=torch.arange(workers * samples_per_worker).split(samples_per_worker),
        optimum=torch.from_numpy(weighted_centres / (root_curvature**2).sum(axis=0)),
    )


def half_squared_distance(output: Tensor, target: Tensor) -> Tensor:
    """Return the batch mean of 1/2 ||output - target||^2, with the norm over the last axis."""
    return 0.5 * (output - target).square().sum(dim=-1).mean()
