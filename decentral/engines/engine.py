"""The interface of the two engines: simulator/engine.py and cluster/engine.py."""

import math
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from typing import Any, Protocol

import numpy as np
from torch import Tensor, nn

from decentral.core.coordinator.engine import Engine
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.experiment import Experiment
from decentral.records.storage import Storage, Written
from decentral.topology.timing.clock import Clock

STOP_DELAY_S = 1.0  # a call of at most this duration finishes despite a request to stop

# The averaged model's metrics, and per-worker lists of local model metrics.
EvaluationResult = tuple[dict[str, float], dict[str, list[float]]]


class RunEngine(Engine, Protocol):
    """An `Engine` that also evaluates, saves and stops its workers, and owns them until `close`."""

    experiment: Experiment  # with its `trial`, which an engine may add as it starts

    @property
    def machines(self) -> dict[int, str]:
        """The machine of each member. Empty in the simulator."""
        return {}

    @property
    def is_at_risk(self) -> bool:
        """Whether a failure may soon end the run, and leave no worker that can save."""
        return False

    @property
    def draining_nodes(self) -> frozenset[str]:
        """The machines of the run whose shutdown has been announced so far."""
        return frozenset()

    @property
    def is_shutting_down(self) -> bool:
        """Whether the run cannot outlive one of the `draining_nodes`, such as the driver's."""
        return False

    def can_save_at(self, step: int) -> bool:
        """Return whether the members hold an intact state of `step`, after a WorkerError."""
        return False

    def stop_when(self, wants_stop: Callable[[], bool]) -> None:
        """Poll `wants_stop` during long calls. Once it has returned True, the run must stop.

        `train` may then end before its segment does, after at least one step.
        """

    def pause_when(self, wants_pause: Callable[[], bool]) -> None:
        """Poll `wants_pause` in `train`, which then ends early as for a stop. The run continues."""

    def event_queue(self, clock: Clock) -> EventHeap | None:
        """Build the queue that orders the events of workers, if the engine needs a special one."""

    def step_seconds(self) -> np.ndarray:
        """Measure each worker's seconds per local step, shape [n], without changing any state."""
        ...

    def evaluate(self, grace_s: float = math.inf) -> EvaluationResult:
        """Return the averaged model's metrics, and per-worker lists of local model metrics.

        Raises:
            EvaluationInterrupted: Between two batches, if the evaluation has taken `grace_s`
                seconds and a stop is requested. See `stop_when`.
        """
        ...

    def evaluate_workers(self, grace_s: float) -> dict[str, list[float]]:
        """Return per-worker lists of local model metrics like `evaluate`, without averaging."""
        ...

    def evaluate_ema(self, grace_s: float) -> dict[str, float]:
        """Return the metrics of the moving average, named as in `evaluate`."""
        ...

    def call_evaluate(self, ema: bool) -> dict[str, float]:
        """Return the numbers of the task's `evaluate` for the averaged model, or for its `ema`."""
        ...

    def diagnose(self, step: int) -> dict[str, float]:
        """Return the configured diagnostics of the averaged model after `step` steps, by column."""
        ...

    def average_model(self, into: nn.Module | None = None, ema: bool = False) -> dict[str, Tensor]:
        """Return the state_dict of the averaged model or its `ema`, with new tensors on the CPU.

        To save memory, an engine may instead overwrite and return the parameters and buffers of
        `into`, the module into which the caller will load the result.
        """
        ...

    def changed_attributes(self) -> dict[str, Any]:
        """Return the first worker's changed attributes that `average_model` lacks, on the CPU."""
        return {}

    def changed_paths(self) -> list[str]:
        """Return the paths of the values that have changed in one worker's model and loss."""
        return []

    def check_storage(self, storage: Storage) -> None:
        """Find the workers that cannot use `storage`, whose files then pass through the driver."""

    def checkpoint_bytes(self) -> int:
        """Estimate the size of the files that `save` would write now.

        Raises:
            StorageError: If the workers' state cannot be saved.
        """
        ...

    def save(self, storage: Storage, folder: str) -> Future[list[Written]]:
        """Copy the workers' state, and start writing it to `folder` in the background.

        All workers must be at the same step, and may continue training during the write. An
        earlier write to another folder continues.

        Returns:
            A future of the written files, which ends even while the caller is in another method.
            It raises StorageError if a file could not be written.

        Raises:
            StorageError: If the workers' state cannot be saved.
        """
        ...

    def watch_saves(self) -> None:
        """Fail the futures of `save` whose workers have died or stalled. Call it while waiting."""

    def load(
        self,
        storage: Storage,
        folder: str,
        files: Mapping[str, Written],
        sources: Mapping[int, int],
    ) -> None:
        """Restore each worker w from the files that `save` wrote for the worker `sources[w]`.

        `files` holds the expected size and hash of each file.

        Raises:
            StorageError: If a file is `Damaged`, cannot be read, or is from another run. The engine
                is then unusable until another `load` succeeds.
        """

    def close(self) -> None:
        """Release the workers and all other resources of the engine. Calling this twice is safe."""
