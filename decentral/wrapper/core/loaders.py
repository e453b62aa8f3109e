"""Rebuilds the user's DataLoader with samples that decentral assigns, for `launch` and sites."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

from decentral.errors import UserError
from decentral.tasks.loaders import check_plain_iteration, plain_pass
from decentral.utils.counter_random import hash64

Source = DataLoader[Any] | Callable[[int], Any]
MAX_IDLE_BATCHES = 10_000  # consecutive batches without a call of optimizer.step()


def epoch_order(samples: int, seed: int | None, epoch: int) -> Tensor:
    """Return the order of the sample indices in `epoch`, unshuffled if `seed` is None."""
    if seed is None:
        return torch.arange(samples)
    generator = torch.Generator().manual_seed(int(hash64(seed, epoch)))
    return torch.randperm(samples, generator=generator)


def _inspect_sampler(sampler: Any, caller: str) -> tuple[int, bool]:
    """Return the number of samples that `sampler` yields per epoch, and whether it shuffles.

    Raises:
        UserError: Unless it is a SequentialSampler, or a RandomSampler that yields each sample
            once. The message names the API `caller`.
    """
    if (found := plain_pass(sampler)) is not None:
        return found
    got = type(sampler).__name__
    if getattr(type(sampler), "__iter__", None) is RandomSampler.__iter__:
        got += " with replacement" if sampler.replacement else " with num_samples"
    raise UserError(
        f"{caller} draws each sample once per epoch, so the DataLoader needs a dataset with"
        f" indices and no custom sampler; got {got}. Use shuffle=True or False, and"
        " torch.utils.data.Subset for a part of the data"
    )


class Data(NamedTuple):
    """A source of batches: a DataLoader, or a function that maps a batch index to a batch.

    Attributes:
        source: The DataLoader or the function.
        samples: Number of samples per epoch. None for a function, which is unbounded.
        batch_size: Number of samples per batch. For a function, each index counts as one sample.
        shuffles: Whether the DataLoader shuffles.
    """

    source: Source
    samples: int | None = None
    batch_size: int = 1
    shuffles: bool = False

    @classmethod
    def of(cls, source: Source, caller: str) -> Data:
        """Validate `source`, a DataLoader or a function from index to batch, and wrap it in `Data`.

        Raises:
            UserError: If `source` cannot be split among workers. The message names the API
                `caller`.
        """
        if not isinstance(source, DataLoader):
            if callable(source):
                return cls(source)
            raise UserError(
                f"{caller} needs a torch DataLoader, or a function that maps a batch index to a"
                f" batch; got {type(source).__name__}"
            )
        if isinstance(source.dataset, IterableDataset) or source.batch_size is None:
            raise UserError(
                f"{caller} distributes the samples, so the DataLoader needs a dataset with"
                " indices, a batch_size, and no custom sampler; or pass a function that maps a"
                " batch index to a batch"
            )
        check_plain_iteration(source, caller)
        samples, shuffles = _inspect_sampler(source.sampler, caller)
        if samples > (available := len(source.dataset)):  # pyright: ignore
            raise UserError(
                f"the sampler draws from {samples} samples, but the dataset has {available}; build"
                " the sampler over the loader's dataset"
            )
        if samples < source.batch_size:
            raise UserError(f"the data has {samples} samples, less than a batch")
        return cls(source, samples, source.batch_size, shuffles)

    def batches(self, samples: Iterable[list[int]]) -> Iterator[Any]:
        """Return an iterator with one batch for each list of indices in `samples`."""
        source = self.source
        if not isinstance(source, DataLoader):
            return (source(number) for (number,) in samples)
        return iter(with_samples(source, samples))


def with_samples(
    loader: DataLoader[Any], samples: Iterable[list[int]], generator: torch.Generator | None = None
) -> DataLoader[Any]:
    """Return a copy of `loader` that reads one batch for each list of indices in `samples`.

    `generator` seeds the loader's processes, in place of torch's global generator.
    """
    return DataLoader(
        loader.dataset,
        batch_sampler=samples,  # pyright: ignore
        num_workers=loader.num_workers,
        collate_fn=loader.collate_fn,
        pin_memory=loader.pin_memory,
        timeout=loader.timeout,
        worker_init_fn=loader.worker_init_fn,
        multiprocessing_context=loader.multiprocessing_context,
        prefetch_factor=loader.prefetch_factor,
        persistent_workers=loader.persistent_workers,
        generator=generator,
    )
