"""Finds properties of a user's model or data that give other results than the user expects."""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn
from torch.utils.data import Subset

from decentral.tasks.batches.collation import Collated
from decentral.tasks.task import Task


def task_warnings(task: Task, workers: int) -> Iterator[str]:
    """Yield a warning for each likely mistake in training `task` on `workers` workers."""
    if workers > 1 and any(isinstance(layer, nn.SyncBatchNorm) for layer in task.model.modules()):
        yield (
            "SyncBatchNorm does not synchronize between workers, so each normalizes its own batch,"
            " unlike in DDP; if these batches are small, use GroupNorm or a larger task.batch_size"
        )
    trained = _class_labels(task.train)
    for name, data in task.held_out.items():
        labels = _class_labels(data)
        for each in [c for c in labels if trained.get(c, labels[c]) != labels[c]][:1]:
            yield (
                f"the class {each!r} has the label {trained[each]} in `train`, but {labels[each]}"
                f" in `{name}`, so the {name} metrics are wrong unless you convert the labels;"
                " give both data sets the same classes"
            )


def _class_labels(data: Any) -> dict[str, int]:
    """Return the label of each class name, if `data` lists them as torchvision's data sets do."""
    while isinstance(data, Subset | Collated):
        data = data.dataset
    if isinstance(labels := getattr(data, "class_to_idx", None), Mapping):
        return {**labels}
    names = getattr(data, "classes", None)
    names = names if isinstance(names, list | tuple) else ()
    return {name: label for label, name in enumerate(names) if isinstance(name, str)}
