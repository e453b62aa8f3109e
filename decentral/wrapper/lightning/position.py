"""Makes Lightning resume with the batch that would have come next.

By default Lightning restarts the epoch's data unless the loader is stateful, and it saves no random
states. A resumed run would then train on different batches than an uninterrupted run.
"""

import warnings
from collections.abc import Callable
from typing import Any

from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.state import random_state, set_random_state


class DataPosition:
    """Saves the random states at the start of each epoch, to replay its shuffling on resume."""

    def __init__(self, trainer: Any, replaced: Replaced):
        self._trainer = trainer
        self._loop = trainer.fit_loop.epoch_loop
        self._at_start = random_state()
        # The checkpoint's random states, kept from loading until the first batch.
        self._saved: dict[str, Any] | None = None
        replaced.add(self._loop, "on_run_start", self._begin_epoch)
        replaced.add(self._loop, "reset", self._reset)

    def state_dict(self) -> dict[str, Any]:
        return {"at_start": self._at_start}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the random states from the start of the interrupted epoch.

        Restore the checkpoint's global random states before calling this.
        """
        self._at_start = state["at_start"]
        self._saved = random_state()

    def _reset(self, reset: Callable[[], None]) -> None:
        """Reset the epoch loop, without Lightning's warning about resuming mid-epoch."""
        with warnings.catch_warnings():
            if self._saved is not None:
                warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended")
            reset()

    def _count_epoch_once(self) -> None:
        """Prevent a finished epoch from being counted twice after resuming.

        With `max_steps`, Lightning ends that epoch again, so samplers would skip the next one.
        """
        progress = self._trainer.fit_loop.epoch_progress
        if progress.current.processed > progress.current.completed:
            progress.current.processed -= 1
            progress.total.processed -= 1

    def _begin_epoch(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        """Start an epoch. After resuming, replay its shuffling and skip the finished batches.

        `begin` is the epoch loop's original `on_run_start`, and `fetcher` its data fetcher.
        """
        loaders = fetcher.combined_loader.flattened
        saved = self._saved
        if saved is None or all(hasattr(loader, "load_state_dict") for loader in loaders):
            self._at_start = random_state()
            begin(fetcher)
            return
        begin(fetcher)
        done = self._loop.batch_progress.current.ready
        if done and self._loop._num_ready_batches_reached():  # training resumes in the next epoch
            self._count_epoch_once()
            return
        self._saved = None
        if not done:
            self._at_start = saved
        set_random_state(self._at_start)
        if self._trainer.current_epoch:  # Lightning created the iterator before setting the epoch
            iter(fetcher)
        else:
            fetcher.fetched -= done
        for _ in range(done):
            next(fetcher, None)
        if done:
            set_random_state(saved)
