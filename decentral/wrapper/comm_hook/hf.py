"""Registers the hook in the Trainer of transformers, which builds its DDP inside `train`."""

from typing import Any

from transformers import Trainer, TrainerCallback

from decentral.wrapper.comm_hook.hook import GradientCompression


class CompressGradients(TrainerCallback):
    """A Trainer callback that registers the hook when training begins."""

    def __init__(self, trainer: Trainer, compression: GradientCompression):
        self._trainer = trainer
        self._compression = compression

    def on_train_begin(self, args: Any, state: Any, control: Any, **others: Any) -> None:
        """Register the gradient compression hook with the Trainer's DDP model."""
        model: Any = self._trainer.model_wrapped
        self._compression.register(model)


def add_callback(trainer: Trainer, compression: GradientCompression) -> None:
    """Add a callback to `trainer` that enables `compression` when training begins."""
    trainer.add_callback(CompressGradients(trainer, compression))
