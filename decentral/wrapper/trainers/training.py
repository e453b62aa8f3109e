"""The logic that the callbacks for transformers and Lightning share during one training run.

It wraps the trainer's optimizer, resumes the workers, and puts the mean of all workers into the
model while the trainer evaluates or saves it.
"""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import nn

from decentral.algorithms.algorithm import DDP_WARMUP, steps_of_warmup
from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.utils.messages import warn
from decentral.wrapper.checkpoint import Stateful, load_source, save
from decentral.wrapper.core.mean import Copy, Mean
from decentral.wrapper.core.state import clear_method_state
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.saving.disks import find_source
from decentral.wrapper.saving.folder import find
from decentral.wrapper.wrapping import wrap

IN_LOCK_STEP = 20  # consecutive local steps with a collective before a warning
TRAINER_PACKAGES = ("decentral", "lightning", "pytorch_lightning", "transformers")


class Arguments(NamedTuple):
    """The arguments for `wrap` that a callback has received."""

    algorithm: str | Mapping[str, Any]
    topology: str | Mapping[str, Any] | None
    options: Mapping[str, Any]

    @classmethod
    def checked(cls, algorithm: Any, topology: Any, options: Mapping[str, Any]) -> Arguments:
        """Create the `Arguments`. Raise UserError if `options` lets slow workers skip steps."""
        if options.get("pace", "equal") != "equal":
            raise UserError("the trainer's loop cannot skip steps; remove it", "pace")
        return cls(algorithm, topology, options)

    @property
    def is_site(self) -> bool:
        """Whether `over` is given, so that this worker exchanges through a bucket."""
        return self.options.get("over") is not None

    @property
    def timeout_s(self) -> float:
        return {**(wrap.__kwdefaults__ or {}), **self.options}["timeout_s"]

    def wrap(self, model: nn.Module, optimizers: Sequence[Any], steps: float) -> AveragingOptimizer:
        """Call `decentral.wrap` with these arguments, first calling `mesh` if it is callable.

        `steps` is the length of the training, or infinite if that is unknown.
        """
        options = {**self.options, **self._warmup_in_steps(steps)}
        if callable(options.get("mesh")):  # a trainer may open the process group late
            options["mesh"] = options["mesh"]()
        return wrap(model, optimizers, self.algorithm, self.topology, **options)

    def _warmup_in_steps(self, steps: float) -> dict[str, int]:
        """Return the option that replaces a `ddp_warmup` that is a share of the `steps`."""
        named = self.algorithm if isinstance(self.algorithm, Mapping) else {}
        method = {**named, **self.options}
        share = method.get("ddp_warmup")
        if share is None:
            share = DDP_WARMUP
        is_share = isinstance(share, float) and 0 < share < 1
        if not (method.get("ddp_recipe") and is_share and 0 < steps < math.inf):
            return {}
        return {"ddp_warmup": steps_of_warmup(share, int(steps))}


