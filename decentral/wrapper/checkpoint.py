"""Checkpoints of a training loop of your own: `decentral.save` and `decentral.load`.

    worker-3/part-0.safetensors    what process 0 of worker 3 has of model and optimizer
    worker-3/process-0.pt          the other state of that process

Only worker 0 writes frozen parameters and buffers that all workers have alike. `common` in the
other state names them. If frozen parameters are left out, `left_out` has their fingerprints.
checkpoint_folder.py says where these files are.

The safetensors files are what torch.distributed.checkpoint's HuggingFaceStorageReader reads, so
that another number of processes can load them. Loading a checkpoint cannot run code from it.
"""

import io
import json
import logging
import os
import pickle
import random
import secrets
import warnings
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.checkpoint.metadata import TensorStorageMetadata
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.network.comm import all_finite
from decentral.records.run_directory import atomic
from decentral.states import copy_to_host, load_safely, save_state
from decentral.training.flat_model import local
from decentral.wrapper.checkpoint_folder import FORMAT, Unfinished, find
from decentral.wrapper.checks import same_on_all
from decentral.wrapper.model import (
    is_counted_here,
    offset_of,
    plain_name,
    shaped_like,
    unwrapped,
)
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers import Peers
from decentral.wrapper.state import PREFIX
from decentral.wrapper.user_optimizers import innermost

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

    path: on storage that all machines share.
    optimizer: what `wrap` has returned, or what Accelerate or Lightning Fabric has made of it.
    frozen: False leaves out the layers that `optimizer` does not have, if they are the same on all
        workers. `load` then needs a model that has them already, such as a pretrained one.
    others: objects with `state_dict` and `load_state_dict`, for example a learning rate scheduler
        or a data loader. Each process saves its own. Random states are always saved.

    Raises UserError, before it writes, if workers are at different steps, or if `load` could not
    open one of these states without running code.
    """
    return save_peers(path, model, _peers_of(optimizer, "save"), frozen, others)


def save_peers(
    path: str | os.PathLike[str],
    model: nn.Module,
    peers: Peers,
    frozen: bool,
    others: Mapping[str, Stateful],
) -> Future[None]:
    """`save`, for the strategy of an optimizer."""
    global _last
    last, _last = _last, None
    if last is not None:  # one copy at a time; and if it failed, say so here, once
        peers.wait_for(last)
    timeout_s, mark = peers.timeout_s, peers.shared(secrets.token_hex(4))
    call = {"the number of steps": peers.steps, "the path": str(path)}
    if (difference := find_disagreement(call, timeout_s)) is not None:
        raise UserError(
            f"all workers must call save after the same step and with the same path, but"
            f" {difference}. If some workers have more batches than others, put the loop over the"
            " batches into `with optimizer.join():`, and call save after it"
        )
    [mark], *_ = gather([mark], timeout_s)
    _repair(peers)
    module = unwrapped(model)
    named = module.named_parameters(remove_duplicate=False)  # tied ones have several names
    parameters = {f"model/{plain_name(name)}": parameter for name, parameter in named}
    trained = {name for name, parameter in parameters.items() if parameter.requires_grad}
    fixed = {name: t for name, t in _split_state(module)[0].items() if name not in trained}
    common = _equal_on_all(peers, fixed)
    # What the optimizer has may have trained before it was frozen.
    known = {
        id(parameter) for group in peers.optimizers.param_groups for parameter in group["params"]
    }
    never = {name for name, parameter in parameters.items() if id(parameter) not in known}
    left_out = {name: mark for name, mark in common.items() if name in never and not frozen}
    replica_groups = peers.replica_groups  # now, because exchanges may change them
    process = replica_groups.own.index(dist.get_rank())
    tensors, rest = state_of(module, peers)
    elsewhere = {*common} if replica_groups.number else {*left_out}
    parts = {
        name: tensor
        for name, tensor in tensors.items()
        if name not in elsewhere
        and is_counted_here(tensor, replica_groups.own)
        and local(tensor).numel()
    }
    offsets = {name: {"saved_offsets": offset_of(tensor)} for name, tensor in parts.items()}
    copies = {name: local(t).to("cpu", copy=True).contiguous() for name, t in parts.items()}
    rest["others"] = {name: other.state_dict() for name, other in others.items()}
    rest["nested"] = peers.optimizers.nested_state()
    of_optimizer = rest["state"], rest["param_groups"], rest["nested"]
    own = {"model": rest["model"], "optimizer": of_optimizer}
    check_states(rest["others"] | own)
    rest = copy_to_host(
        rest | {"common": [*common], "left_out": left_out, "random": _random_state()}
    )

    def write_part(folder: Path) -> None:
        header = {"format": "pt", "DCP_SHARDING_INFO": json.dumps(offsets)}
        if copies:
            save_file(copies, folder / f"part-{process}.safetensors", header)
        with atomic(folder / f"process-{process}.pt") as file:
            save_state(rest, file)

    unfinished = Unfinished(
        Path(path).absolute(),
        mark,
        len(replica_groups.workers),
        replica_groups.processes,
        timeout_s,
        has_changed=lambda: peers.replica_groups is not replica_groups,
    )
    _last = _writer.submit(unfinished.write, replica_groups.number, process, write_part)
    _last.add_done_callback(_tell_failure)
    return _last


def load(
    path: str | os.PathLike[str],
    model: nn.Module,
    optimizer: torch.optim.Optimizer,
    **others: Stateful,
) -> None:
    """Continue from a checkpoint of `save`.

    Call it on every process, after `wrap`. There may be other numbers of workers, and of processes
    for each. New workers start from the mean of the others.
    """
    load_peers(path, model, _peers_of(optimizer, "load"), others)


def load_peers(
    path: str | os.PathLike[str], model: nn.Module, peers: Peers, others: Mapping[str, Stateful]
) -> None:
    """`load`, for the strategy of an optimizer."""
    found, replica_groups = find(Path(path)), peers.replica_groups
    if found is None:
        raise UserError(f"there is no checkpoint at {path}; give a folder that save has written")
    folder, about = found
    if about["format"] > FORMAT:
        raise UserError(
            f"{path} has format {about['format']}, but this version reads {FORMAT} at most; use a"
            " newer one"
        )
    process = replica_groups.own.index(dist.get_rank())
    is_new = replica_groups.number >= about["workers"]
    worker = replica_groups.number % about["workers"]
    source, processes = folder / f"worker-{worker}", about["processes"]
    is_sharded_alike = processes == replica_groups.processes
    if isinstance(processes, list):  # idle ones do not know all that the method remembers
        processes = processes[worker] if is_sharded_alike else min(processes)
    file = source / f"process-{process % processes}.pt"
    with file.open("rb") as opened:
        rest = load_safely(opened)
    module = unwrapped(model)
    weights = {plain_name(name): value for name, value in module.state_dict().items()}
    own, first = _Tensors(source), _Tensors(folder / "worker-0")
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
    if len(replica_groups.workers) > about["workers"]:
        peers.take_mean_of_others(is_new)
    if is_new:
        peers.comm.continue_from(0)  # it had the bytes of the worker whose state it has loaded
    for name, other in others.items():
        if name not in rest["others"]:
            raise UserError(f"{path} has no state of {name}; save it too", name)
        other.load_state_dict(rest["others"][name])
    if not is_new and process < processes:
        _set_random_state(rest["random"])


def _peers_of(optimizer: torch.optim.Optimizer, call: str) -> Peers:
    found = innermost(optimizer)
    if not isinstance(found, AveragingOptimizer):
        raise UserError(f"must be what wrap has returned; got {type(found).__name__}", "optimizer")
    return found.peers(call)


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


def add_tensors(
    state: dict[str, dict[str, Any]], dtypes: Mapping[str, torch.dtype], module: nn.Module
) -> dict[str, Tensor]:
    """Add zeros to an optimizer's `state`, by name, where `state_of` has the tensors `dtypes`.

    Returns what it has added, by the same keys. What the method remembers is in host memory.
    """
    added = {}
    for name, parameter in module.named_parameters():
        name = plain_name(name)
        for key in [key for key in dtypes if key.startswith(f"optimizer/{name}/")]:
            own = key.split("/")[2]
            device = "cpu" if own.startswith(PREFIX) else None
            part = torch.zeros_like(local(parameter), dtype=dtypes[key], device=device)
            added[key] = state[name][own] = shaped_like(parameter, part)
    return added


def check_states(states: Mapping[str, Any]) -> None:
    """Raise UserError if `load` would refuse one of these states, which are by name."""
    for name, state in states.items():
        file = io.BytesIO()
        torch.save(tree_map_only(Tensor, lambda _: None, state), file)
        file.seek(0)
        try:
            load_safely(file)
        except pickle.UnpicklingError as error:
            file.seek(0)
            found = ", ".join(torch.serialization.get_unsafe_globals_in_checkpoint(file))
            raise UserError(
                f"its state has {found or error}, which nobody could load without running code; let"
                " its state_dict return only tensors, numbers, texts, and lists and dictionaries of"
                " them",
                name,
            ) from None


def _tell_failure(saving: Future[None]) -> None:
    error = saving.exception()
    if error is not None:
        log.error("A checkpoint was not written: %s", error)


def state_of(module: nn.Module, peers: Peers) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The tensors that are sharded like the model, by name, and everything else."""
    tensors, of_model = _split_state(module)
    names = {parameter: plain_name(name) for name, parameter in module.named_parameters()}
    state, own_groups = peers.state(), peers.optimizers.param_groups
    others: dict[str, dict[str, Any]] = {}
    for parameter in (p for group in own_groups for p in group["params"]):
        name = names[parameter]
        others[name] = {}
        for key, value in state.get(parameter, {}).items():
            if _has_parts(value) and value.shape == parameter.shape:
                tensors[f"optimizer/{name}/{key}"] = value
            elif isinstance(value, DTensor):
                raise UserError(f"save cannot save {key} of a sharded {name}; use AdamW or SGD")
            else:
                others[name][key] = value
    groups = [
        group | {"params": [names[parameter] for parameter in group["params"]]}
        for group in own_groups
    ]
    return tensors, {"model": of_model, "state": others, "param_groups": groups}


