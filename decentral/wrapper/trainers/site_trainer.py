"""Lets a run in a bucket assign a trainer's batches, set its learning rate, and end it."""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from decentral.errors import UserError
from decentral.tasks.loaders import check_plain_iteration
from decentral.wrapper.core.loaders import Data
from decentral.wrapper.site.job import samples_of_batches
from decentral.wrapper.site.schedule import Follower
from decentral.wrapper.site.site import SiteStrategy


class TrainerJob:
    """Drives the trainer of a site whose run has `total_steps` or `total_tokens`.

    Args:
        site: The site.
        steps: The number of steps after which the trainer would stop by itself.
        setting: The trainer option that sets `steps`, with {} for the value, for error messages.
        schedulers: The learning rate schedulers, configured for `steps` steps.
    """

    def __init__(self, site: SiteStrategy, steps: float, setting: str, schedulers: list[Any]):
        if (total := site.total_steps) is not None and steps < total:
            raise UserError(
                f"the run has total_steps={total}, but this trainer would end after {steps} steps;"
                f" set {setting.format(total)}"
            )
        self._site, self._steps = site, steps
        self.followers = Follower.of_each_optimizer(schedulers, site.optimizers.param_groups)

    def follow_run(self) -> bool:
        """Set the learning rate of the next step. Returns False if the run has ended."""
        if (status := self._site.next_step()) is None:
            return False
        for follower in self.followers:
            step = int(status.share * self._steps + 1e-6)
            follower.move(step, status.share)
        return True

    def batches(self, loader: Any, size: int, same_batch: bool = False) -> Iterator[Any]:
        """Iterate over the samples of `loader` that this site claims, in batches of `size`.

        If `same_batch` is True, all processes of the site receive the same batches.
        """
        if isinstance(loader.dataset, IterableDataset):
            raise not_dealt("has no indices")
        check_plain_iteration(loader, "Average")
        plain = DataLoader(
            loader.dataset,
            batch_size=size,
            sampler=self._plain_sampler(loader),
            num_workers=loader.num_workers,
            collate_fn=loader.collate_fn,
            pin_memory=loader.pin_memory,
            worker_init_fn=loader.worker_init_fn,
            prefetch_factor=loader.prefetch_factor,
        )
        data = Data.of(plain, "Average")

        def lazily() -> Iterator[Any]:  # so that a site of a run that is over claims no data
            yield from data.batches(samples_of_batches(self._site, data, same_batch))

        return lazily()

    def _plain_sampler(self, loader: Any) -> Any:
        """Return the loader's sampler without the trainer's sharding and seeding."""
        batches = loader.batch_sampler
        while _is_of_accelerate(batches) and hasattr(batches, "batch_sampler"):
            batches = batches.batch_sampler
        if loader.batch_size is None and type(batches) is not BatchSampler:
            raise not_dealt(f"has the batch sampler {type(batches).__name__}")
        sampler: Any = batches.sampler
        if type(sampler) is DistributedSampler:
            if sampler.num_replicas > len(self._site.replica_groups.local_ranks):
                raise not_dealt(f"has a DistributedSampler for {sampler.num_replicas} processes")
            samples: Any = sampler.dataset
            return RandomSampler(samples) if sampler.shuffle else SequentialSampler(samples)
        if isinstance(sampler, RandomSampler) and _is_of_accelerate(sampler):
            return RandomSampler(sampler.data_source, sampler.replacement, sampler.num_samples)
        return sampler

    def tokens_in(self, batch: Any) -> int:
        """Return the number of tokens in `batch` times the number of processes of the site.

        The result is 0 if the run has no `total_tokens`.
        """
        if self._site.total_tokens is None:
            return 0
        if not isinstance(batch, Mapping) or "input_ids" not in batch:
            raise UserError(
                "the run has total_tokens, but the batches have no input_ids; use total_steps"
            )
        mask, tokens = batch.get("attention_mask"), batch["input_ids"]
        has_mask = isinstance(mask, Tensor) and mask.shape == tokens.shape
        count = int(mask.sum()) if has_mask else tokens.numel()  # pyright: ignore
        return count * len(self._site.replica_groups.local_ranks)


def _is_of_accelerate(sampler: Any) -> bool:
    return type(sampler).__module__.startswith("accelerate.")


def not_dealt(why: str) -> UserError:
    """Return the error for a DataLoader whose samples cannot be divided among the sites.

    `why` completes the message, such as "has no indices".
    """
    return UserError(
        "a run with total_steps or total_tokens distributes the samples, so the trainer needs"
        " a data set with indices, and no grouping by length or custom sampler, but its data"
        f" {why}"
    )
