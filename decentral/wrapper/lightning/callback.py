"""The callback for Lightning's Trainer, which wraps the optimizer when training starts."""

import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.utils.data import DataLoader, DistributedSampler, RandomSampler, SequentialSampler

from decentral.errors import UserError
from decentral.utils.messages import warn
from decentral.wrapper.lightning.checkpoints import KEY, Checkpoints, folder_of
from decentral.wrapper.lightning.checks import check_optimizers, check_trainer, check_wrapped, is_a
from decentral.wrapper.lightning.position import DataPosition
from decentral.wrapper.lightning.sigterm import stop_broadcasts
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.site.site import SiteStrategy
from decentral.wrapper.trainers.site_trainer import TrainerJob, not_dealt
from decentral.wrapper.trainers.training import (
    Arguments,
    Training,
    has_user_hook,
    optimizer_was_replaced,
)

if TYPE_CHECKING or find_spec("lightning") or not find_spec("pytorch_lightning"):
    from lightning.pytorch import Callback
else:
    from pytorch_lightning import Callback


class Average(Callback):
    """A callback that averages the workers' models, replacing DDP's gradient averaging.

    Validation and checkpoints use the mean of all workers' models, and the module holds that mean
    after `fit`. The folder `decentral` next to a checkpoint stores the state of every worker, from
    which `trainer.fit(ckpt_path=...)` resumes at the next batch. With `persistent_workers` or a
    loader's own `generator`, the batches may then differ from those of an uninterrupted run. A
    checkpoint that is saved after `fit` or to a URL has only the mean.

    With several optimizers, all their steps in one batch count as one step of the method.
    SIGTERM stops a process after its current batch, and the others when they next communicate.

    With `over`, the sites' shared model takes the place of the mean, and a resumed trainer loads
    its newest version from the bucket. If the run has `total_steps` or `total_tokens`, the callback
    also selects the batches, sets the learning rate and ends training, as `optimizer.batches` does.

    Args:
        algorithm: The method, as in `decentral.wrap`.
        topology: The communication graph, as in `decentral.wrap`.
        **options: The other arguments of `decentral.wrap`. Lightning creates the process group only
            in `fit`, so `mesh` may also be a function that returns the mesh.
    """

    def __init__(
        self,
        algorithm: str | Mapping[str, Any],
        topology: str | Mapping[str, Any] | None = None,
        **options: Any,
    ):
        self._arguments = Arguments.checked(algorithm, topology, options)
        self._replaced = Replaced()
        self._folder_name = None  # name of the folder with the workers' states, from a checkpoint
        self._fit: _Fit | None = None

    @property
    def optimizer(self) -> AveragingOptimizer:
        """The optimizer that `wrap` returned, with statistics such as `bytes_sent`.

        Raises:
            AttributeError: If training has not started.
        """
        if self._fit is None:
            raise AttributeError("Average has an optimizer once the training has started")
        return self._fit.training.optimizer

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Reset the callback and validate the Trainer's settings, if `stage` is "fit"."""
        if stage != "fit":
            return
        self._replaced.release()
        self._fit = self._folder_name = None
        check_trainer(trainer, self._arguments.is_site)
        if not self._arguments.is_site:
            stop_broadcasts(trainer, self._replaced)

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        """Read from `checkpoint` the name of the folder that holds the workers' states."""
        self._folder_name = checkpoint.get(KEY)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Wrap the optimizers, and restore the workers' states if resuming."""
        check_optimizers(trainer, pl_module)
        self._fit = _Fit(self._arguments, trainer, self._replaced, self._folder_name)

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        """Count the tokens in `batch`, if this is a site of a run with a fixed length."""
        assert self._fit is not None, "the training has started"
        self._fit.begin_batch(batch)

    def on_train_batch_end(
        self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int
    ) -> None:
        """Finish the training step, if an optimizer has stepped in this batch."""
        assert self._fit is not None, "the training has started"
        self._fit.end_batch()

    def teardown(self, trainer: Any, pl_module: Any, stage: str) -> None:
        """Restore the Lightning methods that this callback has overridden."""
        self._replaced.release()

    def __getstate__(self) -> dict[str, Any]:
        """Return the state to pickle for new processes, without that of the last `trainer.fit`."""
        return vars(self) | {"_replaced": Replaced(), "_fit": None}


