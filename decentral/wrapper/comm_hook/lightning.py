"""Registers the hook in the Trainer of Lightning, which builds its DDP inside `fit`."""

from typing import Any

from decentral.wrapper.comm_hook.hook import GradientCompression
from decentral.wrapper.lightning.callback import Callback


class CompressGradients(Callback):
    """A Lightning callback that registers the hook when training starts."""

    def __init__(self, compression: GradientCompression):
        self._compression = compression

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        """Register the gradient compression hook with the Trainer's DDP model."""
        self._compression.register(trainer.strategy.model)


def add_callback(trainer: Any, compression: GradientCompression) -> None:
    """Add a callback to `trainer` that enables `compression` when training starts."""
    # Not at the end: the callbacks that save checkpoints must stay the last.
    trainer.callbacks.insert(0, CompressGradients(compression))
