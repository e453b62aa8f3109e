"""Turns samples into batches, and batches into the arguments of a model.

Engines handle a batch as a tuple. If samples are flat tuples or dicts, it has one tensor for each
element, with the target last, and the simulator can stack the batches of its workers. Any other
batch is a tuple of one `Nested`.
"""

import copy
from collections import UserDict, UserList
from collections.abc import Callable, Mapping, MutableMapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import Dataset, default_collate

from decentral.errors import UserError
from decentral.tasks.batches.nests import is_flat, is_numeric, is_object, nodes, stack, stack_nests
from decentral.tasks.batches.own_generators import generators_of, seeding
from decentral.utils.generators import generator_states, set_generator_states
from decentral.utils.messages import say_once
from decentral.utils.signatures import signature

type Batch = tuple[Any, ...]
type Collate = Callable[[list[Any]], Any]
TARGET_KEYS = ("labels", "label", "targets", "target", "y")  # the first one present is the target


@dataclass(frozen=True)
class Nested:
    """A batch in the user's own form, `value`, that was made from `size` samples."""

    value: Any
    size: int


class Collator:
    """Combines samples into a batch.

    Args:
        collate: A function from a list of samples to a nest. None stacks the entries `keys`.
        keys: The entries of a sample to use, if it is a dict. By default, the first batch shows
            whether `collate` accepts all entries or only the numeric ones.

    Attributes:
        stacked_keys: Without `collate`, the names of a batch's tensors, in the engines' order.
    """

    def __init__(self, collate: Collate | None, keys: Sequence[str] | None = None):
        self.collate = collate
        self.keys = keys
        self._is_tried = keys is not None
        self._generators: list[Any] | None = None
        self.stacked_keys = ordered_keys(dict.fromkeys(keys or (), 0))

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_generators": None}  # another process has its own global variables

    @classmethod
    def for_samples(cls, sample: Any, names: Sequence[str], is_open: bool) -> Collator | None:
        """Return a collator that stacks samples like `sample`, or None if they are flat tuples.

        Of a dict, it keeps all tensors and numbers, and the entries `names`. `is_open` says that
        the loss takes the whole batch, and may therefore use any part of it.
        """
        if not isinstance(sample, Mapping):
            is_flat_tuple = isinstance(sample, tuple | list) and all(map(is_flat, sample))
            has_names = is_open and hasattr(sample, "_fields")
            return None if is_flat_tuple and not has_names else cls(stack_nests)

        def is_used(key: str, value: Any) -> bool:
            if isinstance(value, Mapping) and (is_open or key in TARGET_KEYS):
                return holds_tensors(value) or all(map(is_flat, value.values()))
            is_named = key in names and key not in TARGET_KEYS and value is not None
            return _is_input(value) or is_named

        keys = [key for key, value in sample.items() if is_used(key, value)]
        if not {*keys} - {target_key(sample)}:
            raise UserError(
                f"a batch needs inputs that are numbers, but among {[*sample]} only {keys} are;"
                " tokenize the texts or convert the images, or pass a `collate` function that does"
                " so"
            )
        if all(is_flat(sample[key]) for key in keys):
            return cls(None, keys)
        optional = {key for key in keys if not is_numeric(sample[key])} - {*names, *TARGET_KEYS}
        return cls(partial(_stack_columns, optional), keys)

    @classmethod
    def for_loader(
        cls, sample: Any, names: Sequence[str], is_open: bool, may_stack: bool
    ) -> Collator | None:
        """Return a collator for the batches of a DataLoader without `collate_fn`.

        Stacking is faster, and gives the same batches if all entries are tensors, arrays or
        numbers. It is used then, if `may_stack`. The other arguments are those of `for_samples`.
        """
        keys, entries = None, sample
        if isinstance(sample, Mapping):
            if not is_open:  # the user's code cannot see the other entries
                keys = cast(Collator, cls.for_samples(sample, names, is_open)).keys
            entries = [sample[key] for key in keys or sample]
        is_plain = isinstance(entries, tuple | list) and all(
            is_numeric(entry) and not isinstance(entry, tuple | list) for entry in entries
        )
        if not (is_plain and may_stack):
            with suppress(TypeError):  # torch has no batch for objects such as images
                default_collate([_own_copy(sample, keys)])
                return cls(default_collate, keys)
        return cls.for_samples(sample, names, is_open)

    def __call__(self, samples: Sequence[Any]) -> Batch:
        if self.collate is None:
            return tuple(stack([sample[key] for sample in samples]) for key in self.stacked_keys)
        # A Dataset may return None for a broken sample, which `collate` drops.
        first = next((sample for sample in samples if isinstance(sample, Mapping)), None)
        if self._is_tried or first is None:
            return self._collated(samples, self.keys)
        states = generator_states()
        try:
            batch = self._collated(samples, None)
        except Exception as error:
            # A tokenized data set still has its texts, which a padding collator rejects.
            keys = [key for key, value in first.items() if _is_input(value)]
            set_generator_states(states)
            try:
                batch = self._collated(samples, keys)
            except KeyError:
                raise error from None
            self.keys = keys
        self._is_tried = True
        return batch

    def _collated(self, samples: Sequence[Any], keys: Sequence[str] | None) -> Batch:
        """Call the function. It gets copies of dicts, which it may change."""
        assert self.collate is not None
        if self._generators is None:
            self._generators = generators_of(self.collate)
        with seeding(self._generators):
            batch = self.collate([_own_copy(sample, keys) for sample in samples])
        if isinstance(batch, Mapping):
            converted = {key: _as_tensor(value) for key, value in batch.items()}
            batch = batch if all(converted[key] is batch[key] for key in batch) else converted
        elif type(batch) in (tuple, list):
            batch = tuple(map(_as_tensor, batch))
        return (Nested(batch, len(samples)),)


