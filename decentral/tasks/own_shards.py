"""Joins a list with one data set or DataLoader for each worker into one set and its shards."""

from typing import Any

import torch
from torch import Tensor
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, SubsetRandomSampler

from decentral.errors import UserError
from decentral.tasks.loaders import Loader, plain_pass


def is_per_worker(train: Any) -> bool:
    """Return whether `train` is a list of data sets or DataLoaders, and not of samples."""
    first = train[0] if isinstance(train, list | tuple) and train else None
    # A data set of Hugging Face is no torch Dataset, but implements its protocol for batches.
    return isinstance(first, Dataset | DataLoader) or hasattr(type(first), "__getitems__")


def joined(entries: list[Any]) -> tuple[Any, list[Tensor]]:
    """Return the `entries` as one data set or DataLoader, and each entry's indices into it.

    Raises:
        UserError: If the loaders make their batches in different ways, or need their own order.
    """
    parts = [_samples_of(each) if isinstance(each, DataLoader) else each for each in entries]
    data: Any = ConcatDataset(parts)
    shards = [*torch.arange(len(data)).split([len(part) for part in parts])]
    loaders = [each for each in entries if isinstance(each, DataLoader)]
    if not loaders:
        return data, shards
    settings = {}
    for name in "batch_size", "collate_fn", "worker_init_fn":
        settings[name], *others = (getattr(loader, name) for loader in loaders)
        if different := [other for other in others if other != settings[name]]:
            raise UserError(
                f"the loaders in `train` must have one {name}; got {settings[name]!r:.60} and"
                f" {different[0]!r:.60}. Pass the same value to all"
            )
    readers = max(loader.num_workers for loader in loaders)
    return DataLoader(data, shuffle=True, num_workers=readers, **settings), shards


def _samples_of(loader: DataLoader[Any]) -> Any:
    """Return the data set with the samples that `loader` reads in an epoch."""
    sampler = Loader.of(loader, "`train` of a Task").sampler
    if type(sampler) is SubsetRandomSampler:
        return Subset(loader.dataset, [*map(int, sampler.indices)])
    if sampler is not None and plain_pass(sampler) is None:
        raise UserError(
            "each worker shuffles its own samples, so a loader in `train` cannot have a"
            f" {type(sampler).__name__}; pass a Subset with shuffle=True"
        )
    return loader.dataset
