"""Decides which checkpoints are deleted, and whether there is room for another one.

`run`, `launch` and `decentral.save` follow one law: an intact checkpoint is deleted only after a
newer, complete and finite checkpoint of the same run exists.
"""

from collections.abc import Callable, Iterable

from decentral.errors import StorageError
from decentral.records.disk_space import earlier_runs_note
from decentral.records.storage import Storage
from decentral.utils.units import written


def remove_superseded[T](
    older: Iterable[T], remove: Callable[[T], None], has_successor: Callable[[], bool]
) -> None:
    """Delete checkpoints of a run, if the storage confirms that a newer one is complete.

    A state that is not finite is never completed. The caller's own write is no confirmation: an
    earlier process of the run may still be alive, and may have replaced the checkpoint since. So
    `has_successor` must read from the storage.
    """
    for checkpoint in older:
        if not has_successor():
            return
        remove(checkpoint)


def check_room(
    storage: Storage, checkpoint_bytes: int, model_bytes: int, replaces_another: bool
) -> None:
    """Raise StorageError if an automatic checkpoint would take room that the run needs later.

    The next checkpoint, which may be that of a stop, is written before this one is deleted.
    `model_bytes` is the size of the models that the run saves beside its checkpoints.
    `replaces_another` means that completing this checkpoint frees the room of an older one.
    """
    free = storage.free_bytes()
    checkpoints = 1 if replaces_another else 2
    needed = checkpoints * checkpoint_bytes + model_bytes
    if free is not None and free < needed:
        raise StorageError(
            f"checkpoints and the model need {written(needed, 'bytes', 3)}, but"
            f" {storage.url} has only {written(free, 'bytes', 3)} free"
            f"{earlier_runs_note(*storage.parents_of_earlier_runs)}"
        )
