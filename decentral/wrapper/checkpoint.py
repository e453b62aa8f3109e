"""Checkpoints for custom training loops: `decentral.save` and `decentral.load`.

    worker-3/part-0.safetensors    the model and optimizer shards of process 0 of worker 3
    worker-3/process-0.pt          the remaining state of that process

Frozen parameters and buffers that are identical on all workers are written only by the first worker
on each disk, and listed under `common` in the .pt file. If frozen parameters are omitted,
`left_out` holds their fingerprints. saving/folder.py describes the enclosing folders.

The safetensors files use the format of torch.distributed.checkpoint's HuggingFaceStorageReader, so
a different number of processes can load them. Loading a checkpoint never runs code from it.
"""

import json
import logging
import os
import secrets
import warnings
from collections.abc import Callable, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from decentral.config.paths import expand_home
from decentral.core.comm import all_finite
from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.tasks.compiled import plain_name
from decentral.training.model.flat_model import local
from decentral.utils.files import atomic
from decentral.utils.messages import warn
from decentral.utils.states import copy_to_host, load_safely, save_state
from decentral.wrapper.core.checks import same_on_all
from decentral.wrapper.core.model import is_counted_here, parameters_in, shard_offset, unwrapped
from decentral.wrapper.core.user_optimizers import innermost
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.saving.disks import Source, find_disks, find_source
from decentral.wrapper.saving.folder import Disks, NotWrittenError, Unfinished
from decentral.wrapper.saving.state import (
    add_tensors,
    check_states,
    random_state,
    set_random_state,
    split_state,
    state_of,
)

log = logging.getLogger(__name__)

_writer = ThreadPoolExecutor(1, "decentral-save")
_last_save: Future[None] | None = None


