"""Gradient and Hessian products of the training loss, on a fixed sample of the workers' data.

The loss excludes weight decay, and the model is in evaluation mode.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

from decentral.engines.evaluation.single_process import single_process
from decentral.tasks import Task, fetch
from decentral.training.model.flat_model import FlatModel
from decentral.utils.counter_random import hash64, shuffled
from decentral.utils.generators import seed_generators

MAX_PASS_SAMPLES = 512  # limits the memory for activations
_STREAM = int.from_bytes(b"sampled", "little")


class WeightedSamples(NamedTuple):
    """Sample indices for one forward pass, int64 [m], and the weight of their mean loss."""

    samples: Tensor
    weight: float


@dataclass(frozen=True)
class Objective:
    """F(x) = sum_c weight_c mean loss(samples_c; x), for models x [D] with `buffers` [B]."""

    model: FlatModel
    task: Task
    buffers: Tensor
    parts: Sequence[WeightedSamples]

    @single_process()
    def gradient(self, x: Tensor) -> Tensor:
        """Return the gradient [D] of the loss on the fixed samples, at the flat parameters `x`."""
        total = torch.zeros_like(x)
        with _without_cudnn_rnns(self.model.module):
            for leaves, loss in self._losses(x):
                self._add(total, torch.autograd.grad(loss, leaves, allow_unused=True))
        return total

    @single_process()
    def hessian_product(self, x: Tensor, v: Tensor) -> Tensor:
        """Return the Hessian of the loss at the flat parameters `x`, times the vector `v`, [D].

        Raises:
            RuntimeError: If an operation of the model has no second derivative.
        """
        total = torch.zeros_like(x)
        along = tuple(self.model.parameters.views(v).values())
        # Fused attention has no second derivative, but the plain form has.
        with sdpa_kernel(SDPBackend.MATH), _without_cudnn_rnns(self.model.module):
            for leaves, loss in self._losses(x):
                first = torch.autograd.grad(loss, leaves, create_graph=True, materialize_grads=True)
                slope = torch.stack([(g * u).sum() for g, u in zip(first, along, strict=True)])
                if not slope.requires_grad:  # the loss is linear in x
                    continue
                # torch.autograd.grad would treat a function without a second derivative as a
                # constant, whereas `backward` raises an error.
                slope.sum().backward()
                self._add(total, [leaf.grad for leaf in leaves])
        return total

    def _losses(self, x: Tensor) -> Iterator[tuple[tuple[Tensor, ...], Tensor]]:
        """Run a forward pass with the flat parameters `x` on each batch of the fixed samples.

        Yields:
            The parameters as autograd leaves, and the batch's loss multiplied by its weight.
        """
        for number, (samples, weight) in enumerate(self.parts):
            # If the data or the model draw random numbers, they are the same for each product.
            seed_generators(number, self.model.device)
            batch = self.model.cast(fetch(self.task.train, samples))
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


@contextmanager
def _without_cudnn_rnns(module: nn.Module) -> Iterator[None]:
    """Turn cuDNN off if `module` has an RNN, which it cannot differentiate in evaluation mode."""
    cudnn: Any = torch.backends.cudnn
    was_enabled = cudnn.enabled
    has_rnn = any(isinstance(layer, nn.RNNBase) for layer in module.modules())
    cudnn.enabled = was_enabled and not has_rnn
    try:
        yield
    finally:
        cudnn.enabled = was_enabled


def fixed_sample(
    shards: Sequence[Tensor], per_worker: int, seed: int, weights: Sequence[int] | None = None
) -> list[WeightedSamples]:
    """Draw at most `per_worker` samples from each shard, and group them into weighted batches.

    Samples are drawn without replacement and depend only on `seed`. The weighted sum of the batch
    losses is the mean of the workers' losses, weighted by `weights` (equally by default).
    """
    drawn = []
    for worker, shard in enumerate(shards):
        if len(shard) > per_worker:
            order = shuffled(hash64(_STREAM, seed, worker).reshape(1), len(shard))[0]
            shard = shard[order[:per_worker]]
        drawn.append(shard)
    return weighted_parts(drawn, weights)


def weighted_parts(
    samples: Sequence[Tensor], weights: Sequence[int] | None
) -> list[WeightedSamples]:
    """Group the workers' samples into batches, each with a weight for its mean loss.

    The weighted sum of the batch losses equals the weighted mean of the workers' losses. `samples`
    holds each worker's indices, [m_i]. Without `weights`, workers count equally.
    """
    weights = weights or [1] * len(samples)
    # Workers with the same number of samples and the same weight can share forward passes.
    groups: dict[tuple[int, int], list[Tensor]] = {}
    for indices, weight in zip(samples, weights, strict=True):
        groups.setdefault((len(indices), weight), []).append(indices)
    total = sum(weights)
    return [
        part
        for (count, weight), group in groups.items()
        for part in split(torch.cat(group), weight * len(group) / total)
        if count
    ]


def split(samples: Tensor, weight: float = 1.0) -> list[WeightedSamples]:
    """Split the indices `samples` into batches that each fit into one forward pass.

    Each batch gets a share of `weight` in proportion to its size.
    """
    return [
        WeightedSamples(chunk, weight * len(chunk) / len(samples))
        for chunk in samples.split(MAX_PASS_SAMPLES)
    ]
