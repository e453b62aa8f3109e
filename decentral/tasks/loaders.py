"""Takes a DataLoader apart into its data, its collator and the order of its batches."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
    Subset,
    TensorDataset,
    default_collate,
)

from decentral.errors import UserError
from decentral.tasks.batches.collation import Collate, without_collator
from decentral.tasks.sampling.prepared import WorkerInit, prepared, unwrapped
from decentral.tasks.sampling.sampler_order import Epoch, SamplerOrder

PLAIN_DATA = TensorDataset, list, tuple  # reading these runs none of the user's code


@dataclass(frozen=True)
class Loader:
    """What a run uses of a DataLoader.

    Attributes:
        data: The data set.
        collate: The loader's `collate_fn`, or None if that is torch's default.
        batch_size: The number of samples in a batch, or None with a batch sampler.
        sampler: The sampler or batch sampler, or None if the loader only shuffles all samples.
        drop_last: Whether the last batch of a sampler's epoch is dropped if it is short.
        num_workers: The number of the loader's processes.
        has_ready_batches: Whether each item of the data set is a batch.
        worker_init: The loader's `worker_init_fn`, if torch would call it.
        lent_collate: The function that this held-out loader has put into `Task.test_collate`.
        warning: A warning about the sampler of held-out data, if any.
        order: The batches of `sampler` in one run. See `for_run`.
        parts: The entries of a list with the data of each worker, which `data` joins.
        source: The user's data set, if `data` is the subset that a sampler selects.
    """

    data: Any
    collate: Collate | None
    batch_size: int | None
    sampler: Any
    drop_last: bool
    num_workers: int
    has_ready_batches: bool = False
    worker_init: WorkerInit | None = None
    lent_collate: Collate | None = None
    warning: str | None = None
    order: SamplerOrder | None = None
    parts: tuple[Loader, ...] = ()
    source: Any = None

    @classmethod
    def of(cls, loader: DataLoader[Any], caller: str) -> Loader:
        """Take `loader` apart. Errors name the argument or the function `caller`."""
        dataset = loader.dataset
        if isinstance(dataset, IterableDataset) or not hasattr(dataset, "__len__"):
            raise UserError(
                f"{caller} needs a DataLoader whose data set has indices and a length; got"
                f" {type(dataset).__name__}. Training samples that are read in order are a"
                " decentral.Stream, whose function returns the samples of one worker"
            )
        check_plain_iteration(loader, caller)
        collate = None if loader.collate_fn is default_collate else loader.collate_fn
        size, sampler = loader.batch_size, loader.sampler
        has_ready_batches = loader.batch_sampler is None
        if has_ready_batches:
            size, collate = 1, partial(_only_item, loader.collate_fn)
        elif size is None:
            sampler = loader.batch_sampler
        if size is not None and _shuffles_all(sampler, dataset):
            sampler = None
        drop_last, workers = loader.drop_last, loader.num_workers
        runs_own_code = type(dataset) is not TensorDataset or collate is not None
        init = loader.worker_init_fn if workers and runs_own_code else None
        return cls(dataset, collate, size, sampler, drop_last, workers, has_ready_batches, init)

    def prepare(self, data: Any) -> Any:
        """Return `data`, which has the loader's samples, as the loader's processes would see it."""
        in_processes = [
            (part.data if part.source is None else part.source, part.worker_init)
            for part in self.parts or [replace(self, data=data)]
            if part.num_workers and (part.worker_init or type(part.data) not in PLAIN_DATA)
        ]
        return prepared(data, self.worker_init, in_processes)

    @property
    def has_own_orders(self) -> bool:
        """Whether the `parts` do more than shuffle their samples into batches of one size."""
        return self.has_several_sizes or any(
            p.sampler is not None or p.drop_last for p in self.parts
        )

    @property
    def has_several_sizes(self) -> bool:
        """Whether the `parts` differ in their batch sizes, or have batch samplers."""
        sizes = {p.batch_size for p in self.parts if p.batch_size or p.sampler is not None}
        return len(sizes) > 1 or None in sizes

    def for_run(self, seed: int, batch_size: int | None = None) -> Loader:
        """Return the loader with its `order`. `batch_size` replaces its own, if it has one."""
        if self.sampler is None:
            return self
        size = self.batch_size and (batch_size or self.batch_size)
        data = unwrapped(self.data)
        return replace(self, order=SamplerOrder(self.sampler, data, seed, size, self.drop_last))

    def for_evaluation(self, name: str, beside: Loader | None) -> Loader:
        """Return the loader of the held-out set `name`, with the samples of one pass in `data`.

        Evaluations have one batch size. If the loader `beside` has another, `data` has the batches.
        """
        has_own_batches = self.batch_size is None or (
            beside is not None and beside.batch_size not in (None, self.batch_size)
        )
        is_whole = self.sampler is None or plain_pass(self.sampler) == (len(self.data), False)
        data = self.prepare(self.data)
        if is_whole and not has_own_batches:
            return replace(self, data=data, sampler=None)
        sampler = range(len(self.data)) if is_whole or self.sampler is None else self.sampler
        order = SamplerOrder(sampler, self.data, 0, self.batch_size, drop_last=None)
        epoch, warning = order.first, None
        samples = epoch.samples.unique()
        if not samples.equal(order.epoch(1).samples.unique()):
            warning = (
                f"the sampler of `{name}` draws other samples in each pass, so evaluations use the"
                f" {len(samples)} samples of one pass; remove it to evaluate all {len(self.data)}"
            )
        if has_own_batches:
            data = InBatches(data, epoch)
        elif not epoch.samples.equal(torch.arange(len(data))):
            data = Subset(data, epoch.samples.tolist())
        return replace(self, data=data, sampler=None, warning=warning)


def take_apart(
    given: Mapping[str, Any],
    collate: Collate | None,
    test_collate: Collate | None,
    earlier: Mapping[str, Loader],
    parts: Mapping[str, tuple[Loader, ...]],
) -> tuple[dict[str, Loader], Collate | None, Collate | None]:
    """Return a `Loader` for each DataLoader among a Task's data, and the Task's two collators.

    A missing collator is taken from a loader: `collate` from `train`, and `test_collate` from
    `test`, or else from `validation`.

    Args:
        given: The data sets or DataLoaders by the name of their argument.
        collate: The Task's current `collate`.
        test_collate: The Task's current `test_collate`.
        earlier: The loaders from an earlier call. Since then, other data may have been assigned to
            the Task, or passed to `dataclasses.replace`.
        parts: The `Loader.parts` of the loaders that join a list.
    """
    main = "test" if "test" in given else "validation"
    new = {
        name: replace(Loader.of(data, f"`{name}` of a Task"), parts=parts.get(name, ()))
        for name, data in given.items()
        if isinstance(data, DataLoader)
    }
    loaders = {name: each for name, each in earlier.items() if each.data is given.get(name)}
    if "train" in new:
        loaders["train"] = new.pop("train")
        collate = _unless_taken(collate, earlier.get("train"))
        collate = _only_collate(collate, "collate", loaders["train"], "train")
    if main in new:
        test_collate = _unless_taken(test_collate, earlier.get(main))
    lent = None
    for name, each in new.items():
        loader = each.for_evaluation(name, loaders.get("test"))
        if name != main:
            loaders[name] = replace(loader, collate=loader.collate or test_collate)
            continue
        own = _only_collate(test_collate, "test_collate", loader, name)
        used = own or plain_collate(collate, loaders)
        if test_collate is None and used != collate:
            lent = used
        loaders[name] = replace(loader, collate=own, lent_collate=lent)
    return loaders, collate, test_collate or lent


def plain_collate(collate: Collate | None, loaders: Mapping[str, Loader]) -> Collate | None:
    """Return the function for a held-out loader without a `collate_fn`.

    That is the Task's `collate`, unless this is the `collate_fn` of the training loader.
    """
    is_of_loader = "train" in loaders and collate is loaders["train"].collate
    return default_collate if collate and is_of_loader else collate


def _unless_taken(collate: Collate | None, replaced: Loader | None) -> Collate | None:
    """Return `collate`, or None if the Task has taken it from the loader that is now `replaced`."""
    return None if replaced and collate is (replaced.collate or default_collate) else collate


def _only_collate(
    given: Collate | None, argument: str, loader: Loader, name: str
) -> Collate | None:
    """Return the Task's `argument`, `given`, or else the `collate_fn` of its loader `name`."""
    if given is not None and loader.collate not in (None, given):
        raise UserError(
            f"the loader `{name}` has a collate_fn, and `{argument}` is another function; pass only"
            " one of them"
        )
    return loader.collate if given is None else given


