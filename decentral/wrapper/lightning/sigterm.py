"""Removes the broadcast with which Lightning checks for SIGTERM before every batch."""

from typing import Any

from decentral.errors import set_existing
from decentral.wrapper.replaced import Replaced


def stop_broadcasts(trainer: Any, replaced: Replaced) -> None:
    """Disable the broadcast with which Lightning checks for SIGTERM before every batch.

    A process that receives SIGTERM still exits after its batch. `replaced` records the overridden
    methods, so that they can be restored.
    """
    signals = trainer._signal_connector

    def notify(_: Any, signal: int, frame: Any) -> None:
        launcher = trainer.strategy.launcher
        if not signals.received_sigterm and launcher is not None:
            launcher.kill(signal)
        set_existing(signals, received_sigterm=True)

    replaced.add(trainer.fit_loop.epoch_loop, "_broadcast_sigterm_tensor", lambda _: None)
    replaced.add(signals, "_sigterm_notifier_fn", notify)
