"""Checkpoints of a training loop of your own: `decentral.save` and `decentral.load`.

    worker-3/part-0.safetensors    what process 0 of worker 3 has of model and optimizer
    worker-3/process-0.pt          the other state of that process

Only the first worker on each disk writes frozen parameters and buffers that all workers have alike.
`common` in the other state names them. If frozen parameters are left out, `left_out` has their
fingerprints. checkpoint_folder.py says where these files are.

The safetensors files are what torch.distributed.checkpoint's HuggingFaceStorageReader reads, so
that another number of processes can load them. Loading a checkpoint cannot run code from it.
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
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata

from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.network.comm import all_finite
from decentral.records.run_directory import atomic
from decentral.states import copy_to_host, load_safely, save_state
from decentral.training.flat_model import local
from decentral.wrapper.core.checks import same_on_all
from decentral.wrapper.core.model import is_counted_here, offset_of, plain_name, unwrapped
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
_last: Future[None] | None = None


class Stateful(Protocol):
    """What can be saved beside the model: a scheduler, a GradScaler, a StatefulDataLoader."""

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
    """Save all workers, and all that the run needs to continue, in the folder `path`.

    Call it on every process. It returns when the state has been copied to the host's memory. Then a
    thread writes it while training goes on; `result()` of what this returns waits for the whole
    checkpoint. An older checkpoint at `path` is replaced once the new one is complete.

    path: on storage that all machines share, or on each machine's own disk, which then gets the
        parts of its own workers.
    optimizer: what `wrap` has returned, or what Accelerate or Lightning Fabric has made of it.
    frozen: False leaves out the layers that `optimizer` does not have, if they are the same on all
        workers. `load` then needs a model that has them already, such as a pretrained one.
    others: objects with `state_dict` and `load_state_dict`, for example a learning rate scheduler
        or a data loader. Each process saves its own. Random states are always saved.

    Raises UserError, before it writes, if workers are at different steps, or if `load` could not
    open one of these states without running code.
    """
    return save_peers(path, model, _peers_of(optimizer), frozen, others)


def save_peers(
    path: str | os.PathLike[str],
    model: nn.Module,
    peers: Peers,
    frozen: bool,
    others: Mapping[str, Stateful],
) -> Future[None]:
    """`save`, for the strategy of an optimizer."""
    global _last
    if _last is not None:  # wait, so that the host's memory has one copy at a time
        last, _last = _last, None
        peers.wait_for(last)
    timeout_s, mark = peers.timeout_s, peers.shared(secrets.token_hex(4))
    call = {"the number of steps": peers.steps, "the path": str(path)}
    if (difference := find_disagreement(call, timeout_s)) is not None:
        raise UserError(
            f"all workers must call save after the same step and with the same path, but"
            f" {difference}. If some workers have more batches than others, put the loop over the"
            " batches into `with optimizer.join():`, and call save after it"
        )
    _repair(peers)
    module = unwrapped(model)
    named = module.named_parameters(remove_duplicate=False)  # tied ones have several names
    parameters = {f"model/{plain_name(name)}": parameter for name, parameter in named}
    trained = {name for name, parameter in parameters.items() if parameter.requires_grad}
    fixed = {name: t for name, t in split_state(module)[0].items() if name not in trained}
    common = _equal_on_all(peers, fixed)
    never = {} if frozen else never_trained(module, peers)
    left_out = {name: mark for name, mark in common.items() if name in never}
    replica_groups = peers.replica_groups  # now, because exchanges may change them
    part = Part(module, peers, others, [*common], left_out)
    folder = Path(path).absolute()
    if peers.has_one_group:
        mark, disks = find_disks(folder, (replica_groups.number, part.process), timeout_s)
    else:
        [mark], *_ = gather([mark], timeout_s)
        disks = Disks()
    write_part = part.copy(with_common=replica_groups.number in disks.common_in)
    unfinished = Unfinished(
        folder,
        mark,
        len(replica_groups.workers),
        replica_groups.processes,
        peers.steps,
        disks,
        timeout_s,
        has_changed=lambda: peers.replica_groups is not replica_groups,
    )
    _last = _writer.submit(unfinished.write, replica_groups.number, part.process, write_part)
    _last.add_done_callback(_tell_failure)
    return _last


def never_trained(module: nn.Module, peers: Peers) -> dict[str, Tensor]:
    """The parameters that the optimizer does not have. Others may have trained before."""
    known = {id(p) for group in peers.optimizers.param_groups for p in group["params"]}
    named = module.named_parameters(remove_duplicate=False)
    return {f"model/{plain_name(name)}": p for name, p in named if id(p) not in known}


class Part:
    """What this process writes. Raises UserError if `load` could not open it.

    common: the names of the tensors that all workers have alike.
    left_out: the fingerprints of those of them that nobody writes.
    """

    def __init__(
        self,
        module: nn.Module,
        peers: Peers,
        others: Mapping[str, Stateful],
        common: list[str],
        left_out: Mapping[str, int],
    ):
        self._own = peers.replica_groups.own
        self.process = self._own.index(dist.get_rank())
        self._tensors, rest = state_of(module, peers)
        rest["others"] = {name: other.state_dict() for name, other in others.items()}
        rest["nested"] = peers.optimizers.nested_state()
        of_optimizer = rest["state"], rest["param_groups"], rest["nested"]
        check_states(rest["others"] | {"model": rest["model"], "optimizer": of_optimizer})
        self._rest = rest | {"common": common, "left_out": {**left_out}, "random": random_state()}

    def copy(self, with_common: bool) -> Callable[[Path], None]:
        """Copy it to the host's memory. Returns what writes the copy into the worker's folder."""
        elsewhere = {*self._rest["left_out" if with_common else "common"]}
        parts = {
            name: tensor
            for name, tensor in self._tensors.items()
            if name not in elsewhere
            and is_counted_here(tensor, self._own)
            and local(tensor).numel()
        }
        offsets = {name: {"saved_offsets": offset_of(tensor)} for name, tensor in parts.items()}
        copies = {name: local(t).to("cpu", copy=True).contiguous() for name, t in parts.items()}
        rest, process = copy_to_host(self._rest), self.process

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
    """Continue from a checkpoint of `save`.

    Call it on every process, after `wrap`. There may be other numbers of workers, and of processes
    for each. New workers start from the mean of the others. It first waits for a `save` that is
    still being written.

    If machines have disks of their own, all take the newest checkpoint that one of them has
    completed, and send each other the parts that they lack. A worker whose part no machine has is
    a new one, with a warning.

    missing_ok: do nothing if no machine has a checkpoint at `path`.
    """
    peers = _peers_of(optimizer)
    if _last is not None:
        # A failed save has been logged, and leaves the previous checkpoint, which can be loaded.
        with suppress(NotWrittenError, TimeoutError):
            peers.wait_for(_last)
    load_peers(path, model, peers, others, missing_ok)


def load_peers(
    path: str | os.PathLike[str],
    model: nn.Module,
    peers: Peers,
    others: Mapping[str, Stateful],
    missing_ok: bool = False,
) -> None:
    """`load`, for the strategy of an optimizer."""
    source = find_source(Path(path), peers)
    if source is None:
        if missing_ok:
            return
        raise UserError(f"there is no checkpoint at {path}; give a folder that save has written")
    states, drawn = load_source(source, model, peers), random_state()
    for name, other in others.items():
        if name not in states:
            raise UserError(f"{path} has no state of {name}; save it too", name)
        other.load_state_dict(states[name])  # which may draw random numbers
    set_random_state(drawn)


def load_source(source: Source, model: nn.Module, peers: Peers) -> dict[str, Any]:
    """Load model, optimizer and random states. Returns the states of the other objects."""
    path, about, replica_groups = source.path, source.about, peers.replica_groups
    if source.lost:
        log.warning(
            "No machine has all that the workers %s have saved at %s. They start from the mean of"
            " the others.",
            source.lost,
            path,
        )
    process = replica_groups.own.index(dist.get_rank())
    is_new = replica_groups.number != source.worker
    worker, processes = source.worker, about["processes"]
    is_sharded_alike = processes == replica_groups.processes
    if isinstance(processes, list):  # idle ones do not know all that the method remembers
        processes = processes[worker] if is_sharded_alike else min(processes)
    file = source.folder / f"worker-{worker}/process-{process % processes}.pt"
    with file.open("rb") as opened:
        rest = load_safely(opened)
    module = unwrapped(model)
    weights = {plain_name(name): value for name, value in module.state_dict().items()}
    own, first = (_Tensors(source.folder / f"worker-{w}") for w in (worker, source.common_in))
    into = {}
    for name, value in weights.items():
        key = f"model/{name}"
        if isinstance(value, Tensor) and value.dim() and name not in rest["model"]:
            saved = first if key in rest.get("common", ()) else own
            shape = saved.shapes.get(key, value.shape)
            if shape != value.shape:  # the module's own `load_state_dict` may take that
                value = weights[name] = torch.empty(shape, dtype=value.dtype, device=value.device)
            if value.numel():
                into[key] = value
    common = {name: into.pop(name) for name in rest.get("common", ()) if name in into}
    for name, mark in rest.get("left_out", {}).items():
        frozen = common.pop(name, None)
        if frozen is None or (
            is_sharded_alike and int(peers.model.whole_fingerprints([frozen])) != mark
        ):
            raise UserError(
                f"{path} has no frozen layers, and {name[6:]} is not as it was when it was saved;"
                " load the same pretrained model first"
            )
    for tensors, wanted in ((own, into), (first, common)):
        if missing := [name for name in wanted if name not in tensors.dtypes]:
            raise UserError(f"{path} is of another model: it has no {missing[0][6:]}")
    own.read(into | add_tensors(rest["state"], own.dtypes, module))
    first.read(common)
    module.load_state_dict(
        dict(zip(module.state_dict(), (weights | rest["model"]).values(), strict=True))
    )
    of_optimizer = {"state": rest["state"], "param_groups": rest["param_groups"]}
    peers.load_state_dict(of_optimizer | rest.get("nested", {}))
    if len(replica_groups.workers) > about["workers"] or source.lost:
        peers.take_mean_of_others(is_new)
    if is_new:
        peers.comm.continue_from(0)  # it had the bytes of the worker whose state it has loaded
    if not is_new and process < processes:
        set_random_state(rest["random"])
    return rest["others"]


def _peers_of(optimizer: torch.optim.Optimizer) -> Peers:
    found = innermost(optimizer)
    if not isinstance(found, AveragingOptimizer):
        raise UserError(f"must be what wrap has returned; got {type(found).__name__}", "optimizer")
    return found.checkpoint_peers()


@torch.no_grad()
def _repair(peers: Peers) -> None:
    """Let workers whose model is not finite go on from the mean of the others.

    All workers must call this. Raises UserError if there are no others.
    """
    peers.model.gather()
    device = peers.replica.x.device
    broken = torch.tensor(float(not all_finite(peers.replica.x)), device=device)
    is_broken = bool(peers.replica_groups.sum(broken) > 0)
    broken = torch.tensor(float(is_broken), device=device)
    mean = peers.together("save", lambda: peers.comm.mean(broken, peers.steps, False))
    share = float(peers.replica_groups.share(mean))
    if share == 1:
        raise UserError(
            f"the model is not finite after {peers.steps} steps, so it is not saved; continue"
            " from the last checkpoint, with a smaller learning rate or without the wrong data"
        )
    if share:
        peers.take_mean_of_others(is_broken)


@torch.no_grad()
def _equal_on_all(peers: Peers, tensors: Mapping[str, Tensor]) -> dict[str, int]:
    """The tensors that all workers have, bit for bit: the fingerprint of each by its name. All
    must call this."""
    if not tensors:
        return {}
    marks = peers.model.whole_fingerprints([*tensors.values()])
    same = peers.together("saving", lambda: same_on_all(marks, peers.comm, peers.steps))
    if peers.comm.failure is not None:  # it has compared nothing
        same = torch.zeros_like(same)
    differ = peers.replica_groups.sum((~same).double()).tolist()  # on any process of this worker
    marked = zip(tensors, marks.tolist(), differ, strict=True)
    return {name: mark for name, mark, differs in marked if not differs}


class _Tensors:
    """Those that the processes of a worker have saved in `folder`."""

    def __init__(self, folder: Path):
        self._reader = dcp.HuggingFaceStorageReader(str(folder))
        saved = self._reader.read_metadata().state_dict_metadata
        tensors = {name: t for name, t in saved.items() if isinstance(t, TensorStorageMetadata)}
        self.dtypes = {name: tensor.properties.dtype for name, tensor in tensors.items()}
        self.shapes = {name: tensor.size for name, tensor in tensors.items()}

    def read(self, into: dict[str, Tensor]) -> None:
        """Read tensors by name, of sharded ones this process's part."""
        with warnings.catch_warnings():  # each process reads what it needs, without the others
            warnings.filterwarnings("ignore", "torch.distributed is disabled")
            dcp.load(into, storage_reader=self._reader, no_dist=True)


def _tell_failure(saving: Future[None]) -> None:
    error = saving.exception()
    if error is not None:
        log.error("A checkpoint was not written: %s", error)
