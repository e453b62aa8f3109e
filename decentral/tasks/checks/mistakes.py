"""Finds properties of a user's model or data that give other results than the user expects."""

from collections.abc import Mapping
from typing import Any

from torch.utils.data import Subset

from decentral.errors import UserError
from decentral.tasks.data import known_labels
from decentral.tasks.sampling.prepared import unwrapped
from decentral.tasks.task import Task


def check_class_labels(task: Task) -> None:
    """Raise UserError if a held-out set numbers a class differently than the training set."""
    trained = _class_labels(task.train)
    for name, data in task.held_out.items():
        for each, label in _class_labels(data).items():
            if trained.get(each, label) != label:
                raise UserError(
                    f"all data sets must number their classes alike, but {each!r} has the label"
                    f" {trained[each]} in `train`, and {label} in `{name}`. Convert the labels of"
                    f" `{name}` with a target_transform. If they are already right, give it the"
                    " `class_to_idx` of `train`",
                    "task.name",
                )


def _class_labels(data: Any) -> dict[str, int]:
    """Return the label of each class name, or {} if the labels are unknown or converted."""
    data = unwrapped(data)
    while type(data).__getitem__ is Subset.__getitem__:
        data = unwrapped(data.dataset)
    labels = _listed_labels(data)
    if not labels or getattr(data, "target_transform", None) is not None:
        return {}
    stored = known_labels(data)
    is_converted = stored is not None and int(stored.max()) not in labels.values()
    return {} if is_converted else labels


def _listed_labels(data: Any) -> dict[str, int]:
    """Return the label of each class name, if `data` lists them as torchvision's data sets do."""
    if isinstance(labels := getattr(data, "class_to_idx", None), Mapping):
        return {**labels}
    names = getattr(data, "classes", None)
    names = names if isinstance(names, list | tuple) else ()
    return {name: label for label, name in enumerate(names) if isinstance(name, str)}
