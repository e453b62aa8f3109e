"""The optimizer that `wrap` returns. It presents a `Strategy` to the user's training loop."""

import sys
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any, cast

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.utils.messages import warn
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


def _uncompiled[F: Callable[..., Any]](function: F) -> F:
    """Apply `torch.compiler.disable`, and keep the function's type."""
    return cast(F, torch.compiler.disable(function))


class AveragingOptimizer(torch.optim.Optimizer):
    """An optimizer that takes a local step with your optimizers, and averages as the method says.

    It shares its `param_groups` with your optimizers, so learning rate schedulers work as before.

    In a step that averages gradients, as with `parallel_sgd`, they hold the mean of all workers
    when `backward()` returns, as under DDP. If one worker's gradient is not finite, all see NaN. A
    loop that steps anyway gets the mean of the other workers, or skips the update with a warning if
    it has clipped or accumulated in between.

    If a GradScaler finds an infinity in a step without an exchange, this worker leaves its model
    unchanged, and the step still counts. In the first step and in steps with an exchange, all
    workers skip the step; they all-reduce one number to agree on that.
    """

    def __init__(self, strategy: Peers | SiteStrategy, ddp: DataParallel):
        self.strategy = strategy
        # Exactly one of these is set. Some methods exist only for peers, or only for a site.
        self.peers = strategy if isinstance(strategy, Peers) else None
        self.site = strategy if isinstance(strategy, SiteStrategy) else None
        self._follow_ddp(ddp)
        self._optimizers = strategy.optimizers
        self._mean: Mean | None = None  # of the outermost `averaged`
        self._pending: tuple[float | Tensor, int] | None = None  # see `add_batch`
        self._has_warned_of_changes = False
        self._is_initialized = False
        super().__init__(self._optimizers.param_groups, {})
        self._is_initialized = True
        self.defaults = self._optimizers.defaults
        if any(PREFIX + PROGRESS in state for state in self._optimizers.state.values()):
            strategy.resume(super().state_dict())

    def checkpoint_peers(self) -> Peers:
        """Return the `Peers` object through which checkpoints are saved and loaded.

        Raises:
            UserError: If this worker is a site, whose model is stored in the bucket instead.
        """
        if self.peers is None:
            raise UserError(IN_BUCKET)
        return self.peers

    @property
    def steps(self) -> int:
        """The number of completed steps, without those that a GradScaler made all workers skip."""
        return self.strategy.steps

    @property
    def period(self) -> int | None:
        """The current number of steps between global averages, or None if it is not fixed."""
        return self.strategy.period

    @property
    def bytes_sent(self) -> int:
        """The number of bytes that this process has sent to other workers for the method."""
        return self.strategy.bytes_sent

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether `step` handles scaled gradients itself: True, unless Lightning is the caller.

        True makes a GradScaler call `step` on every worker, even after an overflow. Lightning would
        refuse to clip gradients if it read True. `step` accepts scaled and unscaled gradients, so
        both answers are safe.
        """
        package = sys._getframe(1).f_globals.get("__name__", "").partition(".")[0]
        return package not in ("lightning", "lightning_fabric", "pytorch_lightning")

    def confine_ddp(self) -> None:
        """Stop a DDP module that was created after `wrap` from averaging gradients across workers.

        All workers must call this.
        """
        ddp = DataParallel(self.strategy.model.module, self.strategy.replica_groups)
        ddp.confine(self.peers is not None and self.peers.gradients.is_due)
        self._follow_ddp(ddp)

    def _follow_ddp(self, ddp: DataParallel) -> None:
        self._ddp = ddp
        if self.peers is not None:
            self.peers.gradients.deferrals["ddp"] = ddp.is_in_no_sync

    def follow_loop(self) -> None:
        """Declare that the training loop steps the user's original optimizers itself from now on.

        `step` then only exchanges with the other workers.
        """
        if self.peers is not None and self.peers.algorithm.ddp_warmup is not None:
            raise UserError(
                "does not work if the loop steps several optimizers separately;"
                " use one optimizer, or remove it",
                "ddp_recipe",
            )
        self._optimizers.are_stepped_by_loop = True
        self._optimizers.expect_steps()
        self.strategy.start_early()  # the first `step` is too late to see the initial weights

    def add_batch(self, loss: float | Tensor = 0.0, tokens: int = 0) -> None:
        """Accumulate a batch's loss and token count for the next `step`.

        This is for trainers, which call `step` without arguments.
        """
        total_loss, total_tokens = self._pending or (0.0, 0)
        loss = loss.detach().mean() if isinstance(loss, Tensor) else loss
        self._pending = total_loss + loss, total_tokens + tokens

    @_uncompiled
    @torch.no_grad()
    def step(  # type: ignore[override]
        self,
        closure: Callable[[], float | Tensor] | None = None,
        *,
        loss: float | Tensor | None = None,
        tokens: float | Tensor = 0,
    ) -> float | Tensor | None:
        """Take a step with the gradients from `backward`. All workers must call this.

        `torch.compile` skips this method. To compile the local step, compile your own optimizer's.

        Some methods, such as gossip_cta, average before the local step, so the next step's average
        is already in flight when this returns. If you change the parameters before that step, other
        than by `load_state_dict`, the change counts as part of this worker's local step.

        Args:
            closure: A function that computes the gradients and returns the loss.
            loss: The loss of this step's batch. gossip_aga requires it, or `closure`.
            tokens: With `over`, the number of tokens that this site trained on in this step. Sites
                are weighted by their tokens, or by their steps if any site omits them.

        Returns:
            The loss, if `closure` or `loss` is given.

        Raises:
            PeerError: If an exchange fails. The message names the step and the failed worker.
        """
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
        """Reset the gradients, unless Accelerate is still accumulating them."""
        if not self._optimizers.accumulates:
            super().zero_grad(set_to_none)
            if self.peers is not None:
                self.peers.skipped.count_zero_grad()
                self.peers.gradients.reset()

    @contextmanager
    def no_sync(self) -> Iterator[None]:
        """Keep the gradients of the backward passes in a block local, as DDP's `no_sync` does.

            with optimizer.no_sync():
                for batch in batches[:-1]:
                    loss_of(batch).backward()
            loss_of(batches[-1]).backward()  # averages the sum

        If no backward pass follows the block, `step` averages the gradients. In steps that average
        models, this has no effect.
        """
        reasons = {} if self.peers is None else self.peers.gradients.deferrals
        before = reasons.get("no_sync", lambda: False)
        reasons["no_sync"] = lambda: True
        try:
            yield
        finally:
            reasons["no_sync"] = before

    def average_gradients(self) -> None:
        """Replace each gradient by its mean over all workers, if the method averages gradients.

        `backward()` already does this. You need this method only for gradients that you have
        assigned or modified, or computed inside `no_sync`. Call it on all workers before clipping.
        """
        if self.peers is not None:
            self.peers.gradients.average()

    def rests(self) -> bool:
        """Return whether this worker skips the next step because it is slower than the others.

        With `pace="by_speed"`, call it once in each step of your loop:

            for batch in loader:
                if not optimizer.rests():
                    ...  # compute the gradient
                    optimizer.step()
                if optimizer.steps % 1000 == 0:
                    decentral.save(...)

        All workers count the same steps, but slow workers train in fewer of them. Calls that all
        workers must make, such as `save` or `averaged`, therefore belong outside the condition.
        """
        return self.peers is not None and self.peers.rests()

    def join(self) -> AbstractContextManager[None]:
        """Return a context for a loop in which some workers have more batches than others.

            with optimizer.join():
                for batch in loader:
                    ...
                    optimizer.step()
            with optimizer.averaged():
                evaluate(model)

        A worker that has run out of batches keeps taking part in the averages until all workers
        have run out. All then have the same number of steps. All workers must enter the context.

        Raises:
            UserError: If the method requires a gradient from each worker in each step.
        """
        return nullcontext() if self.peers is None else uneven_inputs.join(self.peers)

    def train(self) -> None:
        """Switch a schedule-free optimizer to training mode. Call this before you train."""
        self._optimizers.set_mode(True)

    def eval(self) -> None:
        """Switch a schedule-free optimizer to evaluation mode, before you evaluate or save.

        `averaged` and `average` do this automatically.
        """
        self._optimizers.set_mode(False)

    def batches(
        self, data: Source, *, scheduler: Scheduler | None = None, same_batch: bool = False
    ) -> Iterator[Any]:
        """Iterate over this site's batches until the run reaches its end. Requires `over`.

        Sites receive different samples, and no sample is used twice in an epoch. After the loop,
        the site has left the run and holds the common model of all sites. The order of the samples
        follows the run's seed, and not the loader's `generator`.

        Args:
            data: A DataLoader over all samples, or a function that returns the batch with a given
                number.
            scheduler: A torch scheduler configured for the total steps of all sites, or a function
                from the completed share of the run (0 to 1) to a factor of the learning rate. It is
                advanced automatically, so do not call its `step`. It restarts from `initial_lr`,
                which overrides a loaded state or a rate that you have set.
            same_batch: Whether all processes of the site receive the same batch, as tensor
                parallelism requires.

        Returns:
            An iterator of batches.

        Raises:
            UserError: If this is not a site, or the run has no `total_steps` or `total_tokens`.
        """
        if self.site is None:
            raise UserError(
                "only sites with a bucket share a job; loop over a DataLoader with a"
                " DistributedSampler"
            )
        return job.batches(self.site, data, scheduler, same_batch)

    @property
    def is_finished(self) -> bool:
        """Whether a run with sites has reached its `total_steps` or `total_tokens`."""
        return self.site is not None and self.site.is_finished

    def close(self) -> None:
        """Contribute this site's remaining steps, and wait until the common model includes them.

        Requires `over`. Call it on each process of the site at the end of the loop. A script that
        ends normally without this call contributes its steps too, but waits at most 30 seconds for
        other sites or an unreachable bucket.

        Raises:
            RunError: If the steps cannot be contributed. The site then keeps its local model, and
                also writes it into the working directory.
        """
        if self.site is None:
            raise UserError(
                "only sites with a bucket need close(); end the training with average()"
            )
        self.site.close()

    def average(self, *copies: Copy) -> None:
        """Replace the model permanently by the mean of the workers' models.

        All workers must call this, usually at the end of training. With `over`, it calls `close`
        first. To continue training with a schedule-free optimizer, call `train` afterwards.

        Args:
            *copies: Further modules or lists of tensors to average, as for `averaged`.
        """
        if self.site is not None:
            self.site.close()
        if self.peers is not None:
            self.peers.catch_up()
        with nullcontext() if self.peers is None else self.peers.taking_mean():
            self.eval()
            Mean(self.strategy, copies)
        self._optimizers.expect_steps()
        if self.peers is not None:
            self.peers.gradients.unwatch()

    @contextmanager
    def averaged(self, *copies: Copy) -> Iterator[None]:
        """Replace the model by the mean of the workers' models for the duration of a block.

        Evaluate or save the model inside the block. The mean includes float buffers, and frozen
        parameters that the loop has modified. All workers must enter, and each gets its local model
        back on exit.

        Args:
            *copies: Modules or lists of tensors outside the model that are averaged too, such as a
                moving average of the weights.
        """
        if self.peers is not None:
            self.peers.catch_up()
        with self._optimizers.evaluating(), self.no_sync():
            outer, mean = self._mean, Mean(self.strategy, copies)
            self._mean = outer or mean
            try:
                yield
                if not self._has_warned_of_changes and mean.has_modified_parameters():
                    self._has_warned_of_changes = True
                    warn(
                        "Parameters were modified inside averaged(), which discards the changes. To"
                        " keep them, call optimizer.average(), modify the model on all workers, and"
                        " call optimizer.restart()."
                    )
            finally:
                self._mean = outer
                mean.undo()

    def unaveraged(self) -> AbstractContextManager[None]:
        """Return a context that restores this worker's local model inside an `averaged` block."""
        return nullcontext() if self._mean is None else self._mean.undone()

    def consensus_distance(self) -> float:
        """Return sqrt((1/n) sum_i ||x_i - xbar||^2) of the models. All workers must call this.

        After a global average it is 0, except for rounding.

        Raises:
            UserError: With `over`, because sites do not know each other's models.
        """
        if self.peers is None:
            raise UserError("sites do not know each other's models; remove it")
        return self.peers.consensus_distance()

    def restart(self) -> None:
        """Reset the method's state, and continue from the model's current weights.

        Call it on all workers after you have loaded other weights during training. Methods with
        `bits` or an outer optimizer notice such a load and restart by themselves. Other methods
        with a state raise a UserError without this call.
        """
        self.strategy.restart()

    @property
    def state(self) -> dict[Tensor, dict[str, Any]]:  # pyright: ignore
        """The per-parameter state of your optimizers, merged with the state of the method.

        The method's tensors are sharded like their parameters. Any tool that saves a torch
        optimizer therefore saves the method's state too.
        """
        return self.strategy.state()

    @state.setter
    def state(self, state: Any) -> None:  # pyright: ignore
        """Ignore the empty state that torch's constructor assigns."""

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # pyright: ignore
        """The current parameter groups of your optimizers."""
        return self._optimizers.param_groups

    @param_groups.setter
    def param_groups(self, groups: Any) -> None:  # pyright: ignore
        """Ignore the empty list that torch's constructor assigns."""

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        """Train more parameters of the model from the next step on. All workers must call this.

        The new parameters take the values of the first worker.
        """
        if self._is_initialized:  # torch's own constructor adds those that are there
            self._optimizers.add_param_group(param_group)

    def state_dict(self) -> dict[str, Any]:
        """Return the state of the optimizers and the method, without the model's."""
        state_dict = super().state_dict()
        add_step_zero(state_dict["state"].values())
        return state_dict | self._optimizers.nested_state()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load the state of the optimizers and the method. Load the model's state separately.

        To resume exactly, each worker loads its own state, and its own model after creating DDP. If
        all load the state of one worker, DiLoCo keeps its step count and outer momentum, while
        gradient tracking resets its state. torch.distributed.checkpoint may need
        `allow_partial_load` to load into an optimizer that has taken a step.

        Args:
            state_dict: The result of `state_dict`. It may come from an optimizer that was not
                wrapped; the method then starts at the current step, from the weights that the model
                has by then.

        Raises:
            UserError: With `over`. A site must load its optimizer's state before `wrap`.
        """
        self.checkpoint_peers().load_state_dict(state_dict)
