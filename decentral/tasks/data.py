"""Reads a task's samples and targets, from tensors in memory, a Dataset or a Stream."""

import copy
import math
from collections.abc import Mapping, Sequence, Sized
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, Dataset, Subset, TensorDataset

from decentral.errors import UserError
from decentral.tasks.batches.collation import (
    Batch,
    Collated,
    Collator,
    target_key,
    target_of,
    without_collator,
)
from decentral.tasks.batches.nests import stack
from decentral.tasks.stream import Stream
from decentral.utils.activity import note_activity

type Data = Dataset[Any] | tuple[Tensor, ...]
"""A map-style Dataset of tuples or dicts, or a tuple of tensors with a sample in each row.
The last element of a sample is the target, and the elements before it are the model's inputs. A
loss that takes the model itself may interpret the elements differently."""


class BatchedDataset(Dataset[Batch]):
    """A data set that computes a whole batch at once, which is faster than sample by sample."""

    def without_augmentation(self) -> Data:
        """Return the same samples as they are evaluated."""
        return self

    def batch(self, indices: Tensor) -> Batch:
        """Return one tensor [k, ...] for each element of the samples at `indices`, [k]."""
        raise NotImplementedError

    def __getitem__(self, index: int) -> Batch:
        return tuple(part[0] for part in self.batch(torch.tensor([index])))


def fetch(data: Data, indices: Tensor) -> Batch:
    """Read the samples at `indices`, which may have any shape S.

    Returns:
        One tensor of shape [S, ...] for each element of a sample. For data that `is_collated`, all
        samples form a single batch.
    """
    note_activity()
    flat = indices.reshape(-1)
    tensors = tensors_of(data)
    if tensors is not None:
        parts = [t.index_select(0, flat.to(t.device)) for t in tensors]
    elif isinstance(data, BatchedDataset):
        parts = data.batch(flat)
    elif (collator := collator_of(data)) is None:
        samples = map(_validated_sample, samples_at(data, flat.tolist()))
        parts = [stack(part) for part in zip(*samples, strict=True)]
    else:
        parts = collator(samples_at(data, flat.tolist()))
        if is_collated(data):
            return parts
    return tuple(part.reshape((*indices.shape, *part.shape[1:])) for part in parts)


def samples_at(data: Any, positions: list[int]) -> list[Any]:
    """Read some samples, in a single call if the data set offers that to a DataLoader."""
    if isinstance(data, Stream):
        return data.samples(positions)
    data = without_collator(data)
    for kind in type(data).__mro__:  # an inherited __getitems__ would bypass a new __getitem__
        if vars(kind).get("__getitems__") and isinstance(
            read := data.__getitems__(positions), list
        ):
            return read
        if "__getitem__" in vars(kind):
            break
    return [data[position] for position in positions]


def is_collated(data: Data) -> bool:
    """Return whether batches are `Nested`, so that their shapes and structure may vary."""
    collator = collator_of(data)
    return collator is not None and collator.collate is not None


def collator_of(data: Data) -> Collator | None:
    """Return the collator of `data`, or None if its samples are flat tuples."""
    return data.collator if isinstance(data, Collated | Stream) else None


def keys_of(data: Data) -> Sequence[str] | None:
    """Return the names of a batch's tensors if samples are flat dicts, and otherwise None."""
    collator = collator_of(data)
    return None if collator is None or is_collated(data) else collator.stacked_keys


def with_collator(data: Any, collator: Collator | None) -> Dataset[Any]:
    """Return a data set with the samples of `data`, whose batches `collator` makes."""
    if isinstance(data, Stream):
        if collator is not data.collator:
            data = copy.copy(data)
            data.collator = collator
        return data
    data = without_collator(data)
    return data if collator is None else Collated(data, collator)


def in_memory(data: Data) -> bool:
    """Return whether the data are plain tensors, rather than a Dataset that computes samples."""
    return tensors_of(data) is not None


def targets(data: Data) -> Tensor | None:
    """Return the targets of in-memory data if they are class indices (int64), otherwise None."""
    tensors = tensors_of(data)
    return tensors[-1] if tensors and tensors[-1].dtype == torch.int64 else None


def least_target(data: Data) -> float:
    """Return the smallest target, or -inf unless the targets are an int64 tensor in memory."""
    classes = targets(data)
    return -math.inf if classes is None else int(classes.min())


def length(data: Data) -> int:
    """Return the number of samples."""
    tensors = tensors_of(data)
    return len(tensors[0]) if tensors is not None else len(cast(Sized, data))


def labels(data: Data) -> Tensor:
    """Return the class of each sample, int64 [samples]. Raise UserError if they are unknown."""
    classes = as_labels(data)
    if classes is not None:
        return classes
    raise UserError(
        "a split by class needs one integer class per sample: the target of tensors in"
        f" memory, or an attribute `targets` of the Dataset; {type(data).__name__} has neither."
        " Use kind: iid, or by_target for regression",
        "task.partition.kind",
    )


def scalar_targets(data: Data) -> Tensor:
    """Return the target of each sample, [samples]. Raise UserError unless it is a single number."""
    stored = stored_targets(data)
    if stored is None or stored.numel() != length(data):
        raise UserError(
            "by_target requires one number as the target of each sample, in tensors in memory or in"
            " an attribute `targets` of the Dataset; use kind: iid",
            "task.partition.kind",
        )
    return stored.flatten().cpu()


