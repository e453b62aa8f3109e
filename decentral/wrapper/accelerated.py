"""Lets Accelerate's `save_state` and `load_state` keep the state of every worker.

By themselves they save the first process, and load it into all. So each process also writes its own
part into the folder `decentral`. It asks no other for that, because many scripts call `save_state`
on the first process alone. `load_state` takes the parts if all are there.
"""

import gc
import logging
import sys
import weakref
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch.distributed as dist

from decentral.errors import UserError
from decentral.wrapper.checkpoint import Part, load_source, never_trained
from decentral.wrapper.core.model import unwrapped
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.replaced import Replaced
from decentral.wrapper.saving.disks import find_source
from decentral.wrapper.saving.folder import FOLDER, write_alone
from decentral.wrapper.saving.state import check_states

log = logging.getLogger(__name__)


def follow_accelerators(optimizer: AveragingOptimizer, given: list[Any]) -> None:
    """Hook into each Accelerator there is. given: the optimizers that `wrap` has got."""
    kind = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    peers = optimizer.peers
    if kind is None or peers is None or not peers.has_one_group or peers.comm.n == 1:
        return
    is_prepared = any(hasattr(each, "gradient_state") for each in given)
    if is_prepared and peers.is_new and peers.optimizers.state and dist.get_rank() == 0:
        log.warning(
            "The optimizer has a state already, and the method starts anew. If that state is from"
            " accelerator.load_state, call it after wrap: then every worker goes on from its own."
        )
    # By `type`, because isinstance fails for a weak reference to what is gone.
    for accelerator in [each for each in gc.get_objects() if issubclass(type(each), kind)]:
        if "_load_model_state_pre_hook" in vars(accelerator):  # its constructor has not failed
            if "decentral_workers" not in vars(accelerator):
                accelerator.decentral_workers = Workers(accelerator)
            if accelerator.decentral_workers is not None:
                accelerator.decentral_workers.follow(optimizer)


def leave_alone(accelerator: Any) -> None:
    """Keep `wrap` from hooking into the Accelerator of a trainer, which saves in its own way."""
    accelerator.decentral_workers = None


class Workers:
    """Saves and loads the workers of the newest `wrap` whose model the accelerator has prepared."""

    def __init__(self, accelerator: Any):
        self._accelerator = accelerator
        # Each optimizer, with the fingerprints of its frozen parameters at the start.
        self._frozen: Any = weakref.WeakKeyDictionary()
        self._loaded: Path | None = None
        accelerator.register_save_state_pre_hook(self._save)
        accelerator.register_load_state_pre_hook(self._note_folder)
        Replaced().add(accelerator, "load_state", self._load)  # it has no hook that comes after

    def follow(self, optimizer: AveragingOptimizer) -> None:
        self._frozen[optimizer] = _fingerprints(optimizer.checkpoint_peers())

    def _optimizer(self) -> AveragingOptimizer | None:
        prepared = {id(p) for model in self._accelerator._models for p in model.parameters()}
        for optimizer in reversed([*self._frozen]):
            if any(id(p) in prepared for p in optimizer.strategy.model.module.parameters()):
                return optimizer
        return None

    def _others(self) -> dict[str, Any]:
        """What may differ between workers, such as a registered moving average."""
        others = {f"custom {n}": each for n, each in enumerate(self._accelerator._custom_objects)}
        scaler = self._accelerator.scaler
        return others if scaler is None else others | {"scaler": scaler}

    def _save(self, models: Any, weights: Any, folder: str) -> None:
        if (optimizer := self._optimizer()) is None:
            return
        peers, others = optimizer.checkpoint_peers(), {}
        with optimizer.unaveraged():
            for name, other in self._others().items():
                with suppress(UserError):  # Accelerate pickles that of the first process
                    check_states({name: other.state_dict()})
                    others[name] = other
            # What has not changed since `wrap` is the same on all workers, and Accelerate saves it.
            same = dict(_fingerprints(peers).items() & self._frozen[optimizer].items())
            try:
                part = Part(unwrapped(peers.model.module), peers, others, [*same], same)
            except UserError as error:
                log.warning("save_state keeps only the first worker, because %s", error)
                return
            write_part = part.copy(with_common=False)
        groups = peers.replica_groups
        about = {"workers": len(groups.workers), "processes": groups.processes}
        write_alone(Path(folder, FOLDER), about, peers.steps, groups.number, write_part)

    def _note_folder(self, models: Any, folder: str) -> None:
        self._loaded = Path(folder, FOLDER)

    def _load(self, load: Callable[..., None], *arguments: Any, **named: Any) -> None:
        load(*arguments, **named)
        if (optimizer := self._optimizer()) is None or self._loaded is None:
            return
        peers = optimizer.checkpoint_peers()
        if (source := find_source(self._loaded, peers, needs_all=True)) is None:
            log.warning(
                "%s does not have all workers, so they go on from the one model that Accelerate has"
                " loaded. To resume exactly, call save_state on every process, after wrap.",
                self._loaded,
            )
            return
        states = load_source(source, peers.model.module, peers)
        for name, other in self._others().items():
            if name in states:
                other.load_state_dict(states[name])


def _fingerprints(peers: Peers) -> dict[str, int]:
    frozen = never_trained(unwrapped(peers.model.module), peers)
    marks = peers.model.whole_fingerprints([*frozen.values()]).tolist()
    return dict(zip(frozen, marks, strict=True))
