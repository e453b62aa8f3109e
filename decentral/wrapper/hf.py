"""A callback that adds decentral to the Trainer of transformers.

    trainer = Trainer(model, args, train_dataset=data, callbacks=[Average("diloco", period=100)])
    trainer.train()

Start the script with torchrun. Each process is a worker, unless `mesh` or `over` groups several.
"""

import inspect
import shutil
from collections.abc import Callable, Iterator, Mapping
from os import PathLike
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from decentral.errors import UserError, set_existing
from decentral.utils.messages import warn
from decentral.wrapper.accelerated import disable_accelerator_hooks
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.folder import FOLDER
from decentral.wrapper.trainers.site_trainer import TrainerJob, not_dealt
from decentral.wrapper.trainers.training import (
    Arguments,
    Training,
    has_user_hook,
    optimizer_was_replaced,
)
from decentral.wrapper.trainers.trl_metrics import LocalMetrics


class Average(TrainerCallback):
    """Averages the workers' models with a chosen method, instead of their gradients at every step.

    Evaluations and checkpoints use the mean of all models. The trainer's final model is also the
    mean, unless `load_best_model_at_end` selects a better one. The folder `decentral` in each
    checkpoint holds the state of every worker, from which
    `trainer.train(resume_from_checkpoint=...)` continues.

    With `over`, the common model of all sites takes the place of the mean, and a resumed trainer
    loads the latest one from the bucket. If the run has `total_steps` or `total_tokens`, it also
    assigns the batches, sets the learning rate and ends the training, as `optimizer.batches` does.
    `global_step`, `save_steps` and `eval_steps` count only this site's steps.

    Args:
        algorithm: The method, as for `decentral.wrap`.
        topology: The graph of neighbours, as for `decentral.wrap`.
        **options: Other arguments of `decentral.wrap`. `mesh` may also be a function that returns
            the mesh. `ddp_warmup` may also be a share of the trainer's steps, by default 0.1.

    Raises:
        UserError: If `pace` is "by_speed", because a trainer cannot skip steps.
    """

    _training: Training  # set when training begins
    _trainer: Trainer
    _optimizer: Any  # the trainer's

    def __init__(
        self,
        algorithm: str | Mapping[str, Any],
        topology: str | Mapping[str, Any] | None = None,
        **options: Any,
    ):
        self._arguments = Arguments.checked(algorithm, topology, options)
        self._last = _AfterOthers(self)
        self._replaced = Replaced()
        self._job: TrainerJob | None = None
        self._local_metrics: LocalMetrics | None = None

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        optimizer: Any,
        **others: Any,
    ) -> None:
        """Wrap the trainer's optimizer, restore a resumed run's state, and patch the trainer."""
        trainer, checkpoint = _find_trainer()
        handler = trainer.callback_handler
        # The hooks of all other callbacks run between those of `self` and those of `_last`.
        between = [each for each in handler.callbacks if each not in (self, self._last)]
        set_existing(handler, callbacks=[self, *between, self._last])
        self._replaced.release()  # of a training that has ended with an error
        self._trainer, self._job, self._local_metrics = trainer, None, None
        if state.global_step and checkpoint is None:
            raise UserError(
                "Average must know the checkpoint from which the trainer resumes, but it begins at"
                f" step {state.global_step} without one; use train(resume_from_checkpoint=PATH)"
            )
        folder = None if checkpoint is None else checkpoint / FOLDER
        disable_accelerator_hooks(trainer.accelerator)
        self._optimizer = trainer.optimizer
        inner = optimizer.optimizer  # `optimizer` is that of Accelerate, around torch's
        steps = state.global_step, state.max_steps
        self._training = training = Training(self._arguments, model, [inner], *steps, folder)
        if training.optimizer is not inner:
            # Accelerate caches the step function of its optimizer, so initialize it again.
            optimizer.__init__(training.optimizer, device_placement=False, scaler=optimizer.scaler)
        training.restore(self._local_objects)
        # The trainer sets the random states again, from a file that another machine may have.
        has_file = checkpoint and (checkpoint / f"rng_state_{args.process_index}.pth").exists()
        if training.states is not None and training.has_others and not has_file:
            trainer._save_rng_state(str(checkpoint))
        if training.has_others:
            self._local_metrics = LocalMetrics.of(trainer, self._replaced)
            for name in ("get_batch_samples", "training_step"):
                self._replaced.add(trainer, name, self._with_local_token_count)
        self._replaced.add(trainer, "training_step", self._step)
        for name in ("evaluate", "predict"):  # which callbacks may call at any time
            self._replaced.add(trainer, name, self._with_mean)
        if training.site is not None and training.site.has_end:
            setting, schedulers = "TrainingArguments(max_steps={})", [trainer.lr_scheduler]
            self._job = TrainerJob(training.site, state.max_steps, setting, schedulers)
            self._deal_batches(self._job, others["train_dataloader"])
            control.should_training_stop |= not self._job.follow_run()

    def _with_local_token_count(self, call: Callable[..., Any], *more: Any, **named: Any) -> Any:
        """Run a trainer method, `call`, with `average_tokens_across_devices` turned off.

        The loss is then normalized by this process's token count, which needs no collective. A
        step that averages gradients keeps the trainer's setting, and so equals a step under DDP.
        """
        peers = self._training.optimizer.peers
        if peers is not None and peers.gradients.is_due:
            return call(*more, **named)
        args = self._trainer.args
        before = args.average_tokens_across_devices
        args.average_tokens_across_devices = False
        try:
            return call(*more, **named)
        finally:
            args.average_tokens_across_devices = before

    def _with_mean(self, call: Callable[..., Any], *more: Any, **named: Any) -> Any:
        with self._training.averaged(is_over=False, copies=()):
            return call(*more, **named)

    @property
    def _local_objects(self) -> dict[str, Any]:
        """The per-worker objects to checkpoint, by name: the gradient scaler, if there is one."""
        scaler = self._trainer.accelerator.scaler
        return {} if scaler is None else {"scaler": scaler}

    def _deal_batches(self, job: TrainerJob, loader: Any) -> None:
        """Make the trainer read the batches of `loader` that `job` assigns to this site."""
        args = self._trainer.args
        order = getattr(args, "train_sampling_strategy", "random")
        if getattr(args, "group_by_length", False) or order == "group_by_length":
            raise not_dealt("is grouped by length")
        same_batch = self._trainer.get_tp_size() > 1
        batches = job.batches(loader, args.train_batch_size, same_batch)

        def samples(get: Callable[..., Any], _: Iterator[Any], *more: Any, **named: Any) -> Any:
            is_finished = self._training.optimizer.is_finished
            return get(iter(()) if is_finished else batches, *more, **named)

        self._replaced.add(self._trainer, "get_batch_samples", samples)

    def _step(
        self, step: Callable[..., Tensor], model: Any, inputs: Any, *more: Any, **named: Any
    ) -> Tensor:
        """Run the trainer's `step`, and report its loss and token count to the optimizer."""
        tokens = 0 if self._job is None else self._job.tokens_in(inputs)
        loss = step(model, inputs, *more, **named)
        self._training.optimizer.add_batch(loss, tokens)
        return loss

    def after_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> None:
        """Finish a step once all other callbacks have run.

        If the run has `total_steps` or `total_tokens`, set the next learning rate or stop the
        trainer. Then prepare the metrics and the mean model for any log, evaluation or checkpoint.
        """
        if self._trainer.optimizer is not self._optimizer:
            raise optimizer_was_replaced()
        self._training.end_step()
        if self._job is not None:
            control.should_training_stop |= not self._job.follow_run()
            if self._training.optimizer.is_finished:  # as the trainer does after its `max_steps`
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
            elif state.global_step >= state.max_steps:
                warn(
                    "This trainer stops because it has taken max_steps=%d local steps, but the"
                    " run is not over, as after a rollback. To continue, restart it without"
                    " resume_from_checkpoint.",
                    state.max_steps,
                )
        self.before_log(control)
        self.before_use(control)

    def before_log(self, control: TrainerControl) -> None:
        """Combine the workers' local metrics if the trainer is about to log or stop."""
        if self._local_metrics is not None and (control.should_log or control.should_training_stop):
            self._local_metrics.share()

    def before_use(self, control: TrainerControl, may_end: bool = False) -> None:
        """Load the mean of all workers into the model if an evaluation or checkpoint is next.

        Args:
            control: The trainer's flags.
            may_end: Whether training may end now. If so, a site always loads the mean and keeps a
                copy of its local model. Otherwise the trainer could overwrite the local model with
                its best checkpoint before the site has uploaded its last steps.
        """
        keeps_local = may_end and self._arguments.is_site
        if control.should_save or control.should_evaluate or keeps_local:
            self._training.take_mean(control.should_training_stop)

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Restore the worker's local model if the model currently holds the mean."""
        self._training.restore_local()  # the trainer calls the optimizer's `train` itself

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Load the mean into the model if a user's callback has an `on_epoch_end` hook."""
        if has_user_hook(self._trainer.callback_handler.callbacks, "on_epoch_end"):
            self._training.take_mean(control.should_training_stop)

    def on_save(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Add all workers' states to the checkpoint, except for sites or `save_only_model`."""
        if not (self._arguments.is_site or args.save_only_model):
            run = self._trainer._get_output_dir(self._trainer._trial)  # each trial has its own
            folder = Path(run, f"checkpoint-{state.global_step}", FOLDER)
            self._training.save(folder, self._local_objects)
            if args.save_total_limit and self._training.has_others:
                _remove_old_states(Path(run), args)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Unpatch the trainer, and keep the mean model unless the best one was loaded."""
        self._replaced.release()
        self._training.end(args.load_best_model_at_end and state.best_model_checkpoint is not None)


class _AfterOthers(TrainerCallback):
    """Runs after all other callbacks, any of which may request an evaluation or a checkpoint."""

    def __init__(self, average: Average):
        self._average = average

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        self._average.after_step(args, state, control)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Load the mean into the model if an evaluation or a checkpoint has been requested."""
        self._average.before_use(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        """Prepare metrics and the mean model for any log, evaluation or checkpoint due next."""
        self._average.before_log(control)
        self._average.before_use(control, may_end=True)


def _remove_old_states(run: Path, args: TrainingArguments) -> None:
    """Remove the workers' states of the checkpoints that the trainer has removed on rank 0.

    The trainer does not look at the disks of other machines. All processes must call this.
    """
    checkpoints = [*run.glob("checkpoint-*")]
    kept = [{path.name for path in checkpoints}]
    dist.broadcast_object_list(kept, src=0)
    for path in [] if args.should_save else checkpoints:
        if path.name not in kept[0]:
            shutil.rmtree(path / FOLDER, ignore_errors=True)


def _find_trainer() -> tuple[Trainer, Path | None]:
    """Return the trainer that is calling a callback, and the checkpoint from which it resumes.

    transformers passes neither to callbacks, so they are read from the call stack.
    """
    trainer, frame = None, inspect.currentframe()
    while frame is not None:
        names, frame = frame.f_locals, frame.f_back
        if issubclass(type(names.get("self")), Trainer):
            trainer = trainer or names["self"]
            if names["self"] is trainer and "resume_from_checkpoint" in names:
                path = names["resume_from_checkpoint"]
                return names["self"], Path(path) if isinstance(path, str | PathLike) else None
    if trainer is None:
        raise UserError(
            "Average is a callback for the Trainer of transformers, but no Trainer has called it;"
            " in another loop, use decentral.wrap"
        )
    return trainer, None
