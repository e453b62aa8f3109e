"""Decides when a loop's gradients are averaged: as `backward()` returns, or else in `step`."""

import weakref
from collections.abc import Callable
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.core.synchronous import SynchronousReplica
from decentral.network.peer import PeerComm
from decentral.utils.messages import say
from decentral.wrapper.core.backward import BackwardHooks, unwatch
from decentral.wrapper.core.checks import have_same_gradients
from decentral.wrapper.core.model import UserModel, parameters_in
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.peers.mean_gradient import MeanGradient

ACCUMULATING_STEPS = 3  # before the advice to use `no_sync`; one may follow a skipped batch


class Worker(Protocol):
    """The part of `Peers` that `GradientSync` uses."""

    model: UserModel
    optimizers: UserOptimizers
    algorithm: Algorithm
    comm: PeerComm
    is_new: bool

    @property
    def replica(self) -> SynchronousReplica: ...

    @property
    def steps(self) -> int: ...

    def prepare_gradient_average(self) -> None: ...


class GradientSync:
    """Averages the gradients of `worker` in the steps in which its method does so.

    Attributes:
        deferrals: If one of these functions returns True, `backward` leaves the gradients local.
    """

    def __init__(self, worker: Worker):
        self.deferrals: dict[str, Callable[[], bool]] = {}
        self._worker: Worker = weakref.proxy(worker)  # a cycle would keep its connections open
        self._hooks = BackwardHooks(self._notice_backward, self._end_backward)
        self._is_watching = False
        self._have_differed = False
        self._accumulating_steps = 0  # consecutive steps with more than one average
        self.renew()

    @property
    def is_due(self) -> bool:
        """Whether the next step takes the mean of the workers' gradients."""
        return self._worker.replica.rule_at(self._worker.steps).averages_gradients

    @property
    def may_be_equal(self) -> bool:
        """Whether equal gradients may be the result of an average by this or another `wrap`."""
        return self._have_differed or self._hooks.is_replaced_on(self._parameters())

    def renew(self) -> None:
        """Start afresh, because the parameters or the state of the run have changed."""
        worker = self._worker
        self.unwatch()
        is_quantized = worker.algorithm.quantized_bits is not None
        self._mean = MeanGradient(worker.model, worker.optimizers, is_quantized)
        self.watch()

    def watch(self) -> None:
        """Average at the end of each backward pass, if the next step needs the mean."""
        if self.is_due and not self._is_watching:
            self._hooks.watch(self._parameters())
            self._is_watching = True

    def unwatch(self) -> None:
        """Leave the gradients of all backward passes local, until `watch`."""
        self._is_watching = False
        self._worker.replica.has_mean_gradient = False
        unwatch(self._parameters())

    def has_new_parameters(self) -> bool:
        """Return whether a parameter that is not averaged yet has a gradient."""
        averaged = {*self._worker.model.named.values()}
        return any(p.grad is not None and p not in averaged for p in self._parameters())

    @torch.no_grad()
    def average(self, in_backward: bool = False) -> None:
        """Replace each gradient by its mean over all workers, if the next step needs that.

        `in_backward` is True at the end of a backward pass, and False for a call by the user.
        """
        worker = self._worker
        if not self.is_due or worker.optimizers.accumulates or worker.comm.n == 1:
            return
        if worker.replica.has_mean_gradient and not self._mean.are_changed():
            self._mean.hide_overflow(worker.replica)
            return
        worker.prepare_gradient_average()
        worker.replica.step = worker.steps
        with worker.comm.doing("gradients"):
            if worker.is_new and not self._have_differed:
                self._have_differed = not have_same_gradients(worker.model, worker.comm)
            self._mean.average(worker.replica, in_place=in_backward)
        if in_backward:
            self._mean.show_overflow(worker.replica)

    def reset(self) -> None:
        """Record that the loop has discarded the gradients."""
        self._worker.replica.has_mean_gradient = False
        if self._mean.averages:  # no step has taken the mean
            self._worker.replica.errors.clear()
        self._mean.forget()
        if self.is_due:
            self._worker.comm.take_not_finite()
        self.watch()

    def before_step(self, compares: bool) -> None:
        """Average the gradients if they are still local.

        If `compares` is True, verify that averaged gradients are still equal on all workers.
        """
        worker, mean = self._worker, self._mean
        replica = worker.replica
        replica.step = worker.steps
        if worker.comm.n == 1:
            replica.has_mean_gradient = True
        elif not replica.has_mean_gradient or mean.are_replaced():
            mean.average(replica, in_place=False)
        elif compares:
            mean.check_equal(replica)
        mean.before_step(replica)
        self._advise_no_sync(accumulates=mean.averages > 1)
        mean.forget()
        worker.model.begin_step()

    def _advise_no_sync(self, accumulates: bool) -> None:
        """Recommend `no_sync` once, if consecutive steps average more than once each."""
        if self._accumulating_steps == ACCUMULATING_STEPS:
            return
        self._accumulating_steps = self._accumulating_steps + 1 if accumulates else 0
        prints = self._worker.model.replica_groups.is_first_process
        if self._accumulating_steps == ACCUMULATING_STEPS and prints:
            say(
                "Each backward pass sends the gradients, and a step has several. To send them"
                " once, put all passes but the last into `with optimizer.no_sync():`."
            )

    def _parameters(self) -> list[Tensor]:
        return parameters_in(self._worker.optimizers.param_groups)

    def _notice_backward(self) -> None:
        # Averaging an accumulated sum again is correct: the mean of a mean is that mean.
        self._worker.replica.has_mean_gradient = False
        self._mean.release()

    def _end_backward(self) -> None:
        """Average the gradients, unless the loop accumulates them."""
        is_deferred = any(defers() for defers in self.deferrals.values())
        if dist.is_initialized() and not (is_deferred or self._worker.replica.has_mean_gradient):
            self.average(in_backward=True)