class Stateful(Protocol):
    """An object saved alongside the model, such as a scheduler, GradScaler or data loader."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any], /) -> Any: ...


def save(
    path: str | os.PathLike[str],
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    frozen: bool = True,
    **others: Stateful,
) -> Future[None]:
    """Save the state of all workers in the folder `path`, so that the run can be resumed.

    Call this function on every process. It returns once the state has been copied to CPU memory,
    and a background thread writes the files while training continues. An existing checkpoint at
    `path` is replaced only when the new one is complete. The states of the random generators are
    always saved.

    Args:
        path: A folder on storage that all machines share, or on each machine's local disk. A local
            disk receives only the parts of that machine's workers.
        model: The model that was passed to `wrap`.
        optimizer: The optimizer that `wrap` returned, which Accelerate or Lightning Fabric may have
            wrapped again.
        frozen: If False, omit the parameters that are not in `optimizer` and are identical on all
            workers. `load` then requires a model that already has them, such as a pretrained one.
        **others: Objects with `state_dict` and `load_state_dict`, such as a learning rate scheduler
            or a data loader. Each process saves its own state of them.

    Returns:
        A future whose `result()` waits until the whole checkpoint is written.

    Raises:
        UserError: Before anything is written, if the workers differ in step or path, if no worker's
            model is finite, or if a state could not be loaded without running code.
    """
    return save_peers(path, model, _peers_of(optimizer), frozen, others)


def save_peers(
    path: str | os.PathLike[str],
    model: nn.Module,
    peers: Peers,
    frozen: bool,
    others: Mapping[str, Stateful],
) -> Future[None]:
    """Start saving all workers in `path`, and return a future for the background write.

    `peers` is this worker's connection to the others. See `save` for the other arguments.
    """
    global _last_save
    if _last_save is not None:  # wait, so that CPU memory holds only one copy at a time
        last, _last_save = _last_save, None
        peers.wait_for(last)
    timeout_s = peers.timeout_s
    peers.catch_up()
    checkpoint_id = peers.shared(secrets.token_hex(4))
    call = {"the number of steps": peers.steps, "the path": str(path)}
    if (difference := find_disagreement(call, timeout_s)) is not None:
        raise UserError(
            f"all workers must call save after the same step and with the same path, but"
            f" {difference}. If some workers have more batches than others, put the loop over the"
            " batches into `with optimizer.join():`, and call save after it"
        )
    _replace_non_finite_models(peers)
    module = unwrapped(model)
    named = module.named_parameters(remove_duplicate=False)  # tied parameters have several names
    parameters = {f"model/{plain_name(name)}": parameter for name, parameter in named}
    trained = {name for name, parameter in parameters.items() if parameter.requires_grad}
    fixed = {name: t for name, t in split_state(module)[0].items() if name not in trained}
    common = _equal_on_all(peers, fixed)
    omittable = {} if frozen else never_trained(module, peers)
    left_out = {name: fingerprint for name, fingerprint in common.items() if name in omittable}
    replica_groups = peers.replica_groups  # read only now, because exchanges may change the workers
    part = RankState(module, peers, others, [*common], left_out)
    folder = expand_home(path).absolute()
    if peers.has_one_group:
        checkpoint_id, disks = find_disks(folder, (replica_groups.number, part.process), timeout_s)
    else:
        [checkpoint_id], *_ = gather([checkpoint_id], timeout_s)
        disks = Disks()
    write_part = part.copy(with_common=replica_groups.number in disks.common_in)
    unfinished = Unfinished(
        folder,
        checkpoint_id,
        len(replica_groups.workers),
        replica_groups.processes,
        peers.steps,
        disks,
        timeout_s,
        has_changed=lambda: peers.replica_groups is not replica_groups,
    )
    _last_save = _writer.submit(unfinished.write, replica_groups.number, part.process, write_part)
    _last_save.add_done_callback(_log_failure)
    return _last_save


def never_trained(module: nn.Module, peers: Peers) -> dict[str, Tensor]:
    """Return the parameters of `module` that no optimizer holds, keyed "model/NAME".

    A frozen parameter that an optimizer holds is not returned: it may have been trained earlier.
    """
    known = {id(p) for p in parameters_in(peers.optimizers.param_groups)}
    named = module.named_parameters(remove_duplicate=False)
    return {f"model/{plain_name(name)}": p for name, p in named if id(p) not in known}


class RankState:
    """The part of a checkpoint that this process writes.

    Args:
        module: The model, without a DDP wrapper.
        peers: The optimizer's strategy.
        others: Further objects to save, by name.
        common: The names of the tensors that are identical on all workers.
        left_out: The fingerprints of the `common` tensors that no worker writes, by name.

    Raises:
        UserError: If the state could not be loaded without running code.
    """

    def __init__(
        self,
        module: nn.Module,
        peers: Peers,
        others: Mapping[str, Stateful],
        common: list[str],
        left_out: Mapping[str, int],
    ):
        self._local_ranks = peers.replica_groups.local_ranks
        self.process = peers.replica_groups.process
        self._tensors, rest = state_of(module, peers)
        rest["others"] = {name: other.state_dict() for name, other in others.items()}
        rest["nested"] = peers.optimizers.nested_state()
        optimizer_state = rest["state"], rest["param_groups"], rest["nested"]
        check_states(rest["others"] | {"model": rest["model"], "optimizer": optimizer_state})
        self._rest = rest | {"common": common, "left_out": {**left_out}, "random": random_state()}

    def copy(self, with_common: bool) -> Callable[[Path], None]:
        """Copy this process's state to the CPU, and return a function that writes it to a folder.

        `with_common` says whether to include the tensors that are identical on all workers.
        """
        excluded = {*self._rest["left_out" if with_common else "common"]}
        parts = {
            name: tensor
            for name, tensor in self._tensors.items()
            if name not in excluded
            and is_counted_here(tensor, self._local_ranks)
            and local(tensor).numel()
        }
        offsets = {name: {"saved_offsets": shard_offset(tensor)} for name, tensor in parts.items()}
        copies = {name: local(t).to("cpu", copy=True).contiguous() for name, t in parts.items()}
        rest = copy_to_host(self._rest)
        process = self.process

        def write(folder: Path) -> None:
            header = {"format": "pt", "DCP_SHARDING_INFO": json.dumps(offsets)}
            if copies:
                save_file(copies, folder / f"part-{process}.safetensors", header)
            with atomic(folder / f"process-{process}.pt") as file:
                save_state(rest, file)

        return write


def load(
    path: str | os.PathLike[str],
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    *,
    missing_ok: bool = False,
    **others: Stateful,
) -> None:
    """Resume from a checkpoint that `save` wrote.

    Call this function on every process, after `wrap`. It first waits for any `save` that is still
    being written. The number of workers, and of processes per worker, may differ from the saved
    run. Additional workers start from the mean of the saved workers.

    If the machines have separate disks, all of them load the newest checkpoint that any machine has
    completed, and send each other the parts that they lack. A worker whose part is on no machine
    starts from the mean of the other workers, with a warning.

    Args:
        path: The folder that was passed to `save`.
        model: The model that was passed to `wrap`.
        optimizer: The optimizer that `wrap` returned, which Accelerate or Lightning Fabric may have
            wrapped again.
        missing_ok: If True, do nothing when no machine has a checkpoint at `path`.
        **others: Objects to restore with `load_state_dict`, under the names given to `save`.

    Raises:
        UserError: If there is no checkpoint and `missing_ok` is False, if the checkpoint does not
            match the model or the method, or if it has no state for one of `others`.
    """
    peers = _peers_of(optimizer)
    if _last_save is not None:
        # A failed save has been logged, and leaves the previous checkpoint, which can be loaded.
        with suppress(NotWrittenError, TimeoutError):
            peers.wait_for(_last_save)
    load_peers(path, model, peers, others, missing_ok)


def load_peers(
    path: str | os.PathLike[str],
    model: nn.Module,
    peers: Peers,
    others: Mapping[str, Stateful],
    missing_ok: bool = False,
) -> None:
    """Restore this worker, and the objects in `others`, from the checkpoint at `path`.

    `peers` is this worker's connection to the others. See `load` for the other arguments.
    """
    source = find_source(expand_home(path), peers)
    if source is None:
        if missing_ok:
            return
        raise UserError(f"there is no checkpoint at {path}; give a folder that save has written")
    states = load_source(source, model, peers)
    rng_state = random_state()
    for name, other in others.items():
        if name not in states:
            raise UserError(f"{path} has no state of {name}; save it too", name)
        other.load_state_dict(states[name])  # may draw random numbers
    set_random_state(rng_state)


def load_source(source: Source, model: nn.Module, peers: Peers) -> dict[str, Any]:
    """Load the model, optimizer and random generator states from the checkpoint `source`.

    Returns:
        The saved states of the further objects passed to `save`, such as a scheduler, by name.
    """
    metadata = source.metadata
    replica_groups = peers.replica_groups
    if source.lost:
        warn(
            "No machine has all the files that the workers %s saved at %s. They start from the mean"
            " of the others.",
            source.lost,
            source.path,
        )
    process = replica_groups.process
    is_new = replica_groups.number != source.worker
    worker = source.worker
    processes = metadata["processes"]
    is_sharded_alike = processes == replica_groups.processes
    if isinstance(processes, list):  # idle processes do not hold all of the method's state
        processes = processes[worker] if is_sharded_alike else min(processes)
    file = source.folder / f"worker-{worker}/process-{process % processes}.pt"
    with file.open("rb") as opened:
        rest = load_safely(opened)
    _load_tensors(source, rest, unwrapped(model), peers, is_sharded_alike)
    optimizer_state = {"state": rest["state"], "param_groups": rest["param_groups"]}
    peers.load_state_dict(optimizer_state | rest.get("nested", {}))
    if len(replica_groups.workers) > metadata["workers"] or source.lost:
        peers.take_mean_of_others(is_new)
    if is_new:
        peers.comm.continue_from(0)  # discard the byte count loaded from another worker
    if not is_new and process < processes:
        set_random_state(rest["random"])
    for name, state in sorted(rest["others"].items()) if peers.gradients.is_due else ():
        # Scaled gradients are averaged, so all workers need the same state of a GradScaler.
        if isinstance(state, Mapping) and "growth_interval" in state:
            rest["others"][name] = peers.comm.share(state, 0, peers.steps)
    return rest["others"]


def _load_tensors(
    source: Source, rest: dict[str, Any], module: nn.Module, peers: Peers, is_sharded_alike: bool
) -> None:
    """Load the model of `source` into `module`, and the optimizer's tensors into `rest["state"]`.

    `rest` is the content of the process's own file. `is_sharded_alike` means that the workers have
    as many processes as when they saved.
    """
    weights = {plain_name(name): value for name, value in module.state_dict().items()}
    worker_files = _TensorReader(source.folder / f"worker-{source.worker}")
    common_files = _TensorReader(source.folder / f"worker-{source.common_in}")
    targets = {}
    for name, value in weights.items():
        key = f"model/{name}"
        if isinstance(value, Tensor) and value.dim() and name not in rest["model"]:
            saved = common_files if key in rest.get("common", ()) else worker_files
            shape = saved.shapes.get(key, value.shape)
            if shape != value.shape:  # a custom `load_state_dict` may accept the saved shape
                value = weights[name] = torch.empty(shape, dtype=value.dtype, device=value.device)
            if value.numel():
                targets[key] = value
    common = {name: targets.pop(name) for name in rest.get("common", ()) if name in targets}
    for name, fingerprint in rest.get("left_out", {}).items():
        frozen = common.pop(name, None)
        if frozen is None or (
            is_sharded_alike and int(peers.model.whole_fingerprints([frozen])) != fingerprint
        ):
            raise UserError(
                f"{source.path} omits frozen layers, and {name[6:]} is not as it was when it was"
                " saved; load the same pretrained model first"
            )
    for tensors, wanted in ((worker_files, targets), (common_files, common)):
        if missing := [name for name in wanted if name not in tensors.dtypes]:
            raise UserError(f"{source.path} is from another model: it has no {missing[0][6:]}")
    worker_files.read(targets | add_tensors(rest["state"], worker_files.dtypes, module))
    common_files.read(common)
    module.load_state_dict(
        dict(zip(module.state_dict(), (weights | rest["model"]).values(), strict=True))
    )


def _peers_of(optimizer: torch.optim.Optimizer) -> Peers:
    """Return the connection to the other workers that a wrapped `optimizer` holds.

    Raises:
        UserError: If `optimizer` is not a result of `wrap`, or belongs to a site.
    """
    inner = innermost(optimizer)
    if not isinstance(inner, AveragingOptimizer):
        raise UserError(f"must be what wrap has returned; got {type(inner).__name__}", "optimizer")
    return inner.checkpoint_peers()


@torch.no_grad()
def _replace_non_finite_models(peers: Peers) -> None:
    """Replace each worker's model that is not finite by the mean of the finite ones.

    All workers must call this function.

    Raises:
        UserError: If no worker's model is finite.
    """
    peers.model.gather(parameters=False)  # a flat copy would take the memory of another shard
    shards = map(local, peers.model.named.values())
    is_broken = peers.model.on_any_process(not all(map(all_finite, shards)))
    broken = torch.tensor(float(is_broken), device=peers.replica.x.device)
    mean = peers.together("save", lambda: peers.mean_of_workers(broken))
    broken_fraction = float(peers.replica_groups.share(mean))
    if broken_fraction == 1:
        raise UserError(
            f"the model is not finite after {peers.steps} steps, so it is not saved; continue"
            " from the last checkpoint, with a smaller learning rate or without the faulty data"
        )
    if broken_fraction:
        peers.take_mean_of_others(is_broken)


@torch.no_grad()
def _equal_on_all(peers: Peers, tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """Return the fingerprints, by name, of the tensors that are bitwise equal on all workers.

    All workers must call this function.
    """
    if not tensors:
        return {}
    hashes = peers.model.whole_fingerprints([*tensors.values()])
    same = peers.together("saving", lambda: same_on_all(hashes, peers.comm, peers.steps))
    if peers.comm.failure is not None:  # the comparison did not complete
        same = torch.zeros_like(same)
    differ = peers.replica_groups.sum((~same).double()).tolist()  # on any process of this worker
    results = zip(tensors, hashes.tolist(), differ, strict=True)
    return {name: fingerprint for name, fingerprint, differs in results if not differs}


class _TensorReader:
    """Reads the tensors that the processes of one worker saved in `folder`."""

    def __init__(self, folder: Path):
        self._reader = dcp.HuggingFaceStorageReader(str(folder))
        saved = self._reader.read_metadata().state_dict_metadata
        tensors = {name: t for name, t in saved.items() if isinstance(t, TensorStorageMetadata)}
        self.dtypes = {name: tensor.properties.dtype for name, tensor in tensors.items()}
        self.shapes = {name: tensor.size for name, tensor in tensors.items()}

    def read(self, targets: dict[str, Tensor]) -> None:
        """Fill `targets` in place by name. For a sharded tensor, only the local shard is read."""
        with warnings.catch_warnings():  # each process reads independently, without collectives
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            dcp.load(targets, storage_reader=self._reader, no_dist=True)


def _log_failure(saving: Future[None]) -> None:
    error = saving.exception()
    if error is not None:
        log.error("A checkpoint was not written: %s", error)
