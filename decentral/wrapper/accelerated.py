"""Makes Accelerate's `save_state` and `load_state` preserve the state of every worker.

By default they save the first process's state and load it into all processes. With these hooks,
each process also writes its own part into the subfolder `decentral`. It does so without
communicating, because many scripts call `save_state` on the first process only. `load_state` uses
the parts if all of them exist.
"""

import gc
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decentral.errors import UserError
from decentral.utils.messages import warn
from decentral.wrapper.checkpoint import RankState, load_source, never_trained
from decentral.wrapper.core.model import unwrapped
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.disks import find_source
from decentral.wrapper.saving.folder import FOLDER, write_alone
from decentral.wrapper.saving.state import check_states


def follow_accelerators(optimizer: AveragingOptimizer, given: list[Any]) -> None:
    """Make `save_state` and `load_state` of each existing Accelerator cover all workers.

    `given` holds the user's optimizers, as passed to `wrap`.
    """
    accelerator_class = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    peers = optimizer.peers
    if accelerator_class is None or peers is None or not peers.has_one_group or peers.comm.n == 1:
        return
    is_prepared = any(hasattr(each, "gradient_state") for each in given)
    if is_prepared and peers.is_new and peers.optimizers.state and dist.get_rank() == 0:
        warn(
            "The optimizer already has a state, but the method starts afresh. If that state is from"
            " accelerator.load_state, call it after wrap, so that each worker resumes from its own."
        )
    # Use `type`, because isinstance raises for a proxy of a dead weak reference.
    for accelerator in [
        obj for obj in gc.get_objects() if issubclass(type(obj), accelerator_class)
    ]:
        if "_load_model_state_pre_hook" in vars(accelerator):  # its constructor has completed
            if "decentral_workers" not in vars(accelerator):
                accelerator.decentral_workers = Workers(accelerator)
            if accelerator.decentral_workers is not None:
                state = accelerator.gradient_state  # all Accelerators of a process share it
                peers.gradients.deferrals["accelerate"] = lambda state=state: (
                    not state.sync_gradients
                )
                accelerator.decentral_workers.follow(optimizer)


def disable_accelerator_hooks(accelerator: Any) -> None:
    """Prevent `wrap` from hooking into the Accelerator of a trainer that has its own saving."""
    accelerator.decentral_workers = None


class Workers:
    """Checkpoint hooks for the most recent wrapped optimizer whose model `accelerator` prepared."""

    def __init__(self, accelerator: Any):
        self._accelerator = accelerator
        # Maps each optimizer to the fingerprints of its frozen parameters at the time of `wrap`.
        self._frozen: Any = weakref.WeakKeyDictionary()
        self._loaded: Path | None = None
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._record_folder)
        Replaced().add(accelerator, "load_state", self._load)  # Accelerate has no post-load hook

    def follow(self, optimizer: AveragingOptimizer) -> None:
        """Register a wrapped optimizer, and record the fingerprints of its frozen parameters."""
        self._frozen[optimizer] = _frozen_fingerprints(optimizer.checkpoint_peers())

    def _optimizer(self) -> AveragingOptimizer | None:
        """Return the most recently registered optimizer whose model the accelerator prepared."""
        prepared = {id(p) for model in self._accelerator._models for p in model.parameters()}
        for optimizer in reversed([*self._frozen]):
            if any(id(p) in prepared for p in optimizer.strategy.model.module.parameters()):
                return optimizer
        return None

    def _others(self) -> dict[str, Any]:
        """Return the accelerator's GradScaler and objects registered for checkpointing, by name."""
        others = {f"custom {n}": each for n, each in enumerate(self._accelerator._custom_objects)}
        scaler = self._accelerator.scaler
        return others if scaler is None else others | {"scaler": scaler}

    def _save(self, models: Any, weights: Any, folder: str) -> None:
        """Write this worker's state into the checkpoint `folder`. Runs before `save_state`."""
        if (optimizer := self._optimizer()) is None:
            return
        peers = optimizer.checkpoint_peers()
        others = {}
        with optimizer.unaveraged():
            for name, other in self._others().items():
                with suppress(UserError):  # Accelerate still pickles the first process's state
                    check_states({name: other.state_dict()})
                    others[name] = other
            # Tensors unchanged since `wrap` are equal on all workers, and Accelerate saves them.
            unchanged = dict(_frozen_fingerprints(peers).items() & self._frozen[optimizer].items())
            try:
                part = RankState(
                    unwrapped(peers.model.module), peers, others, [*unchanged], unchanged
                )
            except UserError as error:
                warn("save_state keeps only the first worker, because %s", error)
                return
            write_part = part.copy(with_common=False)
        groups = peers.replica_groups
        metadata = {"workers": len(groups.workers), "processes": groups.processes}
        write_alone(Path(folder, FOLDER), metadata, peers.steps, groups.number, write_part)

    def _record_folder(self, models: Any, folder: str) -> None:
        """Remember the checkpoint `folder` for `_load`. Runs as a pre-hook of `load_state`."""
        self._loaded = Path(folder, FOLDER)

    def _load(self, load: Callable[..., None], *arguments: Any, **keywords: Any) -> None:
        """Call `load`, Accelerate's original `load_state`, then restore this worker's own state."""
        load(*arguments, **keywords)
        if (optimizer := self._optimizer()) is None or self._loaded is None:
            return
        peers = optimizer.checkpoint_peers()
        if (source := find_source(self._loaded, peers, needs_all=True)) is None:
            warn(
                "%s does not have all workers, so they resume from the single model that Accelerate"
                " loaded. To resume exactly, call save_state on every process, after wrap.",
                self._loaded,
            )
            return
        states = load_source(source, peers.model.module, peers)
        for name, other in self._others().items():
            if name in states:
                other.load_state_dict(states[name])


def _frozen_fingerprints(peers: Peers) -> dict[str, int]:
    """Return the fingerprints of the parameters that are not in the optimizer, by name."""
    frozen = never_trained(unwrapped(peers.model.module), peers)
    hashes = peers.model.whole_fingerprints([*frozen.values()]).tolist()
    return dict(zip(frozen, hashes, strict=True))
