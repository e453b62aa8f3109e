"""Gradient and Hessian products of the training loss, on a fixed sample of the workers' data.

The loss is without weight decay, and the model in evaluation mode.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor
from torch.nn.attention import SDPBackend, sdpa_kernel

from decentral.counter_random import hash64, shuffled
from decentral.tasks import Task, fetch
from decentral.tasks.generators import seed_generators
from decentral.training.flat_model import FlatModel

PASS = 512  # samples in a pass, at most: this limits the memory for activations
_STREAM = int.from_bytes(b"sampled", "little")


class WeightedSamples(NamedTuple):
    """Samples for one pass, int64 [m], and the weight of their mean loss in the objective."""

    samples: Tensor
    weight: float


@dataclass(frozen=True)
class Objective:
    """F(x) = sum_c weight_c mean loss(samples_c; x), for models x [D] with `buffers` [B]."""

    model: FlatModel
    task: Task
    buffers: Tensor
    parts: Sequence[WeightedSamples]

    def gradient(self, x: Tensor) -> Tensor:
        total = torch.zeros_like(x)
        for leaves, loss in self._losses(x):
            self._add(total, torch.autograd.grad(loss, leaves, materialize_grads=True))
        return total

    def hessian_product(self, x: Tensor, v: Tensor) -> Tensor:
        """The Hessian of F at x times v, [D]: the gradient of x -> <gradient of F, v>. Raises
        RuntimeError if an operation of the model has no second derivative."""
        total = torch.zeros_like(x)
        along = tuple(self.model.parameters.views(v).values())
        # Fused attention has no second derivative, but the plain form has.
        with sdpa_kernel(SDPBackend.MATH):
            for leaves, loss in self._losses(x):
                first = torch.autograd.grad(loss, leaves, create_graph=True, materialize_grads=True)
                slope = torch.stack([(g * u).sum() for g, u in zip(first, along, strict=True)])
                if not slope.requires_grad:  # the loss is linear in x
                    continue
                # torch.autograd.grad would take a function without a second derivative for a
                # constant. `backward` raises an error for it.
                slope.sum().backward()
                self._add(total, [leaf.grad for leaf in leaves])
        return total

    def _losses(self, x: Tensor) -> Iterator[tuple[tuple[Tensor, ...], Tensor]]:
        """For each part: the parameters that the pass was taken at, and its weighted loss."""
        for number, (samples, weight) in enumerate(self.parts):
            batch = self.model.cast(fetch(self.task.train, samples))
            # If the model draws random numbers, they are the same for each product.
            seed_generators(number, self.model.device)
            views = self.model.parameters.views(x)
            leaves = {name: view.detach().requires_grad_() for name, view in views.items()}
            buffers = self.model.buffers.views(self.buffers.clone())
            with torch.enable_grad():
                loss = partial(self.task.compute, batch=batch)
                yield tuple(leaves.values()), weight * self.model(leaves, buffers, loss)[0]

    def _add(self, total: Tensor, parts: Sequence[Tensor | None]) -> None:
        for view, part in zip(self.model.parameters.views(total).values(), parts, strict=True):
            if part is not None:
                view += part


def fixed_sample(
    shards: Sequence[Tensor], per_worker: int, seed: int, weights: Sequence[int] | None = None
) -> list[WeightedSamples]:
    """At most `per_worker` samples of each worker, drawn without replacement; always the same.
    F is the mean of the workers' losses: see `of_workers`."""
    drawn = []
    for worker, shard in enumerate(shards):
        if len(shard) > per_worker:
            order = shuffled(hash64(_STREAM, seed, worker).reshape(1), len(shard))[0]
            shard = shard[order[:per_worker]]
        drawn.append(shard)
    return of_workers(drawn, weights)


def of_workers(samples: Sequence[Tensor], weights: Sequence[int] | None) -> list[WeightedSamples]:
    """The parts of the mean of the workers' losses on their `samples`, [m_i] each, with equal
    `weights` by default."""
    weights = weights or [1] * len(samples)
    alike: dict[tuple[int, int], list[Tensor]] = {}
    for own, weight in zip(samples, weights, strict=True):
        alike.setdefault((len(own), weight), []).append(own)
    total = sum(weights)
    return [
        part
        for (count, weight), each in alike.items()
        for part in split(torch.cat(each), weight * len(each) / total)
        if count
    ]


def split(samples: Tensor, weight: float = 1.0) -> list[WeightedSamples]:
    """Samples [m] of equal weight, which add up to `weight`, in parts that fit a pass."""
    return [
        WeightedSamples(some, weight * len(some) / len(samples)) for some in samples.split(PASS)
    ]