def _split_state(module: nn.Module) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The tensors of a model, and the rest: scalars, empty tensors, and extra state."""
    tensors: dict[str, Tensor] = {}
    rest: dict[str, Any] = {}
    for name, value in module.state_dict().items():
        name = plain_name(name)
        if _has_parts(value) and not name.endswith("_extra_state"):
            tensors[f"model/{name}"] = value
        else:
            rest[name] = value
    return tensors, rest


def _has_parts(value: Any) -> bool:
    """Whether a value goes into the safetensors files, which have no scalars or empty tensors."""
    return (
        isinstance(value, Tensor)
        and value.dim() > 0
        and (value.numel() > 0 or isinstance(value, DTensor))
    )


def load_extra_state(module: nn.Module, of_model: Mapping[str, Any]) -> None:
    """Give modules what their `get_extra_state` has returned, from a state of `state_of`."""
    for name, part in module.named_modules():
        key = f"{plain_name(name)}._extra_state".lstrip(".")
        if key in of_model:
            part.set_extra_state(of_model[key])


def _random_state() -> dict[str, Any]:
    name, numbers, *others = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (name, torch.from_numpy(np.array(numbers)), *others),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_available() else None,
    }


def _set_random_state(state: dict[str, Any]) -> None:
    name, numbers, *others = state["numpy"]
    random.setstate(state["python"])
    np.random.set_state((name, numbers.numpy(), *others))
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
