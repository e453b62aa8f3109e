"""decentral in the Trainer of transformers:

    trainer = Trainer(model, args, train_dataset=data, callbacks=[Average("diloco", period=100)])
    trainer.train()

Start it with torchrun. Each process is a worker.
"""

import gc
import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import CallbackHandler

from decentral.errors import UserError
from decentral.wrapper import AveragingOptimizer, turn_off, wrap
from decentral.wrapper.checkpoint import load, save
from decentral.wrapper.checkpoint_folder import find
from decentral.wrapper.site import SiteOptimizer

log = logging.getLogger(__name__)


class Average(TrainerCallback):
    """Averages the workers' models as a method says, in place of their gradients at every step.

    The arguments are those of `decentral.wrap`. Evaluations and checkpoints have the mean of all
    models. So has the trainer's model at the end, unless `load_best_model_at_end` chooses a better
    one. The folder `decentral` in each checkpoint has the state of every worker, from which
    `trainer.train(resume_from_checkpoint=True)` goes on.

    With `over`, the model of all sites stands for the mean, and a resumed trainer takes the newest
    one from the bucket.
    """

    _optimizer: AveragingOptimizer  # set when training begins

    def __init__(
        self,
        algorithm: str | Mapping[str, Any],
        topology: str | Mapping[str, Any] | None = None,
        **options: Any,
    ):
        if options.get("pace", "equal") != "equal":
            raise UserError("the trainer's loop cannot skip steps; remove it", "pace")
        self._method, self._options = (algorithm, topology), options
        self._own: list[Tensor] | None = None  # this worker's, while the trainer has the mean
        self._last = _AfterOthers(self)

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
        if dist.is_initialized():
            args.average_tokens_across_devices = False  # which needs a message in every step
        # The trainer does not show its list of callbacks here, nor the DistributedDataParallel into
        # which it has put the model.
        for found in gc.get_objects():
            kind = type(found)  # isinstance fails for a weak reference to what is gone
            if issubclass(kind, DistributedDataParallel) and found.module is model:
                turn_off(found)
            elif issubclass(kind, CallbackHandler) and self in found.callbacks:
                others_first = [own for own in found.callbacks if own is not self._last]
                found.callbacks = [*others_first, self._last]
        inner = optimizer.optimizer  # `optimizer` is that of Accelerate, around torch's
        if isinstance(inner, AveragingOptimizer):
            self._optimizer = inner
            inner.restart()
            return
        self._optimizer = wrap(model, inner, *self._method, **self._options)
        # It has taken note of the step function of its optimizer, so it must be made again.
        optimizer.__init__(self._optimizer, device_placement=False, scaler=optimizer.scaler)
        if state.global_step and not isinstance(self._optimizer, SiteOptimizer):
            folder = _folder(args, state)
            if find(folder) is not None:
                load(folder, model, self._optimizer)
            else:
                log.warning(
                    "%s has no checkpoint; all workers go on from the model that the trainer has"
                    " loaded",
                    folder,
                )

    def before_use(self, control: TrainerControl) -> None:
        """If an evaluation or a checkpoint comes next, replace the model by the mean."""
        if self._own is None and (control.should_save or control.should_evaluate):
            self._optimizer.eval()  # the trainer calls `train` before each step
            if control.should_training_stop and isinstance(self._optimizer, SiteOptimizer):
                self._optimizer.close()  # so that the model of all sites has the last steps
            self._own = self._optimizer.replace_by_mean()

    def on_step_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        if self._own is not None:
            self._optimizer.set_model(self._own)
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
        if isinstance(self._optimizer, SiteOptimizer):
            return
        mean = self._optimizer.copy_model()
        self._optimizer.set_model(self._own)
        save(
            _folder(args, state), model, self._optimizer, frozen=False
        ).result()  # which the trainer has
        self._optimizer.set_model(mean)  # other callbacks may save it too

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        if self._own is None:
            self._optimizer.average()
        self._own = None  # the model stays the mean, or the best one, which the trainer has loaded


class _AfterOthers(TrainerCallback):
    """The last callback of a trainer: any other may ask for an evaluation or a checkpoint."""

    def __init__(self, average: Average):
        self._average = average

    def on_step_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **others: Any
    ) -> None:
        self._average.before_use(control)

    on_epoch_end = on_log = on_step_end


def _folder(args: TrainingArguments, state: TrainerState) -> Path:
    assert args.output_dir is not None, "the trainer has a default"
    return Path(args.output_dir, f"checkpoint-{state.global_step}", "decentral")