class Collated(Dataset[Any]):
    """A map-style data set, such as a `datasets.Dataset`, together with its `collator`."""

    def __init__(self, dataset: Any, collator: Collator):
        self.dataset = dataset
        self.collator = collator

    def __len__(self) -> int:
        return len(self.dataset)

    def __getitem__(self, index: int) -> Any:
        return self.dataset[index]


def without_collator(data: Any) -> Any:
    """Return the data set inside a `Collated`, or else `data` itself."""
    return data.dataset if isinstance(data, Collated) else data


def _own_copy(sample: Any, keys: Sequence[str] | None) -> Any:
    """Copy a dict with its class, and with only `keys` if given. Other samples pass unchanged."""
    if not isinstance(sample, Mapping):
        return sample
    is_mutable = isinstance(sample, MutableMapping)
    if not (is_mutable or keys):
        return sample
    if type(sample) is dict or not is_mutable:
        return {key: sample[key] for key in keys or sample}
    if isinstance(sample, dict | UserDict):
        copied: Any = copy.copy(sample)
    else:  # its entries are in an inner container, which must be copied without the values
        values = [*sample.values()]
        copied = copy.deepcopy(sample, {id(value): value for value in values})
    for key in set(sample) - set(keys or sample):
        del copied[key]
    return copied


def _stack_columns(optional: set[str], samples: list[Any]) -> dict[str, Any]:
    """Stack dicts. An `optional` column that cannot be stacked, such as raw audio, stays a list.

    Like a text, that list is no input of the model, but a loss can look it up.
    """
    batch = {}
    for key in samples[0]:
        try:
            batch |= stack_nests([{key: sample[key]} for sample in samples])
        except UserError, TypeError, RuntimeError:  # other shapes, or missing values
            if key not in optional:
                raise
            batch[key] = UserList(sample[key] for sample in samples)  # a leaf of the nest
            say_once(f"the column {key!r} cannot be stacked, so the model does not get it")
    return batch


def _as_tensor(part: Any) -> Any:
    """Convert an array, or lists of numbers, to a tensor. Return anything else unchanged."""
    is_array = isinstance(part, np.ndarray | list | tuple) and is_flat(part)
    return torch.as_tensor(part) if is_array else part


def holds_tensors(value: Any) -> bool:
    """Return whether a nest has a tensor, an array of numbers, or an object that wraps tensors."""
    return any(
        hasattr(node, "to") or (isinstance(node, np.ndarray) and is_numeric(node))
        for node in nodes(value)
    )


