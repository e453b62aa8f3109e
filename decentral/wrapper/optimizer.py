"""The optimizer that `wrap` returns. It is what the user's loop sees of a `Strategy`."""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.wrapper.core.ddp import DataParallel
from decentral.wrapper.core.loaders import Source
from decentral.wrapper.core.mean import Copy, Mean
from decentral.wrapper.core.state import PREFIX, PROGRESS, add_step_zero
from decentral.wrapper.core.strategy import GradScaling
from decentral.wrapper.peers import uneven_inputs
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.site import job
from decentral.wrapper.site.schedule import Scheduler
from decentral.wrapper.site.site import IN_BUCKET, SiteStrategy

log = logging.getLogger(__name__)


class AveragingOptimizer(torch.optim.Optimizer):
    """Runs a step of the method in each `step`, with the user's optimizers for the local part.

    It shares its `param_groups` with these, so learning rate schedulers work as before.

    If a GradScaler finds an infinity in a step without an exchange, this worker leaves its model as
    it is, and the step counts. In the first step and in those with an exchange, all workers skip
    the step; to agree on that, they all-reduce one number.
    """

    def __init__(self, strategy: Peers | SiteStrategy, ddp: DataParallel):
        self.strategy = strategy
        # Exactly one of these is set. Some methods exist only for peers, or only for a site.
        self.peers = strategy if isinstance(strategy, Peers) else None
        self.site = strategy if isinstance(strategy, SiteStrategy) else None
        self._ddp = ddp
        self._optimizers = strategy.optimizers
        self._mean: Mean | None = None  # of the outermost `averaged`
        self._pending: tuple[float | Tensor, int] | None = None  # see `add_batch`
        self._has_warned_of_changes = False
        self._is_stepped = False  # whether the loop has called `step`
        self._is_initialized = False
        super().__init__(self._optimizers.param_groups, {})
        self._is_initialized = True
        self.defaults = self._optimizers.defaults
        if any(PREFIX + PROGRESS in state for state in self._optimizers.state.values()):
            strategy.resume(super().state_dict())

    def checkpoint_peers(self) -> Peers:
        """Return the strategy for saving or loading. Raises UserError for a site."""
        if self.peers is None:
            raise UserError(IN_BUCKET)
        return self.peers

    @property
    def steps(self) -> int:
        """Finished steps. Those that a GradScaler lets all workers skip do not count."""
        return self.strategy.steps

    @property
    def period(self) -> int | None:
        """Steps between global averages at present, or None if there is no fixed number."""
        return self.strategy.period

    @property
    def bytes_sent(self) -> int:
        """Bytes that this process has sent to other workers for the method."""
        return self.strategy.bytes_sent

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """True for a GradScaler, so that it calls `step` on every worker, also after an infinity.

        Lightning reads the same attribute to learn whether it must not unscale gradients, and then
        refuses to clip them. `step` takes them scaled or unscaled, so for Lightning it is False.
        """
        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        return package not in ("lightning", "lightning_fabric", "pytorch_lightning")

    def confine_ddp(self) -> None:
        """Keep a DDP that has come after `wrap` inside this worker. All must call this."""
        self._ddp = DataParallel(self.strategy.model.module, self.strategy.replica_groups)
        self._ddp.confine()

    def follow_loop(self) -> None:
        """From now on the loop itself steps the user's optimizers, and `step` only exchanges."""
        self._optimizers.are_stepped_by_loop = True
        self._optimizers.expect_steps()
        self.strategy.start()  # the first `step` comes too late to see the initial weights

    def add_batch(self, loss: float | Tensor = 0.0, tokens: int = 0) -> None:
        """Add a batch's loss and tokens to the next `step`, which a trainer calls without them."""
        total_loss, total_tokens = self._pending or (0.0, 0)
        loss = loss.detach().mean() if isinstance(loss, Tensor) else loss
        self._pending = total_loss + loss, total_tokens + tokens

    @torch.no_grad()
    def step(  # type: ignore[override]
        self,
        closure: Callable[[], float | Tensor] | None = None,
        *,
        loss: float | Tensor | None = None,
        tokens: float | Tensor = 0,
    ) -> float | Tensor | None:
        """Take a step with the gradient that `backward` has left. All workers must call this.

        Some methods average before the local step (gossip_cta). The average for the next step is
        then in flight when this returns. If you change the parameters before that step, other than
        by `load_state_dict`, the change counts as this worker's own part of it.

        loss: of this step's batch; gossip_aga needs it. `closure` computes and returns it.
        tokens: that this site has trained on in this step, with `over`. Sites with more count for
            more. If a site does not tell them, all count by their steps.

        Raises PeerError, with the step and the worker that failed, if an exchange fails.
        """
        if not self._is_stepped:
            self._is_stepped = True
            self._optimizers.expect_steps()
        if self.site is None and (isinstance(tokens, Tensor) or tokens):
            raise UserError(
                "only sites with a bucket count by their tokens; remove tokens= from step"
            )
        if self._optimizers.accumulates:
            return None
        self.strategy.check_ready()
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        if self.strategy.initialize_state():
            return loss
        if self._pending is not None:
            (loss, tokens), self._pending = self._pending, None
        self._ddp.check()
        self.strategy.step(loss, tokens, self._grad_scaling())
        return loss

    def _grad_scaling(self) -> GradScaling | None:
        """Read the attributes that a GradScaler sets while it calls `step`."""
        found_inf = getattr(self, "found_inf", None)
        if found_inf is None:
            return None
        return GradScaling(bool(found_inf > 0), getattr(self, "grad_scale", None))

    def zero_grad(self, set_to_none: bool = True) -> None:
        if not self._optimizers.accumulates:
            super().zero_grad(set_to_none)

    def average_gradients(self) -> None:
        """Replace each gradient by its mean over all workers, if the method averages gradients.

        All workers must call this before they clip or read the gradients of `parallel_sgd`:

            loss.backward()
            optimizer.average_gradients()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()

        With a GradScaler, call `scaler.unscale_(optimizer)` first. `step` does not average again,
        unless there was another `backward`. With other methods this does nothing.
        """
        if self.peers is not None:
            self.peers.average_gradients()

    def rests(self) -> bool:
        """Whether this worker skips the coming step, because it is slower than the others.

        With `pace="by_speed"`, call it once in each step of your loop:

            for batch in loader:
                if not optimizer.rests():
                    ...  # compute the gradient
                    optimizer.step()
                if optimizer.steps % 1000 == 0:
                    decentral.save(...)

        All workers have the same number of steps, and the slow ones train in fewer of them. So what
        all workers must call, such as `save` or `averaged`, belongs outside of the condition.
        """
        return self.peers is not None and self.peers.rests()

    def join(self) -> AbstractContextManager[None]:
        """Put the loop over the batches inside, if some workers may have more batches than others.

            with optimizer.join():
                for batch in loader:
                    ...
                    optimizer.step()
            with optimizer.averaged():
                evaluate(model)

        A worker that has run out of batches takes part in the averages, with its model as it is,
        until all have run out. Then all have the same number of steps. All workers must enter.

        Raises UserError if the method needs a gradient of each worker in each step.
        """
        return nullcontext() if self.peers is None else uneven_inputs.join(self.peers)

    def train(self) -> None:
        """Call this before you train with a schedule-free optimizer."""
        self._optimizers.set_mode(True)

    def eval(self) -> None:
        """Call this before you evaluate or save the model of a schedule-free optimizer.

        `averaged` and `average` do so themselves.
        """
        self._optimizers.set_mode(False)

    def batches(
        self, data: Source, *, scheduler: Scheduler | None = None, same_batch: bool = False
    ) -> Iterator[Any]:
        """With `over`: this site's batches, until all sites together have reached the run's end.

        Sites get different samples, none twice in an epoch. After the loop, the site has left the
        run, and the model is that of all sites.

        data: a DataLoader over all samples, or a function that makes the batch of a number.
        scheduler: one of torch that is made for the steps of all sites together, or a function from
            the share of the run that is done, 0 to 1, to a factor of the learning rate. It follows
            the run, so do not call its `step`.
        same_batch: whether all processes of the site get the same batch, for tensor parallelism.
        """
        if self.site is None:
            raise UserError(
                "only sites with a bucket share a job; loop over a DataLoader with a"
                " DistributedSampler"
            )
        return job.batches(self.site, data, scheduler, same_batch)

    @property
    def is_finished(self) -> bool:
        """With `over`: whether the run has reached its `total_steps` or `total_tokens`."""
        return self.site is not None and self.site.is_finished

    def close(self) -> None:
        """With `over`: contribute what is left, and wait until the model of all sites has it.

        Call it at the end of the loop, on each process of the site. If the site's work cannot get
        in, it keeps its own model, writes that into the working directory, and raises RunError.
        """
        if self.site is None:
            raise UserError(
                "only sites with a bucket need close(); end the training with average()"
            )
        self.site.close()

    def average(self, *copies: Copy) -> None:
        """Replace the model by the mean of the workers' models, as `averaged` does, and keep it.

        Do this at the end of the training. All workers must call it. To train on with a
        schedule-free optimizer, call `train` first. With `over`, it calls `close` first.
        """
        if self.site is not None:
            self.site.close()
        self.eval()
        Mean(self.strategy, copies)

    @contextmanager
    def averaged(self, *copies: Copy) -> Iterator[None]:
        """Inside, the model is the mean of the workers' models, with float buffers and with frozen
        parameters that the loop has changed.

        Evaluate or save it there. All workers must enter; each gets its own model back at the end.

        copies: modules or lists of tensors outside the model that get their mean too, such as a
            moving average of the weights.
        """
        with self._optimizers.evaluating():
            outer, mean = self._mean, Mean(self.strategy, copies)
            self._mean = outer or mean
            try:
                yield
                if not self._has_warned_of_changes and mean.has_modified_parameters():
                    self._has_warned_of_changes = True
                    log.warning(
                        "Parameters were modified inside averaged(), which discards the changes. To"
                        " keep them, call optimizer.average(), modify the model on all workers, and"
                        " call optimizer.restart()."
                    )
            finally:
                self._mean = outer
                mean.undo()

    def unaveraged(self) -> AbstractContextManager[None]:
        """Inside, the worker has its own model, also within `averaged`."""
        return nullcontext() if self._mean is None else self._mean.undone()

    def consensus_distance(self) -> float:
        """sqrt((1/n) sum_i ||x_i - xbar||^2) of the present models. All workers must call this.

        After a global average it is 0, except for rounding.
        """
        if self.peers is None:
            raise UserError("sites do not know each other's models; remove it")
        return self.peers.consensus_distance()

    def restart(self) -> None:
        """Forget all that the method remembers, and go on from the model's present weights.

        Call it on all workers, after you have loaded other weights during training.
        """
        self.strategy.restart()

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:  # pyright: ignore
        """What the optimizers and the method remember, by parameter and sharded like it.

        So whatever saves an optimizer of torch saves all of it.
        """
        return self.strategy.state()

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore
        """Does nothing: torch's own constructor sets an empty state."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # pyright: ignore
        """Those of the user's optimizers, also after these have new ones."""
        return self._optimizers.param_groups

    @param_groups.setter
    def param_groups(self, groups: Any) -> None:  # pyright: ignore
        """Does nothing, for the same reason."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters of the model from the next step on. All workers must call this."""
        if self._is_initialized:  # torch's own constructor adds those that are there
            self._optimizers.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        state_dict = super().state_dict()
        add_step_zero(state_dict["state"].values())
        return state_dict | self._optimizers.nested_state()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Go on from a `state_dict`. Load the model's separately.

        It may be that of an optimizer that was not wrapped: the method then starts at the present
        step, from the weights that the model has by then.
        """
        self.checkpoint_peers().load_state_dict(state_dict)