class InBatches(Subset[Any]):
    """The samples of an `epoch` in their order, which evaluations read in its batches."""

    def __init__(self, dataset: Any, epoch: Epoch):
        super().__init__(dataset, epoch.samples.tolist())
        self.bounds = epoch.bounds


def batch_sizes(data: Any, samples: Tensor) -> list[int] | None:
    """Return how ascending `samples` divide into the batches of `data`, or None if it has none."""
    data = without_collator(data)
    if not isinstance(data, InBatches):
        return None
    numbers = torch.searchsorted(data.bounds, samples.contiguous(), right=True)
    return numbers.unique_consecutive(return_counts=True)[1].tolist()


def check_plain_iteration(loader: DataLoader[Any], caller: str) -> None:
    """Raise UserError if `loader` overrides `__iter__`, which the API `caller` would bypass."""
    package = type(loader).__iter__.__module__.partition(".")[0]
    if package not in ("torch", "torchdata", "accelerate"):
        raise UserError(
            f"{caller} builds its own DataLoader, which would bypass"
            f" {type(loader).__name__}.__iter__; use a plain DataLoader with a collate_fn"
        )


def plain_pass(sampler: Any) -> tuple[int, bool] | None:
    """Return the length of a sampler that yields each index once, and whether it shuffles.

    Return None unless it is a SequentialSampler or a RandomSampler without further options.
    """
    iterate = getattr(type(sampler), "__iter__", None)
    if iterate is SequentialSampler.__iter__:
        return len(sampler.data_source), False
    is_random = iterate is RandomSampler.__iter__ and not sampler.replacement
    if is_random and sampler.num_samples == len(sampler.data_source):
        return sampler.num_samples, True
    return None


def _shuffles_all(sampler: Any, dataset: Any) -> bool:
    """Return whether `sampler` only shuffles `dataset`, possibly for several processes."""
    if getattr(type(sampler), "__iter__", None) is DistributedSampler.__iter__:
        return sampler.shuffle and len(sampler.dataset) == len(dataset)
    return plain_pass(sampler) == (len(dataset), True)


def _only_item(convert: Collate, items: list[Any]) -> Any:
    """Return the batch of a DataLoader with `batch_size=None`, whose items are batches."""
    if len(items) != 1:
        raise UserError(
            f"the items of the loader are batches, so a batch takes 1; got {len(items)}"
        )
    return convert(items[0])
