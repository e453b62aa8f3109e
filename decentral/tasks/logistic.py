"""The task `logistic`: logistic regression on random data."""

from functools import partial

import numpy as np
import torch
from pydantic import PositiveInt
from torch import Tensor, nn
from torch.nn import functional

from decentral.tasks import convex
from decentral.tasks.task import Task


class Direction(nn.Module):
    """One weight vector w [D] and no bias: the score h'w of features h."""

    def __init__(self, dim: int):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(dim))

    def forward(self, features: Tensor) -> Tensor:
        return features @ self.weight


def logistic(
    workers: int,
    seed: int,
    *,
    dim: PositiveInt = 10,
    samples_per_worker: PositiveInt = 8000,
    iid: bool = False,
) -> Task:
    """Logistic regression on random data. Workers' data differ, unless `iid` is true.

    Worker i minimises f_i(x) = mean_m ln(1 + exp(-y_im h_im'x)) over its samples m.
    h ~ N(0, 10 I) [dim]; y = +1 with probability 1 / (1 + exp(-h'x_i*)), else -1. Each worker has
    its own x_i* ~ N(0, I), or, if `iid`, all have the same. Training starts at zero.
    The setting of Chen et al., "Accelerating gossip SGD with periodic global averaging", ICML 2021
    (arXiv 2105.09080), who do not say how they draw x*.

    The data of worker i, float64, depends only on (seed, i). The models are evaluated on the
    training data.
    """
    features = np.empty((workers, samples_per_worker, dim))
    signs = np.empty((workers, samples_per_worker))
    shared = np.random.default_rng([seed, 0, 1]).standard_normal(dim)
    for i in range(workers):
        rng = np.random.default_rng([seed, i])
        own = rng.standard_normal(dim)  # always drawn, so that `iid` changes only the labels
        features[i] = np.sqrt(10.0) * rng.standard_normal((samples_per_worker, dim))
        score = features[i] @ (shared if iid else own)
        signs[i] = np.where(rng.logistic(size=samples_per_worker) < score, 1.0, -1.0)
    data = (torch.from_numpy(features).flatten(0, 1), torch.from_numpy(signs).flatten())
    return Task(
        model=Direction(dim),
        loss=logistic_loss,
        train=data,
        test=data,
        shards=torch.arange(workers * samples_per_worker).split(samples_per_worker),
        accuracy=sign_accuracy,
        solve=partial(convex.optimum, loss="logistic", outputs=1, l2=0.0, bias=False),
    )


def logistic_loss(score: Tensor, sign: Tensor) -> Tensor:
    """Mean of ln(1 + exp(-sign score)); softplus does not overflow."""
    return functional.softplus(-sign * score).mean()


def sign_accuracy(score: Tensor, sign: Tensor) -> Tensor:
    """The fraction of scores with the right sign, +1 or -1; a score of zero is wrong."""
    return (score * sign > 0).to(torch.float32).mean()
