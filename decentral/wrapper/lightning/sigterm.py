"""Removes the broadcast with which Lightning checks for SIGTERM before every batch."""

from typing import Any

from decentral.errors import set_existing
from decentral.wrapper.lightning.checks import lightning_version
from decentral.wrapper.replaced import Replaced

FIRST_VERSION = (2, 5, 2)  # the first Lightning version with this broadcast


def stop_broadcasts(trainer: Any, replaced: Replaced) -> None:
    """Disable the broadcast with which Lightning checks for SIGTERM before every batch.

    A process that receives SIGTERM still exits after its batch. `replaced` records the overridden
    methods, so that they can be restored.
    """
    if lightning_version(trainer) < FIRST_VERSION:
        return
    signals = trainer._signal_connector

    def notify(_: Any, signal: int, frame: Any) -> None:
        launcher = trainer.strategy.launcher
        if not signals.received_sigterm and launcher is not None:
            launcher.kill(signal)
        set_existing(signals, received_sigterm=True)

    replaced.add(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda _: None)
    replaced.add(signals, "_sigterm_notifier_fn", notify)
