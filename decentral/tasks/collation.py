"""Batches of samples that are dicts, or that a user's collator combines, for example by padding.

Engines handle a batch as a tuple of tensors with the target last. A `Collator` converts to that
form, and remembers the names of the tensors.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset

from decentral.errors import UserError
from decentral.tasks.generators import forked_generators

TARGET_KEYS = ("labels", "label", "targets", "target", "y")  # the first one present is the target


class Collator:
    """Combines samples into a tuple of tensors.

    Args:
        collate: The user's function from a list of samples to a batch. None stacks the samples.
        sample: Any sample, from which the layout of a batch is found.

    Attributes:
        keys: The names of a batch's tensors, or None if the batch is not a dict.
        target: The name of the target, if the batch is a dict that has one.
    """

    def __init__(self, collate: Callable[[list[Any]], Any] | None, sample: Any):
        self.collate = collate
        self._columns: list[str] | None = None  # of a sample; None passes it unchanged
        with forked_generators():
            try:
                batch = self._combine([sample])
            except Exception:
                if not isinstance(sample, Mapping):
                    raise
                # A tokenized data set still has its texts, which a padding collator rejects.
                self._columns = _numeric_keys(sample)
                batch = self._combine([sample])
        self.keys: tuple[str, ...] | None = None
        self.target: str | None = None
        if isinstance(batch, Mapping):
            keys = _numeric_keys(batch)
            self.target = next((key for key in TARGET_KEYS if key in keys), None)
            self.keys = tuple(sorted(keys, key=lambda key: (key == self.target, key)))
            if not {*keys} - {self.target}:
                present = [*(sample if isinstance(sample, Mapping) else batch)]
                raise UserError(
                    f"a batch needs inputs that are numbers, but among {present} only"
                    f" {keys} are; tokenize the texts or convert the images, or pass a `collate`"
                    " function that does so"
                )
        elif not isinstance(batch, tuple | list):
            raise UserError(f"`collate` must return a dict or a tuple; got {batch!r:.80}")

    def __call__(self, samples: Sequence[Any]) -> tuple[Tensor, ...]:
        batch = self._combine(samples)
        if self.keys is not None:
            if (found := sorted(_numeric_keys(batch))) != sorted(self.keys):
                raise UserError(f"all batches must have the keys {sorted(self.keys)}; got {found}")
            batch = [batch[key] for key in self.keys]
        return tuple(torch.as_tensor(part) for part in batch)

    def _combine(self, samples: Sequence[Any]) -> Any:
        """Return the batch as the user's function does. It gets copies, which it may change."""
        if isinstance(samples[0], Mapping):
            columns = samples[0] if self._columns is None else self._columns
            samples = [{key: sample[key] for key in columns} for sample in samples]
        if self.collate is not None:
            return self.collate([*samples])
        return {key: stack([sample[key] for sample in samples]) for key in samples[0]}


class Collated(Dataset[Any]):
    """A map-style data set, such as a `datasets.Dataset`, together with its `collator`."""

    def __init__(self, dataset: Any, collator: Collator):
        self.dataset = dataset
        self.collator = collator

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]

    @cached_property
    def targets(self) -> Any:
        """The target of each sample, if it is one number that is known without reading samples."""
        return self.some_targets(1)

    def some_targets(self, every: int) -> Any:
        """Return `targets[::every]`. A shuffled `datasets.Dataset` needs 10 µs for each."""
        rows = self.dataset
        if hasattr(rows, "with_format"):  # a datasets.Dataset; this removes its transform
            rows = rows.with_format("numpy")
        elif not isinstance(rows, list):
            stored = getattr(rows, "targets", None)
            return None if stored is None else stored[::every]
        first = rows[0]
        numeric = _numeric_keys(first) if isinstance(first, Mapping) else []
        key = next((key for key in TARGET_KEYS if key in numeric), None)
        if key is None or torch.as_tensor(first[key]).ndim:
            return None
        if isinstance(rows, list):
            return torch.tensor([row[key] for row in rows[::every]])
        return torch.tensor(rows.select_columns(key)[::every][key])


def stack(values: Sequence[Any]) -> Tensor:
    """Stack one element of several samples. Raise UserError if their shapes differ."""
    tensors = [torch.as_tensor(value) for value in values]
    if other := [each.shape for each in tensors if each.shape != tensors[0].shape]:
        raise UserError(
            f"the samples of a batch must have one shape; got {[*tensors[0].shape]} and"
            f" {[*other[0]]}. Give the Task a `collate` function that pads them"
        )
    return torch.stack(tensors)


def is_numeric(value: Any) -> bool:
    """Return whether `value` is a number, an array of numbers or nested lists of them."""
    while isinstance(value, list | tuple) and value:
        value = value[0]
    kind = getattr(getattr(value, "dtype", None), "kind", "O")
    return isinstance(value, int | float | Tensor | list | tuple) or kind in "biufc"


def _numeric_keys(sample: Mapping[str, Any]) -> list[str]:
    return [key for key in sample if is_numeric(sample[key])]