def stored_targets(data: Any, every: int = 1) -> Tensor | None:
    """Return `targets[::every]`, if the targets are known without reading the samples."""
    data = without_collator(data)
    try:
        if hasattr(data, "with_format"):  # a datasets.Dataset; a shuffled one needs 10 µs a row
            rows = data.with_format("numpy")  # this removes its transform
            key = target_key(rows[0])
            if key is None or torch.as_tensor(rows[0][key]).ndim:
                return None
            return torch.tensor(rows.select_columns(key)[::every][key])
        if isinstance(data, list):
            if torch.as_tensor(target_of(data[0])).ndim:
                return None
            return torch.tensor([target_of(row) for row in data[::every]])
        tensors = tensors_of(data)
        stored: Any = tensors[-1] if tensors is not None else getattr(data, "targets", None)
        if stored is None and isinstance(data, Subset):
            stored = cast(Tensor, stored_targets(data.dataset))[torch.as_tensor(data.indices)]
        elif stored is None and isinstance(data, ConcatDataset):
            stored = torch.cat([cast(Tensor, stored_targets(part)) for part in data.datasets])
        return torch.as_tensor(stored)[::every]
    except TypeError, ValueError, RuntimeError, IndexError:  # none, names, or ragged boxes
        return None


def known_labels(data: Data) -> Tensor | None:
    """Return the class of each sample, int64 [samples], or None if the classes are unknown.

    The classes are the integer targets of in-memory data, or the Dataset's attribute `targets`.
    """
    stored = stored_targets(data)
    if stored is None or stored.ndim != 1 or not is_integer(stored):
        return None
    return stored.to("cpu", torch.int64)


def as_labels(data: Data) -> Tensor | None:
    """Return `known_labels` for a split by class, which declares that the targets are classes.

    They may then also have the shape [samples, 1], or be booleans or floats such as 0.0 and 1.0.
    """
    stored = stored_targets(data)
    if stored is None or stored.shape[1:] not in ((), (1,)):
        return None
    stored = stored.flatten().cpu()
    if stored.is_floating_point():
        values = stored.unique()
        has_gaps = len(values) > 2 and (values.diff() != 1).any()  # as in a regression
        if has_gaps or (values % 1).any():
            return None
    return stored.long()


def as_dataset(data: Data, name: str) -> Dataset[Any]:
    """Validate the Task's argument `name`, and wrap a tuple of tensors in a TensorDataset."""
    data = without_collator(data)
    if isinstance(data, Mapping) and 0 not in data:
        raise UserError(
            f"`{name}` must be one data set; got a {type(data).__name__} of {[*data][:4]}. Select a"
            " split, or convert columns with datasets.Dataset.from_dict"
        )
    if isinstance(data, tuple):
        if not data:
            raise UserError(f"a Task requires `{name}`: a Dataset or a tuple of tensors")
        data = tuple(map(_as_tensor, data))
        if not all(isinstance(part, Tensor) for part in data):
            types = ", ".join(type(part).__name__ for part in data[:3])
            raise UserError(
                f"`{name}` must be a Dataset, or a tuple of tensors or of numeric arrays; got a"
                f" tuple of {types}. Convert them with torch.as_tensor, or a table with to_numpy"
            )
        lengths = [len(t) for t in data]
        if len(set(lengths)) > 1:
            raise UserError(
                f"the tensors of `{name}` need one length, the number of samples; got {lengths}"
            )
        data = TensorDataset(*data)
    if isinstance(data, Stream) and name == "train":
        return data
    is_indexed = getattr(type(data), "__getitem__", Dataset.__getitem__) is not Dataset.__getitem__
    if not (is_indexed and hasattr(data, "__len__")):
        hint = "Wrap a function that reads samples in order in a decentral.Stream"
        if name != "train":
            hint = f"A stream cannot be the {name} set: read some of its samples into tensors"
        if hasattr(data, "collate_fn"):
            hint = "A loader must be a torch.utils.data.DataLoader"
        raise UserError(
            f"`{name}` needs a map-style Dataset (with __len__ and __getitem__);"
            f" got {type(data).__name__}. {hint}"
        )
    if length(data) == 0:
        raise UserError(f"`{name}` needs at least one sample; got none")
    return data


def _as_tensor(part: Any) -> Any:
    """Convert a numeric array, without a copy if possible. Return anything else unchanged."""
    if isinstance(part, np.ndarray) and part.dtype.kind in "biuf":
        return torch.from_numpy(np.require(part, requirements=["C", "W"]))
    return part


def tensors_of(data: Data) -> tuple[Tensor, ...] | None:
    """Return the tensors of in-memory data, or None for any other Dataset."""
    if isinstance(data, tuple):
        return data
    # A subclass may transform its samples.
    return data.tensors if type(data) is TensorDataset else None


def _validated_sample(sample: Any) -> Sequence[Any]:
    if not isinstance(sample, tuple | list) or not sample:
        raise UserError(
            "a sample must be a tuple (input, ..., target) of tensors or numbers, or a dict;"
            f" got {sample!r:.80}"
        )
    return sample


def is_integer(tensor: Tensor) -> bool:
    """Return whether `tensor` holds integers other than booleans."""
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
