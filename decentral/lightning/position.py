"""Lets Lightning resume with the batch that would have come next.

By itself it begins the epoch's data again, unless the loader has a state, and it keeps no random
states. So a resumed run would train on other batches than one that has not stopped.
"""

import warnings
from collections.abc import Callable
from typing import Any

from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.state import random_state, set_random_state


class DataPosition:
    """Its state has the random states at the start of the epoch, from which loaders shuffle."""

    def __init__(self, trainer: Any, replaced: Replaced):
        self._trainer, self._loop = trainer, trainer.fit_loop.epoch_loop
        self._at_start = random_state()
        self._saved: dict[str, Any] | None = None  # the random states, until the first batch
        replaced.add(self._loop, "on_run_start", self._begin_epoch)
        replaced.add(self._loop, "reset", self._reset)

    def state_dict(self) -> dict[str, Any]:
        return {"at_start": self._at_start}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """The process has loaded its random states before."""
        self._at_start, self._saved = state["at_start"], random_state()

    def _reset(self, reset: Callable[[], None]) -> None:
        with warnings.catch_warnings():
            if self._saved is not None:
                warnings.filterwarnings("ignore", "You're resuming from a checkpoint that ended")
            reset()

    def _count_epoch_once(self) -> None:
        """With `max_steps`, Lightning ends a finished epoch again, and samplers would skip one."""
        progress = self._trainer.fit_loop.epoch_progress
        if progress.current.processed > progress.current.completed:
            progress.current.processed -= 1
            progress.total.processed -= 1

    def _begin_epoch(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        loaders, saved = fetcher.combined_loader.flattened, self._saved
        if saved is None or all(hasattr(loader, "load_state_dict") for loader in loaders):
            self._at_start = random_state()
            begin(fetcher)
            return
        begin(fetcher)
        done = self._loop.batch_progress.current.ready
        if done and self._loop._num_ready_batches_reached():  # the next epoch has the first batch
            self._count_epoch_once()
            return
        self._saved, self._at_start = None, self._at_start if done else saved
        set_random_state(self._at_start)
        if self._trainer.current_epoch:  # Lightning has begun before it has told the epoch
            iter(fetcher)
        else:
            fetcher.fetched -= done
        for _ in range(done):
            next(fetcher, None)
        if done:
            set_random_state(saved)
