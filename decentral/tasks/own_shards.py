"""Joins a list with one data set or DataLoader for each worker into one set and its shards."""

from collections.abc import Mapping
from dataclasses import replace
from statistics import mean
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import (
    ConcatDataset,
    DataLoader,
    Dataset,
    DistributedSampler,
    Subset,
    SubsetRandomSampler,
)

from decentral.errors import UserError
from decentral.tasks.loaders import Loader
from decentral.tasks.sampling.sampler_order import Epoch, SamplerOrder


def per_worker(data: Any) -> list[Any]:
    """Return the entries of a list or a dict of data sets or DataLoaders. Otherwise return none."""
    if isinstance(data, Mapping):
        is_numbered = {*data} == {*range(len(data))}
        entries = [data[key] for key in (sorted(data) if is_numbered else data)]
        return entries if all(isinstance(e, Dataset | DataLoader) for e in entries) else []
    first = data[0] if isinstance(data, list | tuple) and data else None
    # A data set of Hugging Face is no torch Dataset, but implements its protocol for batches.
    is_data = isinstance(first, Dataset | DataLoader) or hasattr(type(first), "__getitems__")
    return [*data] if is_data else []


def joined(entries: list[Any], name: str) -> tuple[Any, list[Tensor], tuple[Loader, ...]]:
    """Join the `entries` of the Task's argument `name`.

    Returns:
        One data set or DataLoader, each entry's indices into it, and each entry as a `Loader`.

    Raises:
        UserError: If the loaders have different collators.
    """
    parts = tuple(_part(entry, name) for entry in entries)
    data: Any = ConcatDataset([part.data for part in parts])
    shards = [*torch.arange(len(data)).split([len(part.data) for part in parts])]
    loaders = [each for each in entries if isinstance(each, DataLoader)]
    if not loaders:
        return data, shards, ()
    collate = loaders[0].collate_fn
    if different := [each.collate_fn for each in loaders if each.collate_fn != collate]:
        raise UserError(
            f"the loaders in `{name}` must have one collate_fn; got {collate!r:.60} and"
            f" {different[0]!r:.60}. Pass the same function to all"
        )
    size = None if loaders[0].batch_sampler is None else round(mean(map(_batch_size, loaders)))
    loader = DataLoader(
        data,
        size,
        shuffle=name == "train",
        num_workers=max(each.num_workers for each in loaders),
        collate_fn=collate,
        worker_init_fn=loaders[0].worker_init_fn,
    )
    return loader, shards, parts


def _part(entry: Any, name: str) -> Loader:
    """Take an entry apart. The result has no sampler if any order of its `data` will do."""
    if not isinstance(entry, DataLoader):
        return Loader(entry, None, None, None, drop_last=False, num_workers=0)
    loader = Loader.of(entry, f"`{name}` of a Task")
    if isinstance(entry.sampler, DistributedSampler):  # it selects this worker's samples
        loader = replace(loader, sampler=entry.sampler)
    if type(loader.sampler) is SubsetRandomSampler:
        indices = [*map(int, loader.sampler.indices)]
    elif name != "train" and loader.sampler is not None:
        indices = _first_pass(loader).samples.tolist()
    else:
        return loader
    return replace(loader, data=Subset(loader.data, indices), sampler=None, source=loader.data)


def _first_pass(loader: Loader) -> Epoch:
    return SamplerOrder(loader.sampler, loader.data, 0, loader.batch_size, None, left_out=()).first


def _batch_size(loader: DataLoader[Any]) -> float:
    """Return the size of the loader's batches, or their mean size with a batch sampler."""
    if loader.batch_size is not None:
        return loader.batch_size
    first = _first_pass(Loader.of(loader, "a Task"))
    return len(first.samples) / first.batches