class _Fit:
    """The state of one call of `trainer.fit`.

    The trainer keeps the user's optimizers, for its schedulers and other callbacks, but their steps
    are routed through the wrapped optimizer.

    `arguments` are those for `decentral.wrap`. `folder_name` is the folder of the workers' states
    that a resumed checkpoint names.
    """

    def __init__(
        self, arguments: Arguments, trainer: Any, replaced: Replaced, folder_name: str | None
    ):
        self._trainer = trainer
        strategy = trainer.strategy
        module = trainer.lightning_module
        self._optimizers = optimizers = [*trainer.optimizers]
        steps = trainer.estimated_stepping_batches
        self._steps = math.inf if steps < 0 else steps
        folder = folder_of(trainer.ckpt_path, folder_name)
        self.training = training = Training(
            arguments, module, optimizers, trainer.global_step, self._steps, folder
        )
        check_wrapped(training.optimizer, module, len(optimizers))
        self._is_in_step = self._has_stepped = False
        self._hooks = [each.register_step_pre_hook(self._on_optimizer_step) for each in optimizers]
        self._follows_loop = len(optimizers) > 1
        if self._follows_loop:
            training.optimizer.follow_loop()
        else:
            replaced.add(strategy, "optimizer_state", lambda get, _: get(training.optimizer))
        replaced.add(strategy, "optimizer_step", self._step)
        replaced.add(strategy, "pre_backward", self._before_backward)
        replaced.add(trainer.fit_loop.epoch_loop.val_loop, "run", self._validate)
        # These two methods run the hooks of all callbacks, including those before `Average`.
        replaced.add(trainer.fit_loop, "on_advance_end", self._end_epoch)
        replaced.add(trainer.fit_loop, "on_run_end", self._end)
        others: dict[str, Any] = {}
        if (scaler := getattr(trainer.precision_plugin, "scaler", None)) is not None:
            others["scaler"] = scaler
        if training.site is None:
            others["data"] = DataPosition(trainer, replaced)
        training.restore(others)
        self._checkpoints = Checkpoints(trainer, training, replaced, self._averaged, others)
        self._job: TrainerJob | None = None
        if training.site is not None and training.site.has_end:
            self._follow_job(training.site, replaced)
        training.optimizer.train()

    # Training steps.

    def begin_batch(self, batch: Any) -> None:
        """Count the tokens in `batch`, if this is a site of a run with a fixed length."""
        if self._job is not None:
            self.training.optimizer.add_batch(tokens=self._job.tokens_in(batch))

    def _before_backward(self, pre_backward: Callable[[Tensor], None], loss: Tensor) -> None:
        """Record `loss` for the next optimizer step, then call Lightning's `pre_backward`."""
        self.training.optimizer.add_batch(loss)  # the loss is not yet scaled by a GradScaler
        pre_backward(loss)

    def _step(self, step: Callable[..., Any], optimizer: Any, *args: Any, **kwargs: Any) -> Any:
        """Call `step`, Lightning's original `optimizer_step`, with the wrapped optimizer.

        If the user has several optimizers, `optimizer` is passed on unchanged instead.
        """
        if optimizer not in self._optimizers:
            raise optimizer_was_replaced()
        self._is_in_step = self._has_stepped = True
        try:
            return step(
                optimizer if self._follows_loop else self.training.optimizer, *args, **kwargs
            )
        finally:
            self._is_in_step = False

    def _on_optimizer_step(self, *_: Any) -> None:
        """Check a step of a user's optimizer, as its step pre-hook.

        With several optimizers, record that a step took place. With a single optimizer, raise
        UserError if the step bypasses Lightning, because the workers would then not average.
        """
        if self._follows_loop:
            self._has_stepped = True
        elif not self._is_in_step:
            raise UserError(
                "a step of the optimizer must go through Lightning, or the workers would not"
                " average; call step on what self.optimizers() returns, without"
                " use_pl_optimizer=False"
            )

    def end_batch(self) -> None:
        """Finish the training step, if an optimizer has stepped in this batch.

        With several optimizers, the workers average here. On a site of a run with a fixed length,
        this also sets the next learning rate, and stops the trainer when the run is over.
        """
        if [*self._trainer.optimizers] != self._optimizers:
            raise optimizer_was_replaced()
        has_stepped, self._has_stepped = self._has_stepped, False
        if not has_stepped:
            return
        if self._follows_loop:
            self.training.optimizer.step()
        self.training.end_step()
        if self._job is not None:
            for follower in self._job.followers:
                follower.check_untouched()
            self._trainer.should_stop |= not self._job.follow_run()

    def _end(self, run_hooks: Callable[[], None]) -> None:
        """Average the models at the end of `fit`, and then run the `on_train_end` hooks."""
        for hook in self._hooks:
            hook.remove()
        if self._job and not (self.training.optimizer.is_finished or self._trainer.should_stop):
            warn(
                "This trainer has reached its own max_steps or max_epochs, but the run is not over."
                " To continue, start it again without ckpt_path."
            )
        self.training.end(copies=self._copies)
        run_hooks()
        self._checkpoints.sync_with_rank_zero()

    # Hooks that run with the averaged model.

    def _validate(self, run: Callable[[], Any]) -> Any:
        """Call `run`, Lightning's validation loop, with the mean of all workers' models."""
        with self._averaged():
            return run()

    def _end_epoch(self, run_hooks: Callable[[], None]) -> None:
        """Run the `on_train_epoch_end` hooks by calling `run_hooks`.

        If a user's hook or ModelPruning may use the weights, the hooks see the averaged model.
        """
        callbacks = self._trainer.callbacks
        owners = [self._trainer.lightning_module, *callbacks]
        uses_weights = has_user_hook(owners, "on_train_epoch_end") or any(
            is_a(callback, "ModelPruning") for callback in callbacks
        )
        with self._averaged() if uses_weights else nullcontext():
            run_hooks()

    def _averaged(self) -> AbstractContextManager[None]:
        trainer = self._trainer
        loop = trainer.fit_loop
        is_over = (
            (trainer.should_stop and loop._can_stop_early)
            or 0 <= trainer.max_steps <= trainer.global_step
            or (trainer.current_epoch + 1 == trainer.max_epochs and trainer.is_last_batch)
        )
        return self.training.averaged(is_over, self._copies)

    @property
    def _copies(self) -> list[Any]:
        """The models of WeightAveraging callbacks, which are also averaged over the workers.

        The list is empty when training across sites.
        """
        averaging = [each for each in self._trainer.callbacks if is_a(each, "WeightAveraging")]
        return [] if self.training.site else [each._average_model for each in averaging]

    # Runs through a bucket with `total_steps` or `total_tokens`.

    def _follow_job(self, site: SiteStrategy, replaced: Replaced) -> None:
        """Make the trainer take its batches, learning rate and end from the multi-site run."""
        trainer = self._trainer
        configs = trainer.lr_scheduler_configs
        is_automatic = trainer.lightning_module.automatic_optimization
        if is_automatic and any((c.interval, c.frequency) != ("step", 1) for c in configs):
            raise UserError(
                "the learning rate follows the steps of all sites, but a scheduler counts epochs or"
                ' has a frequency; configure it to run at every step, with "interval": "step"'
            )
        if configs and self._steps == math.inf:
            raise UserError("a schedule needs the steps of all sites; set Trainer(max_steps=...)")
        schedulers = [config.scheduler for config in configs]
        self._job = job = TrainerJob(site, self._steps, "Trainer(max_steps={})", schedulers)
        loader = trainer.train_dataloader
        plain = DistributedSampler, RandomSampler, SequentialSampler
        if not isinstance(loader, DataLoader):
            raise not_dealt("is not one DataLoader")
        if loader.batch_size is None or type(loader.sampler) not in plain:
            raise not_dealt(f"has a {type(loader.batch_sampler or loader.sampler).__name__}")
        batches = job.batches(loader, loader.batch_size)

        def assigned_batches(fetcher: Any) -> Iterator[tuple[Any, int, int]]:
            while fetcher.fetched < fetcher.length:
                yield next(batches), fetcher.fetched, 0

        def begin_epoch(begin: Callable[[Any], None], fetcher: Any) -> None:
            begin(fetcher)
            fetcher.iterator = assigned_batches(fetcher)

        replaced.add(trainer.fit_loop.epoch_loop, "on_run_start", begin_epoch)
        replaced.add(trainer.fit_loop.epoch_loop, "update_lr_schedulers", lambda *_, **__: None)
        trainer.should_stop |= not job.follow_run()
