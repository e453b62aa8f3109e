"""Makes the Trainer of transformers a site's loop. `decentral.hf.Average` calls this.

Callbacks see neither the loss of a step nor where batches come from. So two methods of this one
trainer object are replaced while it trains: `training_step` and `get_batch_samples`.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from torch import Tensor
from torch.utils.data import DataLoader, IterableDataset

from decentral.errors import UserError
from decentral.wrapper.loaders import Data
from decentral.wrapper.site import SiteStrategy
from decentral.wrapper.site_job import Follower, samples_of_batches

REPLACED = "training_step", "get_batch_samples"


class TrainerAtSite:
    """Tells the site each loss. If the run has an end, the trainer follows the run too.

    loader: the trainer's own. control: the trainer's, at its start.
    """

    def __init__(self, trainer: Any, site: SiteStrategy, loader: Any, control: Any):
        self._trainer, self._site, self._follower = trainer, site, None
        self._own = {name: vars(trainer)[name] for name in REPLACED if name in vars(trainer)}
        self._training_step, self._get_samples = trainer.training_step, trainer.get_batch_samples
        if site.has_end:
            self._check()
            self._batches = self._dealt(loader)
            self._follower = Follower(trainer.lr_scheduler, site.optimizers.param_groups)
            trainer.get_batch_samples = self._samples
            self.follow_run(control)
        trainer.training_step = self._step

    @property
    def has_end(self) -> bool:
        return self._site.has_end

    def release(self) -> None:
        """Give the trainer its own methods back."""
        for name in REPLACED:
            vars(self._trainer).pop(name, None)
        vars(self._trainer).update(self._own)

    def follow_run(self, control: Any) -> None:
        """Set the learning rate of the next step, or end the training if the run has ended."""
        self._site.told = None  # if a GradScaler has skipped the step
        if self._follower is None:
            return
        if (status := self._site.next_step()) is None:
            control.should_training_stop = True
            return
        step = int(status.share * self._trainer.state.max_steps + 1e-6)
        self._follower.move(step, status.share, int(status.rollbacks))

    def _check(self) -> None:
        steps, total = self._trainer.state.max_steps, self._site.total_steps
        if total is not None and steps < total:
            raise UserError(
                f"the run has total_steps={total}, but this trainer would end after {steps} steps;"
                f" set TrainingArguments(max_steps={total})"
            )

    def _dealt(self, loader: Any) -> Iterator[Any]:
        """The trainer's batches, with the samples that the site claims."""
        arguments = self._trainer.args
        order = getattr(arguments, "train_sampling_strategy", "random")
        by_length = getattr(arguments, "group_by_length", False)
        if isinstance(loader.dataset, IterableDataset) or by_length or order == "group_by_length":
            raise UserError(
                "a run with total_steps or total_tokens deals out the samples itself, so the"
                " trainer needs a data set with indices, and no grouping by length"
            )
        plain = DataLoader(
            loader.dataset,
            batch_size=arguments.train_batch_size,
            shuffle=order != "sequential",
            num_workers=loader.num_workers,
            collate_fn=loader.collate_fn,
            pin_memory=loader.pin_memory,
            worker_init_fn=loader.worker_init_fn,
            prefetch_factor=loader.prefetch_factor,
        )
        data = Data.of(plain, "decentral.hf.Average")
        same_batch = self._trainer.get_tp_size() > 1
        return _lazily(lambda: data.batches(samples_of_batches(self._site, data, same_batch)))

    def _samples(self, _: Iterator[Any], *arguments: Any, **named: Any) -> Any:
        batches = iter(()) if self._site.is_finished else self._batches
        return self._get_samples(batches, *arguments, **named)

    def _step(self, model: Any, inputs: Any, *arguments: Any, **named: Any) -> Tensor:
        tokens = 0
        if self._site.total_tokens is not None:
            tokens = _tokens_in(inputs) * self._trainer.args.world_size
        loss = self._training_step(model, inputs, *arguments, **named)  # its share of the step's
        before = self._site.told or (0.0, 0)
        self._site.told = before[0] + loss.detach(), before[1] + tokens
        return loss


def _lazily(make: Any) -> Iterator[Any]:
    """So that a site of a run that is over claims no data."""
    yield from make()


def _tokens_in(inputs: Any) -> int:
    if isinstance(inputs, Mapping) and "input_ids" in inputs:
        mask = inputs.get("attention_mask")
        has_mask = isinstance(mask, Tensor) and mask.shape == inputs["input_ids"].shape
        return int(mask.sum()) if has_mask else inputs["input_ids"].numel()  # pyright: ignore
    raise UserError("the run has total_tokens, but the batches have no input_ids; use total_steps")
