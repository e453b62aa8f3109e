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
    """A linear model without bias, which maps features h to the score h'w, with weights w [D]."""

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
    normalize: bool = False,
) -> Task:
    """Fit a logistic regression to random data, which differ between workers unless `iid` is true.

    Worker i minimises f_i(x) = mean_m ln(1 + exp(-y_im h_im'x)) over its samples m.
    h ~ N(0, 10 I) [dim]; y = +1 with probability 1 / (1 + exp(-h'x_i*)), else -1; x_i* ~ N(0, I).
    This is the setting of Chen et al., "Accelerating gossip SGD with periodic global averaging",
    ICML 2021 (arXiv 2105.09080). Whether they scale x* to unit length is not verified.

    Training starts at zero, and the models are evaluated on the training data.

    Args:
        workers: the number of workers.
        seed: the data of worker i, in float64, depend only on (seed, i).
        dim: the number of features.
        samples_per_worker: the size of each shard.
        iid: whether all workers share one x*.
        normalize: whether to scale each x* to the length 1, which makes the labels noisier.

    Returns:
        The task.
    """
    features = np.empty((workers, samples_per_worker, dim))
    signs = np.empty((workers, samples_per_worker))
    shared = np.random.default_rng([seed, 0, 1]).standard_normal(dim)
    for i in range(workers):
        rng = np.random.default_rng([seed, i])
        local = rng.standard_normal(dim)  # always drawn, so that `iid` changes only the labels
        features[i] = np.sqrt(10.0) * rng.standard_normal((samples_per_worker, dim))
        truth = shared if iid else local
        score = features[i] @ (truth / np.linalg.norm(truth) if normalize else truth)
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
    """Return the mean of ln(1 + exp(-sign score)), computed without overflow."""
    return functional.softplus(-sign * score).mean()


def sign_accuracy(score: Tensor, sign: Tensor) -> Tensor:
    """Return the fraction of scores that have the given sign, +1 or -1. Zero counts as wrong."""
    return (score * sign > 0).to(torch.float32).mean()
