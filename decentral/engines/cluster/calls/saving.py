"""Writes and reads a worker's state. transfers.py is the driver's part."""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from decentral.engines.checkpoints.shared_tensors import Digests, digests, file_bytes
from decentral.engines.checkpoints.state_files import (
    CHANGED,
    current_state,
    failing_only_the_checkpoint,
)
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_files import Route, stored_workers
from decentral.errors import (
    StorageError,
)
from decentral.records.storage import Written
from decentral.training.ema import plan_merges


def hash_tensors(worker: ClusterWorker, only: Sequence[Digests] | None) -> Digests | StorageError:
    """Hash the replica's tensors with `digests`. `only` has one selection per process."""
    selection = None if only is None else only[worker.local_rank]
    try:
        with failing_only_the_checkpoint():
            return digests(worker.replica.state_dict(), selection)
    except StorageError as error:
        return error


def size_of_files(worker: ClusterWorker, shared: Sequence[Digests], workers: int) -> int:
    """Return the size of the tensors that `save` would write, with that number of `workers`."""
    return file_bytes(_saved_state(worker), shared[worker.local_rank], workers)


def save(
    worker: ClusterWorker,
    route: Route,
    folder: str,
    shared: Sequence[Digests],
    members: Sequence[int],
    note: str,
) -> None:
    """Copy this process's state, and start writing it. See `WorkerFiles.save`.

    The result is left in a note for the driver, whose key begins with `note`.
    """
    report = partial(worker.client.write_note, f"{note}/{worker.number}/{worker.local_rank}")
    own_shared = shared[worker.local_rank]
    worker.free_gradient()
    worker.files.save(route, folder, partial(_saved_state, worker), own_shared, members, report)


def _saved_state(worker: ClusterWorker) -> dict[str, Any]:
    state = worker.replica.state_dict()
    state[CHANGED] = worker.changed.state_dict(worker.model.module, worker.loss, worker.frozen())
    return state


def load(
    worker: ClusterWorker,
    route: Route,
    folder: str,
    files: Mapping[str, Written],
    sources: Mapping[int, int],
) -> None:
    """Start loading the state that this worker's entry in `sources` has saved to `folder`."""

    def apply(state: dict[str, Any]) -> None:
        state = current_state(state, worker.replica, worker.model)
        worker.changed.load_state_dict(worker.model.module, worker.loss, state.pop(CHANGED))
        worker.replica.load_state_dict(state)
        worker.has_begun = True

    source = sources[worker.number]
    merges = []
    if worker.experiment.config.ema is not None:
        merges = plan_merges(source, sources.values(), stored_workers(files))
    worker.files.load(route, folder, files, source, apply, merges)


def transferred(worker: ClusterWorker, folder: str) -> int | StorageError | None:
    """Return the progress of `save` or `load` for `folder`. See `WorkerFiles.poll`."""
    return worker.files.poll(folder)
