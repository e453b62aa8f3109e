"""Verifies that a user's step rule treats the simulator's stacked workers as separate workers.

The rule takes a few steps on a small problem, in which no exchange carries anything to the first
worker. That worker must then reach the same model whatever the other workers do.
"""

import copy
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from decentral.algorithms.algorithm import Algorithm
from decentral.algorithms.stability import random_models
from decentral.core.comm import Comm, Finish, Mix, PendingMean
from decentral.core.gradient import FunctionGradient
from decentral.core.keys import Keys
from decentral.core.local_optimizer import LocalOptimizer
from decentral.core.method import Method
from decentral.core.replica import AveragingOptions
from decentral.core.segment import Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError
from decentral.network.averaging.encoded import start_change
from decentral.utils.generators import forked_generators, seed_generators
from decentral.utils.messages import muted

WORKERS = 3
STEPS = 12
PERIOD = 4  # of global averages, if the method has any
OTHERS_SCALE = 1000.0  # large enough to reach the thresholds of a rule that clips


def require_independent_workers(algorithm: Algorithm) -> None:
    """Raise UserError if stacking the workers changes what the rule of `algorithm` computes."""
    stacked = _first_model(algorithm, others_scale=1.0)
    if stacked is None or _differ(stacked, _first_model(algorithm, others_scale=1.0)):
        return  # the trial cannot be repeated, so a difference would prove nothing
    references = [_first_model(algorithm, OTHERS_SCALE)]
    alone = _first_model(algorithm, others_scale=None)
    # Torch's random numbers depend on the shape of the tensor that is drawn.
    if not _differ(alone, _first_model(algorithm, others_scale=None, seed=1)):
        references.append(alone)
    if any(_differ(stacked, reference) for reference in references):
        raise UserError(
            "a step rule must treat each row of the simulator's tensors, [workers, D], as a"
            f" separate worker, but in {algorithm.name} a worker's step depends on the other rows."
            " Reduce only over the last axis, as in gradient.norm(dim=-1, keepdim=True), and"
            " combine workers only through the replica, as in replica.mean_(v)",
            "algorithm",
        )


def _differ(first: Tensor | None, second: Tensor | None) -> bool:
    if first is None or second is None:
        return False
    return not torch.allclose(first, second, rtol=1e-5, atol=1e-7, equal_nan=True)


def _first_model(algorithm: Algorithm, others_scale: float | None, seed: int = 0) -> Tensor | None:
    """Return the first worker's model after the trial, or None if the rule cannot run in it.

    `others_scale` multiplies the other workers' gradients. If it is None, the first worker trains
    alone, on tensors [D], as on a cluster.
    """
    gradient = _quadratic(others_scale)
    workers = torch.tensor(0) if others_scale is None else torch.arange(WORKERS)
    with forked_generators(), muted(), torch.no_grad():
        seed_generators(seed)
        try:
            replica = SynchronousReplica(
                Method(copy.deepcopy(algorithm.rule), algorithm.between),
                LocalOptimizer(gradient, lambda parameters: torch.optim.SGD(parameters, lr=0.1)),
                _Echo(is_stacked=others_scale is not None),
                Keys.from_seed(0, workers),
                AveragingOptions(start_change=start_change),
            )
            for step in range(STEPS):
                averages = algorithm.schedule.averages and (step + 1) % PERIOD == 0
                replica.run_step(Segment(step, step + 1, algorithm.between, averages, False), step)
        except Exception:  # it may need the real model or topology; a run reports other errors
            return None
    return replica.x if others_scale is None else replica.x[0]


def _quadratic(others_scale: float | None) -> FunctionGradient:
    """Return the gradient of the squared distance from a target for each step and worker."""
    x = random_models(WORKERS)
    targets = torch.randn(STEPS, *x.shape, generator=torch.Generator().manual_seed(1)).double()
    if others_scale is None:
        x, targets = x[0], targets[:, 0]
    else:
        targets[:, 1:] *= others_scale

    def compute(x: Tensor, step: int) -> tuple[Tensor, Tensor]:
        difference = x - targets[step]
        return difference.square().sum(dim=-1) / 2, difference

    return FunctionGradient(x, compute)


class _Echo(Comm):
    """Gossip returns each worker's own message, and global reductions that of the first worker."""

    def __init__(self, is_stacked: bool):
        super().__init__(WORKERS, None)
        self._is_stacked = is_stacked

    def start_gossip(self, message: Tensor, step: int) -> Callable[[], Mix]:
        return lambda: lambda decode, masks=True: (decode(message), decode(message).clone())

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        return lambda target: None

    def start_mean(self, x: Tensor, *_: Any, **__: Any) -> PendingMean:
        def finish(into: Tensor | None = None) -> Tensor:
            return self.minimum(x) if into is None else into.copy_(self.minimum(x))

        return finish

    def minimum(self, x: Tensor, *_: Any, **__: Any) -> Tensor:
        return (x[:1] if self._is_stacked else x).clone()

    def _unsupported(self, *_: Any, **__: Any) -> Any:
        raise NotImplementedError

    _leave_out = mean_of_others = give_mean_ = start_scatter = start_gather = _unsupported
    spread = collect = swap = _unsupported