class Training:
    """One training run of `model` under a trainer. All processes must create one.

    Args:
        arguments: The arguments for `wrap`.
        model: The trainer's model.
        optimizers: The trainer's optimizers. On resuming, they hold the first worker's state.
        step: The step at which the trainer starts.
        steps: The step at which the trainer ends, if known.
        folder: Where the checkpoint from which the trainer resumes should hold the workers' states.

    Attributes:
        states: This process's saved states of other objects, or None if the workers did not resume.
    """

    def __init__(
        self,
        arguments: Arguments,
        model: nn.Module,
        optimizers: Sequence[Any],
        step: int,
        steps: float,
        folder: Path | None,
    ):
        self._model = model
        self._mean: Mean | None = None
        self.states: dict[str, Any] | None = None
        has_workers = not arguments.is_site and _has_workers(folder, step, arguments.timeout_s)
        if isinstance(wrapped := optimizers[0], AveragingOptimizer):  # by an earlier training
            self.optimizer = wrapped
            wrapped.confine_ddp()
            wrapped.restart()
        else:
            for optimizer in optimizers if has_workers else ():
                clear_method_state(optimizer)
            self.optimizer = arguments.wrap(model, optimizers, steps)
        self.strategy = strategy = self.optimizer.strategy
        strategy.optimizers.refuses_steps = False
        strategy.optimizers.expect_steps()
        self.site = self.optimizer.site
        self.has_others = len(strategy.replica_groups.workers) > 1
        if folder is not None and has_workers:
            self._load_workers(folder)
        elif folder is not None and self.site is None:
            warn(
                "%s has no checkpoint of the workers; all resume from the model that the trainer"
                " has loaded",
                folder,
            )
        self._sent = strategy.bytes_sent
        self._collectives = 0
        self._in_lock_step = 0

    def _load_workers(self, folder: Path) -> None:
        """Load each worker's own state from the checkpoint `folder`.

        Warn if the mean of the loaded models differs from the model that the trainer had loaded.
        """
        peers = self.optimizer.checkpoint_peers()
        loaded, *_ = peers.copy_model()
        source = find_source(folder, peers)
        assert source is not None, "a machine has it"
        self.states = load_source(source, self._model, peers)
        if source.lost or source.metadata["workers"] != len(peers.replica_groups.workers):
            return
        with self.optimizer.averaged():
            mean, *_ = peers.copy_model()
        if mean.shape != loaded.shape:  # other layers trained then
            return
        rounding = 8 * max(torch.finfo(p.dtype).eps for p in peers.model.named.values())
        if (mean - loaded).norm() > rounding * loaded.norm():
            warn(
                "Training resumes from the workers in %s, but their mean is not the model"
                " beside them. If they are from another run, remove that folder and retry",
                folder,
            )

    def restore(self, others: Mapping[str, Stateful]) -> None:
        """Restore each object in `others` whose name is in the checkpoint that was loaded."""
        for name, other in others.items():
            if self.states is not None and name in self.states:
                other.load_state_dict(self.states[name])

    # A step.

    def end_step(self) -> None:
        """Warn once if the trainer or the model keeps running collectives in purely local steps."""
        if not self.has_others or self._in_lock_step == IN_LOCK_STEP:
            return
        before, sent = self._collectives, self._sent
        self._collectives = self.strategy.optimizers.collectives.between_workers()
        self._sent = self.strategy.bytes_sent
        if self._sent == sent:
            self._in_lock_step = self._in_lock_step + 1 if self._collectives > before else 0
        if self._in_lock_step == IN_LOCK_STEP and dist.get_rank() == 0:
            warn(
                "The method sends nothing in these steps, but the trainer or the model makes %d"
                " collective(s) between workers in each. Every one costs a round trip, and lets"
                " fast workers wait for slow ones. Log and gather metrics less often.",
                self._collectives - before,
            )

    # The mean.

    def take_mean(self, is_over: bool) -> None:
        """Set the model to the mean of all workers, unless it already holds the mean.

        `is_over` says that training has ended. A site then first contributes its remaining steps.
        """
        if self._mean is None:
            self.optimizer.eval()
            self._replace(is_over, ())

    def _replace(self, is_over: bool, copies: Sequence[Copy]) -> None:
        """Set the model and its `copies`, such as an EMA, to the mean of all workers.

        `is_over` says that training has ended. A site then first contributes its remaining steps.
        """
        if is_over and self.site is not None:
            self.optimizer.close()  # so that the model of all sites has the last steps
        self._mean = Mean(self.strategy, copies)

    def restore_local(self) -> None:
        """Restore the worker's local model, except for tensors that user code has modified."""
        mean, self._mean = self._mean, None
        if mean is not None:
            self._adopt_changes(mean)
            mean.undo(keep_modified=True)

    def _adopt_changes(self, mean: Mean) -> None:
        """Restart the method if user code has modified the parameters since they were averaged.

        Otherwise an outer optimizer would treat the modification as a training update.
        """
        if not mean.has_modified_parameters():
            return
        if self.site is not None:
            raise UserError(
                "a callback has modified the parameters while they held the model of all sites,"
                " which one site cannot change; modify a copy of the model instead"
            )
        again = Mean(self.strategy)  # the method must start from the same weights on all workers
        self.optimizer.restart()
        again.undo()

    @contextmanager
    def averaged(self, is_over: bool, copies: Sequence[Copy]) -> Iterator[None]:
        """Set the model and its `copies`, such as an EMA, to the mean of all workers for a block.

        `is_over` says that training has ended. A site then first contributes its remaining steps.
        """
        if self._mean is not None:
            yield
            return
        with self.strategy.optimizers.evaluating():
            self._replace(is_over, copies)
            try:
                yield
            except BaseException:  # the other workers may not be here, so do not communicate
                mean, self._mean = self._mean, None
                if mean is not None:
                    mean.undo()
                raise
            self.restore_local()

    def save(self, folder: Path, others: Mapping[str, Any]) -> None:
        """Save each worker's own state, and the objects in `others`, in the checkpoint `folder`.

        The model must hold the mean when this is called. Frozen parameters that no optimizer holds
        are omitted if they are identical on all workers.
        """
        assert self._mean is not None, "the trainer saves the mean"
        self._adopt_changes(self._mean)
        with self._mean.undone(keep_modified=True):
            save(folder, self._model, self.optimizer, frozen=False, **others).result()

    def end(self, keeps_model: bool = False, copies: Sequence[Copy] = ()) -> None:
        """Finish training, and leave the mean of all workers in the model.

        Args:
            keeps_model: Whether the trainer has loaded its best model, which then stays in place.
            copies: Further modules or tensors to average, unless the model already holds the mean.
        """
        if self._mean is None:
            self.optimizer.average(*copies)
        elif self.site is not None:  # it may have stopped early
            keeps_model |= self._mean.has_modified_parameters()
            present = self.site.copy_model()
            self._mean.undo()
            self.optimizer.average()  # which contributes the last steps
            if keeps_model:
                self.site.set_model(present)
        # Otherwise the model stays the mean, or the best one, which the trainer has loaded.
        self._mean = None
        if self.optimizer.peers is not None:  # also if `average` was not needed
            self.optimizer.peers.gradients.unwatch()


def has_user_hook(owners: Iterable[Any], name: str) -> bool:
    """Return whether any of `owners` has a method `name` that user code defines.

    Methods from decentral, Lightning and transformers do not count.
    """
    hooks = [getattr(owner, name, None) for owner in owners]
    modules = [getattr(hook, "__module__", None) or "" for hook in hooks if hook is not None]
    return any(module.partition(".")[0] not in TRAINER_PACKAGES for module in modules)


def optimizer_was_replaced() -> UserError:
    """Return the error for a trainer that no longer steps the optimizer that was wrapped."""
    return UserError(
        "Average wraps the trainer's optimizer when training starts, but that optimizer has been"
        " replaced; end the training there, and start another one with the new optimizer"
    )


def _has_workers(folder: Path | None, step: int, timeout_s: float) -> bool:
    """Return whether `folder` holds the workers' states on any machine.

    Raises:
        UserError: If the processes resume from different steps.
    """
    if not dist.is_initialized():  # `wrap` says so
        return False
    if (difference := find_disagreement({"the step": step}, timeout_s)) is not None:
        raise UserError(
            f"all processes must resume from the same checkpoint, but {difference}; name one that"
            " all machines have, or copy the newest to the others"
        )
    return any(gather(folder is not None and find(folder) is not None, timeout_s))