def target_key(batch: Mapping[str, Any]) -> str | None:
    """Return the key of the target in a dict, or None."""
    keys = (key for key in TARGET_KEYS if key in batch)
    return next((key for key in keys if _is_input(batch[key])), None)


def ordered_keys(batch: Mapping[str, Any]) -> list[str]:
    """Return the keys of a dict in sorted order, but with the target last."""
    target = target_key(batch)
    return sorted(batch, key=lambda key: (key == target, key))


def target_of(batch: Any) -> Any:
    """Return the target of a batch or a sample in the user's form, or None if it has none."""
    if isinstance(batch, Mapping):
        return None if (key := target_key(batch)) is None else batch[key]
    return batch[-1] if isinstance(batch, tuple | list) and len(batch) > 1 else None


def require_target(batch: Any) -> Any:
    """Return `target_of(batch)`. Raise UserError if there is none."""
    if (target := target_of(batch)) is not None:
        return target
    if isinstance(batch, Mapping):
        raise UserError(
            f"a sample needs a target under one of the keys {', '.join(TARGET_KEYS)}; got"
            f" {[*batch]}. Rename it, or write the loss as a function loss(model, batch)"
        )
    if isinstance(batch, tuple) and len(batch) == 1 and is_object(batch[0]):
        raise UserError(
            "a sample must be a tuple (input, ..., target) or a dict; got a"
            f" {type(batch[0]).__name__}. Give the Task a `collate` function that returns (input,"
            " ..., target), or write the loss as a function loss(model, batch)"
        )
    got = f"a tuple of {len(batch)}" if isinstance(batch, tuple | list) else f"{batch!r:.80}"
    raise UserError(
        f"a sample must be a tuple (input, ..., target) or a dict; got {got}. If the loss needs no"
        " target, write it as a function loss(model, batch), whose first parameter is named `model`"
    )


def size_of(batch: Batch) -> int:
    """Return the number of samples in a batch. A user's `collate` may merge or drop some."""
    if not isinstance(batch[0], Nested):
        return len(batch[-1])
    target = target_of(batch[0].value)
    return len(target) if isinstance(target, Tensor) and target.ndim else batch[0].size


def _is_input(value: Any) -> bool:
    """Return whether an entry of a dict is meant for computation, unlike a text or a path."""
    return is_numeric(value) or holds_tensors(value)


def call_with_dict(
    model: Callable[..., Any],
    forward: Callable[..., Any],
    batch: Mapping[str, Any],
    needs_target: bool,
) -> Any:
    """Call `model`, whose signature is that of `forward`, with the entries of `batch`."""
    accepted = signature(forward).parameters
    inputs = {key: value for key, value in batch.items() if _is_input(value) or key in accepted}
    target = {}
    if (key := target_key(batch)) is not None:
        name, value = key if key in accepted else "labels", inputs.pop(key)
        target = {name: value} if name in accepted or needs_target else {}
    if not any(each.kind is each.VAR_KEYWORD for each in accepted.values()):
        unused = [key for key in inputs if key not in accepted and not is_numeric(inputs[key])]
        for key in unused if len(unused) < len(inputs) else ():
            say_once(f"the model has no parameter {key!r}, so it does not get that column")
            del inputs[key]
        if len(inputs) == 1 and not inputs.keys() & accepted:
            return model(*inputs.values(), **target)
    return model(**inputs, **target)


def for_loss(batch: Any, forward: Callable[..., Any]) -> Any:
    """Return `batch` for a loss that takes the model, so that `model(**batch)` passes no texts."""
    if not isinstance(batch, Mapping) or all(map(_is_input, batch.values())):
        return batch
    accepted = signature(forward).parameters
    shown = _WithTexts(
        {k: value for k, value in batch.items() if _is_input(value) or k in accepted}
    )
    shown.whole = batch
    return shown


class _WithTexts(dict[str, Any]):
    """A dict in which all entries of `whole` can be looked up, although it lists only some."""

    whole: Mapping[str, Any]

    def __missing__(self, key: str) -> Any:
        return self.whole[key]

    def get(self, key: str, default: Any = None) -> Any:
        with suppress(KeyError):
            return self[key]
        return default
