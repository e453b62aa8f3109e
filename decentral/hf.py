"""decentral in the Trainer of transformers:

    trainer = Trainer(model, args, train_dataset=data, callbacks=[Average("diloco", period=100)])
    trainer.train()

Start it with torchrun. Each process is a worker, unless `mesh` or `over` joins several.
"""

import inspect
import logging
from collections.abc import Mapping
from os import PathLike
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments

from decentral.errors import UserError
from decentral.wrapper import AveragingOptimizer, wrap
from decentral.wrapper.checkpoint import load, save
from decentral.wrapper.checkpoint_folder import find
from decentral.wrapper.site import SiteStrategy
from decentral.wrapper.site_trainer import TrainerAtSite
from decentral.wrapper.state import forget_method

log = logging.getLogger(__name__)

FOLDER = "decentral"  # in a checkpoint of the trainer


class Average(TrainerCallback):
    """Averages the workers' models as a method says, in place of their gradients at every step.

    The arguments are those of `decentral.wrap`. Evaluations and checkpoints have the mean of all
    models. So has the trainer's model at the end, unless `load_best_model_at_end` chooses a better
    one. The folder `decentral` in each checkpoint has the state of every worker, from which
    `trainer.train(resume_from_checkpoint=...)` goes on.

    With `over`, the model of all sites stands for the mean, and a resumed trainer takes the newest
    one from the bucket. If the run has `total_steps` or `total_tokens`, it also deals out the
    batches, sets the learning rate and ends the training, as `optimizer.batches` does.
    """

    _optimizer: AveragingOptimizer  # set when training begins
    _trainer: Trainer

    def __init__(
        self,
        algorithm: str | Mapping[str, Any],
        topology: str | Mapping[str, Any] | None = None,
        **options: Any,
    ):
        if options.get("pace", "equal") != "equal":
            raise UserError("the trainer's loop cannot skip steps; remove it", "pace")
        self._method, self._options = (algorithm, topology), options
        self._is_site = options.get("over") is not None
        self._own: list[Tensor] | None = None  # this worker's, while the trainer has the mean
        self._last = _AfterOthers(self)
        self._job: TrainerAtSite | None = None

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
        trainer, checkpoint = _find_trainer()
        handler = trainer.callback_handler
        handler.callbacks = [*(c for c in handler.callbacks if c is not self._last), self._last]
        self._trainer, self._own = trainer, None
        if state.global_step and checkpoint is None:
            raise UserError(
                "Average must know the checkpoint from which the trainer resumes, but it begins at"
                f" step {state.global_step} without one; use train(resume_from_checkpoint=PATH)"
            )
        folder = None if checkpoint is None else checkpoint / FOLDER
        has_workers = folder is not None and find(folder) is not None
        inner = optimizer.optimizer  # `optimizer` is that of Accelerate, around torch's
        if isinstance(inner, AveragingOptimizer):
            self._optimizer = inner
            inner.confine_ddp()
            inner.restart()
        else:
            if has_workers:  # the trainer has loaded the state of the first worker into all
                forget_method(inner)
            self._optimizer = wrap(model, inner, *self._method, **self._options)
            # It has taken note of the step function of its optimizer, so it must be made again.
            optimizer.__init__(self._optimizer, device_placement=False, scaler=optimizer.scaler)
        if isinstance(site := self._optimizer.strategy, SiteStrategy):
            if self._job is not None:  # of a training that has ended with an error
                self._job.release()
            self._job = TrainerAtSite(trainer, site, others["train_dataloader"], control)
        if len(self._optimizer.strategy.replica_groups.workers) > 1:
            args.average_tokens_across_devices = False  # which needs a message in every step
        if folder is None or self._is_site:
            return
        if has_workers:
            self._load_workers(folder, model)
        else:
            log.warning(
                "%s has no checkpoint of the workers; all go on from the model that the trainer has"
                " loaded",
                folder,
            )

    def _load_workers(self, folder: Path, model: nn.Module) -> None:
        """Load the workers in `folder`. Warn if their mean is not what the trainer has loaded."""
        optimizer, found = self._optimizer, find(folder)
        loaded, *_ = optimizer.strategy.copy_model()
        load(folder, model, optimizer)
        if found is None or found[1]["workers"] != len(optimizer.strategy.replica_groups.workers):
            return
        with optimizer.averaged():
            mean, *_ = optimizer.strategy.copy_model()
        if mean.shape != loaded.shape:  # other layers trained then
            return
        rounding = 8 * max(torch.finfo(p.dtype).eps for p in model.parameters() if p.requires_grad)
        if (mean - loaded).norm() > rounding * loaded.norm():
            log.warning(
                "Training goes on from the workers in %s, but their mean is not the model beside"
                " them. If they are left from another run, remove that folder and resume again",
                folder,
            )

    def after_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl
    ) -> None:
        if self._job is not None:
            self._job.follow_run(control)
            if self._optimizer.is_finished:  # as the trainer does after `max_steps` of its own
                control.should_evaluate |= args.eval_strategy == "steps"
                control.should_save |= args.save_strategy == "steps"
            elif self._job.has_end and state.global_step >= state.max_steps:
                log.warning(
                    "This trainer ends because it has taken max_steps=%d steps of its own, but the"
                    " run is not over, as after a rollback. To train on, start it again without"
                    " resume_from_checkpoint.",
                    state.max_steps,
                )
        self.before_use(control)

    def before_use(self, control: TrainerControl, may_end: bool = False) -> None:
        """If an evaluation or a checkpoint comes next, replace the model by the mean.

        may_end: whether the training may end now. The trainer would then load its best model, so a
            site puts its own aside, whose last steps it still has to contribute.
        """
        keeps_own = may_end and self._is_site
        if self._own is None and (control.should_save or control.should_evaluate or keeps_own):
            self._optimizer.eval()  # the trainer calls `train` before each step
            if control.should_training_stop and self._is_site:
                self._optimizer.close()  # so that the model of all sites has the last steps
            self._own = self._optimizer.strategy.replace_by_mean()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        if self._own is not None:
            self._optimizer.strategy.set_model(self._own)
            self._own = None

    def on_save(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: nn.Module,
        **others: Any,
    ) -> None:
        assert self._own is not None, "the trainer has saved the mean"
        if self._is_site:
            return
        mean = self._optimizer.strategy.copy_model()
        self._optimizer.strategy.set_model(self._own)
        run = self._trainer._get_output_dir(self._trainer._trial)  # each trial of a search has one
        folder = Path(run, f"checkpoint-{state.global_step}", FOLDER)
        save(folder, model, self._optimizer, frozen=False).result()  # the trainer has the frozen
        self._optimizer.strategy.set_model(mean)  # other callbacks may save it too

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        own, self._own = self._own, None
        if self._job is not None:
            self._job.release()
        if own is None:
            self._optimizer.average()
        elif self._is_site:  # it may have stopped early
            present = self._optimizer.strategy.copy_model()
            self._optimizer.strategy.set_model(own)
            self._optimizer.average()  # which contributes the last steps
            if args.load_best_model_at_end and state.best_model_checkpoint is not None:
                self._optimizer.strategy.set_model(present)
        # Otherwise the model stays the mean, or the best one, which the trainer has loaded.


class _AfterOthers(TrainerCallback):
    """The last callback of a trainer: any other may ask for an evaluation or a checkpoint."""

    def __init__(self, average: Average):
        self._average = average

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        self._average.after_step(args, state, control)

    def on_log(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        self._average.before_use(control)

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        self._average.before_use(control, may_end=True)


def _find_trainer() -> tuple[Trainer, Path | None]:
    """The trainer that calls a callback, and the checkpoint from which it resumes.

    It tells callbacks neither, so this looks at the calls that have led here.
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
