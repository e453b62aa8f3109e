"""Detects the steps of an unmodified training loop, with hooks on DDP and the optimizers.

A step begins with the first forward pass after an optimizer step. So it includes all batches whose
gradients are accumulated, and the steps of all optimizers. This also holds if the forward pass runs
inside the optimizer's step, as in Lightning.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any
from unittest.mock import patch

import torch
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from decentral.errors import UserError
from decentral.wrapper.comm_hook.hook import has_hook
from decentral.wrapper.optimizer import AveragingOptimizer

MAX_STEPS_WITHOUT_DDP = 5
MAX_PASSES = 4096  # forward passes in one step


class Ended(BaseException):
    """Stops the script from inside its loop. Like SystemExit, `except Exception` misses it."""


class Hooks:
    """Calls `begin_step` before each step except the first, and stops the script on request.

    Args:
        begin_step: Returns whether the script should continue. If it raises UserError, the script
            is stopped too.

    Attributes:
        ddp: The script's DDP module; None before its first forward pass.
        optimizers: The optimizers that have updated the module's parameters.
        has_scaler: Whether the loop uses an enabled GradScaler.
        refusal: The error that stopped the script before it was measured, or None.
        steps: The number of completed steps.
        averages: The number of DDP's gradient averages, including those of the current step.
    """

    def __init__(self, begin_step: Callable[[Hooks], bool]):
        self.ddp: DistributedDataParallel | None = None
        self.optimizers: list[Optimizer] = []
        self.has_scaler = False
        self.refusal: UserError | None = None
        self.steps = 0
        self.averages = 0
        self._begin_step = begin_step
        self._stepping: list[Optimizer] = []  # a stack: one optimizer may call another, as in ZeRO
        self._has_stepped = self._has_ended = False
        self._passes = self._steps_without_ddp = 0

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Observe every DDP module and optimizer of this process inside the `with` block."""
        forward, scaled_step = DistributedDataParallel.forward, torch.amp.GradScaler.step
        uncompiled: Any = torch.compiler.disable  # the script may compile DDP or the optimizer
        before_forward = uncompiled(self._before_forward)

        @wraps(forward)
        def watched_forward(ddp: DistributedDataParallel, *args: Any, **kwargs: Any) -> Any:
            if torch.is_grad_enabled():
                before_forward(ddp)
            return forward(ddp, *args, **kwargs)

        @wraps(scaled_step)
        def watched_step(scaler: torch.amp.GradScaler, *args: Any, **kwargs: Any) -> Any:
            # Count skipped steps too: without DDP, the scaler may skip a step on only one worker.
            result = scaled_step(scaler, *args, **kwargs)
            self.has_scaler |= scaler.is_enabled()
            self._has_stepped |= bool(self.optimizers)
            return result

        with (
            patch.object(DistributedDataParallel, "forward", watched_forward),
            patch.object(torch.amp.GradScaler, "step", watched_step),
            register_optimizer_step_pre_hook(uncompiled(self._before_step)),
            register_optimizer_step_post_hook(uncompiled(self._after_step)),
        ):
            yield

    def _before_forward(self, ddp: DistributedDataParallel) -> None:
        """Count a forward pass of `ddp`, and begin a new step if the optimizer has stepped."""
        if self._has_ended:  # the script has caught `Ended`
            raise Ended
        if self.ddp is not None and ddp is not self.ddp:
            self._refuse(
                "profile measures the training of one model, but the script trains several, each"
                " with a separate DistributedDataParallel. Put them into one module with one DDP,"
                " or time a step on one machine and give that to `decentral plan`"
            )
        if has_hook(ddp):
            self._refuse(
                "profile compares DDP with quantized gradients, but this script already calls"
                " decentral.compress_gradients; remove that call for the measurement"
            )
        self.ddp = ddp
        self._passes += 1
        if self._passes > MAX_PASSES:
            self._refuse(
                "profile counts the steps of a torch.optim.Optimizer, but the script has taken none"
                f" in {MAX_PASSES} forward passes. decentral needs such an optimizer too"
            )
        if self._has_stepped:
            self._next_step()
        self.averages += ddp.require_backward_grad_sync

    def _next_step(self) -> None:
        """Count a completed step and call `begin_step`. Stop the script if that returns False."""
        self._passes = 0
        self.steps += 1
        try:
            should_continue = self._begin_step(self)
        except UserError as error:
            self.refusal = error
            should_continue = False
        if not should_continue:
            self._has_ended = True
            raise Ended
        self._has_stepped = False  # reset last: `begin_step` may step temporary optimizers

    def _before_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Record that `optimizer` starts a step. Stop the script if it already uses `wrap`."""
        if isinstance(optimizer, AveragingOptimizer):
            self._refuse(
                "profile measures a script that trains with DDP, but this one averages with"
                " decentral already; remove `wrap` or `Average` for the measurement"
            )
        self._stepping.append(optimizer)

    def _after_step(self, optimizer: Optimizer, *_: Any) -> None:
        """Record a completed optimizer step. Stop the script if it trains without DDP."""
        self._stepping.pop()
        if self._stepping:
            return
        if self.ddp is not None:
            self._has_stepped = True
            if optimizer not in self.optimizers and _trains(optimizer, self.ddp):
                self.optimizers.append(optimizer)
            return
        # `wrap` probes optimizers with steps on plain tensors, which are not training steps.
        self._steps_without_ddp += any(
            isinstance(p, torch.nn.Parameter) for p in _parameters(optimizer)
        )
        if _is_sharded(optimizer):
            self._refuse(
                "profile cannot measure a model that FSDP or tensor parallelism shards, because no"
                " machine can take a step without the others. Time a step on one machine, and give"
                " that to `decentral plan --hosts`, which prints the lines for such a model"
            )
        if self._steps_without_ddp == MAX_STEPS_WITHOUT_DDP:
            self._refuse(
                "profile measures a script that trains with DistributedDataParallel, but this one"
                f" has taken {MAX_STEPS_WITHOUT_DDP} steps without a forward pass of it. Call the"
                " model that DDP returns. Without GPUs, the Trainer needs use_cpu=True for DDP, and"
                " Accelerate cpu=True"
            )

    def _refuse(self, reason: str) -> None:
        """Stop the script, and keep the first `reason` as the error to report."""
        self.refusal = self.refusal or UserError(reason)
        self._has_ended = True
        raise Ended


def _parameters(optimizer: Optimizer) -> list[torch.Tensor]:
    return [p for group in optimizer.param_groups for p in group["params"]]


def _trains(optimizer: Optimizer, model: torch.nn.Module) -> bool:
    """Return whether `optimizer` updates any parameter of `model`."""
    return not {*model.parameters()}.isdisjoint(_parameters(optimizer))


def _is_sharded(optimizer: Optimizer) -> bool:
    """Return whether `optimizer` has parameters of `fully_shard`, tensor parallelism or FSDP1."""
    parameters = _parameters(optimizer)
    return any(isinstance(p, DTensor) or hasattr(p, "_fsdp_flattened") for p in parameters)
