"""Checks the arguments of `wrap`, on each process and between processes."""

import hashlib
import importlib.metadata
import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard

from decentral.algorithms import Algorithm
from decentral.algorithms.selection import (
    check_unset,
    choose_algorithm,
    choose_topology,
    topology_of_members,
)
from decentral.config.choices import Choices, choices_of
from decentral.config.options import UnknownOption, allowed
from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.topology import Topology
from decentral.training.flat_model import local
from decentral.validation import method_errors, refuse, site_errors, wrap_errors
from decentral.wrapper.core.collectives import Collectives
from decentral.wrapper.core.ddp import DataParallel
from decentral.wrapper.core.model import averaged_buffers, plain_name, trained_parameters
from decentral.wrapper.core.position import steps_of
from decentral.wrapper.core.replica_groups import (
    ReplicaGroups,
    find_replica_groups,
    launched_replica_groups,
    replica_group_of_site,
)
from decentral.wrapper.core.state import loaded_progress
from decentral.wrapper.core.user_optimizers import innermost, is_schedule_free, scaler_of
from decentral.wrapper.elastic import Launched
from decentral.wrapper.optimizer import AveragingOptimizer

SET_DEVICE = (
    'add torch.cuda.set_device(int(os.environ["LOCAL_RANK"])) before you create the model, or use'
    " gloo if processes share a GPU"
)
POSITIONAL = {"model", "optimizers", "algorithm", "options"}  # what `wrap` takes without a name


class Checked(NamedTuple):
    """What the arguments of `wrap` stand for.

    topology_of: see `topology_of_members`.
    parameters: that train, by name.
    same: what must be the same on all workers, by its name in an error.
    resumes: whether the optimizers have loaded the state of a wrapped one already.
    """

    algorithm: Algorithm
    topology: Topology | None
    choices: Choices
    topology_of: Callable[[Sequence[int]], Topology | None]
    parameters: dict[str, nn.Parameter]
    replica_groups: ReplicaGroups
    same: dict[str, Any]
    ddp: DataParallel
    collectives: Collectives
    resumes: bool


def check(
    model: nn.Module,
    optimizers: Sequence[torch.optim.Optimizer],
    algorithm: str | Mapping[str, Any],
    options: Mapping[str, Any],
    topology: str | Mapping[str, Any] | None,
    buffers: str,
    seed: int,
    timeout_s: float,
    mesh: DeviceMesh | dist.ProcessGroup | None,
    outer_device: torch.device | str | None,
    pace: str,
    is_site: bool = False,
) -> Checked:
    """Check the arguments here, and that they are the same on all processes.

    Raises UserError on every process if one of them refuses its arguments, if they differ, or if a
    process does not call within `timeout_s`.

    is_site: whether workers exchange through a bucket.
    """
    if not dist.is_available() or not dist.is_initialized():
        raise UserError(
            "wrap needs the group of workers; call torch.distributed.init_process_group first,"
            " under torchrun or what else starts the processes"
        )
    if not timeout_s > 0:
        raise UserError(f"must be above 0 seconds; got {timeout_s!r}", "timeout_s")
    launched = Launched.current
    if is_site and launched is not None:
        raise UserError("workers of decentral.launch have connections; remove it", "over")
    if is_site:
        replica_groups = replica_group_of_site()
    elif launched is None:
        replica_groups = find_replica_groups(mesh, model, timeout_s)
    elif mesh is not None:
        raise UserError("decentral.launch connects the workers itself; remove it", "mesh")
    else:
        replica_groups = launched_replica_groups(launched.worker, launched.processes)
    try:
        if buffers not in ("average", "local"):
            raise UserError(f"must be average or local; got {buffers!r}", "buffers")
        if is_site and buffers == "average" and any(averaged_buffers(model)):
            raise UserError('stay at each site if sites have a bucket; set "local"', "buffers")
        for optimizer in optimizers:
            _check_optimizer(optimizer)
        bare = [innermost(optimizer) for optimizer in optimizers]
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        parameters = trained_parameters(model, groups)
        _check_sharding(model, replica_groups)
        ddp = DataParallel(model, replica_groups)
        device = local(next(iter(parameters.values()))).device
        _check_device(device)
        # A method that needs plain SGD needs it for all parameters.
        others = [each for each in bare if not isinstance(each, torch.optim.SGD)]
        kind = type((others or bare)[0]).__name__.lower()
        momentum = max((group.get("momentum", 0) for group in groups), default=0)
        named = algorithm if isinstance(algorithm, Mapping) else {"name": algorithm}
        choices = choices_of(
            workers=len(replica_groups.workers),
            seed=seed,
            pace=pace,
            optimizer={"name": kind, "momentum": momentum},
            algorithm={**named, **options},
            topology=topology,
        )
        try:
            check_unset(choices, {**named, **options}, topology)
            chosen = choose_algorithm(choices)
            refuse(method_errors(choices, chosen, in_wrap=True))
            is_free = any(map(is_schedule_free, bare))
            refuse(wrap_errors(choices, chosen, len(replica_groups.own), outer_device, is_free))
            if is_site and is_free:
                raise UserError(
                    "a schedule-free optimizer has a second model, which sites do not exchange; use"
                    " another optimizer",
                    "over",
                )
            if is_site:
                given = {"topology": topology, "mesh": mesh, "outer_device": outer_device}
                refuse(site_errors(choices, chosen, given))
            graph = choose_topology(choices, chosen)
        except UnknownOption as error:
            raise _unknown_argument(error, options) from None
        one_model = (
            range(dist.get_world_size()) if chosen.rule.averages_gradients else replica_groups.own
        )
        collectives = Collectives(one_model, device)
        for optimizer in bare:
            collectives.check(optimizer)
        common = (
            {"buffers": buffers, "pace": pace}
            | _by_name(choices, graph)
            | _shapes(model, parameters, replica_groups)
        )
        loaded = None if is_site else loaded_progress(bare)
        if loaded is not None:
            if launched is not None:
                raise UserError(
                    "under decentral.launch the run has the state of the method, but the optimizer"
                    " has loaded that of another run; continue with resume, or load only the model"
                )
            common["the step of the optimizer's state"] = steps_of(loaded)
        if chosen.needs_one_lr or chosen.schedule.uses_lr:
            common["the learning rate"] = float(groups[0]["lr"])
    except Exception as error:
        # Tell the other processes, which would wait for this one otherwise.
        find_disagreement(str(error) if isinstance(error, UserError) else repr(error), timeout_s)
        raise
    difference = find_disagreement(common, timeout_s)
    if difference is not None:
        raise UserError(
            f"all ranks must call wrap with the same method, topology and model, but {difference}"
        )
    _check_gpus(device, timeout_s)
    tensors = {name: shape for name, shape in common.items() if name.startswith("tensor ")}
    same = {name: value for name, value in common.items() if name not in tensors}
    same["the model"] = hashlib.sha256(repr(tensors).encode()).hexdigest()[:8]
    topology_of, resumes = topology_of_members(choices, graph, chosen), loaded is not None
    return Checked(
        chosen,
        graph,
        choices,
        topology_of,
        parameters,
        replica_groups,
        same,
        ddp,
        collectives,
        resumes,
    )


def _unknown_argument(error: UnknownOption, options: Mapping[str, Any]) -> UserError:
    """The same error for a call in Python, where an option may be a misspelt argument of `wrap`."""
    if error.option not in options or error.key != f"algorithm.{error.option}":
        return UserError(error.rule, error.key)
    of_wrap = inspect.signature(check).parameters.keys() - POSITIONAL
    known = [*(option for option in error.known if option != "name"), *sorted(of_wrap)]
    return UserError(
        f"neither wrap nor {error.name} takes this argument; {allowed(error.option, known)}",
        error.option,
    )


def _by_name(choices: Choices, topology: Topology | None) -> dict[str, Any]:
    """What the user chose, which must be the same on all processes, by its name in an error."""
    found: dict[str, Any] = {
        "decentral's version": importlib.metadata.version("decentral"),
        "seed": choices.seed,
    }
    for section in ("algorithm", "topology"):
        options = choices.model_dump(include={section})[section] or {}
        found |= {f"{section}.{key}": value for key, value in options.items() if key != "file"}
    if topology is not None:  # compare the graphs, not the names of their files
        found["the graph"] = _fingerprint(topology)
    return found


def _shapes(
    model: nn.Module, parameters: Mapping[str, nn.Parameter], replica_groups: ReplicaGroups
) -> dict[str, Any]:
    """Name, dtype and shape of the model's tensors, in the order in which they are sent."""
    frozen = [(name, p) for name, p in model.named_parameters() if not p.requires_grad]
    tensors = [*parameters.items(), *model.named_buffers(), *frozen]
    return {
        f"tensor {number}": f"{plain_name(name)} {tensor.dtype} {_shape(tensor, replica_groups)}"
        for number, (name, tensor) in enumerate(tensors)
    }


def _shape(tensor: Tensor, replica_groups: ReplicaGroups) -> str:
    sharding = ""
    if isinstance(tensor, DTensor) and min(replica_groups.sizes, default=2) > 1:
        sharding = f" as {[*tensor.placements]}"
        if not replica_groups.sizes:
            sharding += f" over {[*tensor.device_mesh.shape]} processes"
    return f"{[*tensor.shape]}{sharding}"


def _fingerprint(topology: Topology) -> str:
    """Digest of the links and of three digits of their weights: processors round differently."""
    digest = hashlib.sha256()
    for W in topology.matrices:
        for part in (W.indptr.astype(np.int64), W.indices.astype(np.int64), W.data.astype("f2")):
            digest.update(part.tobytes())
    return f"{topology.graphs[0].number_of_edges()} links, {digest.hexdigest()[:8]}"


def _check_sharding(model: nn.Module, replica_groups: ReplicaGroups) -> None:
    """Check that what torch shards stays within a replica group."""
    remedy = "give it the processes of one worker alone"
    for name, parameter in model.named_parameters():
        if isinstance(parameter, DTensor):
            sharding, ranks = [*parameter.placements], parameter.device_mesh.mesh.flatten().tolist()
            if not {*ranks} <= {*replica_groups.own}:
                alone = len(ranks) == dist.get_world_size()
                raise UserError(
                    f"{name} is sharded over the ranks {ranks}, which are several workers; {remedy}"
                    + ', or if all are one worker, wrap(..., mesh=mesh["worker"])' * alone
                )
            if replica_groups.sizes and (
                ranks != sorted(replica_groups.own) or sharding != [Shard(0)]
            ):
                raise UserError(
                    f"the workers have {replica_groups.processes} processes. If the numbers differ,"
                    f" each must share its model by rows, but {name} is sharded as {sharding} over"
                    f" the ranks {ranks}. Use fully_shard alone, with a mesh of one dimension and"
                    " ranks that rise, or give all workers the same number of processes"
                )


def _check_device(device: torch.device) -> None:
    """Check that this process computes on the GPU that has its model."""
    if device.type == "cuda" and device.index != torch.cuda.current_device():
        raise UserError(
            f"the model is on {device}, but the process would also take memory of"
            f" cuda:{torch.cuda.current_device()}; {SET_DEVICE}"
        )


def _check_gpus(device: torch.device, timeout_s: float) -> None:
    """Check that each process has a GPU of its own if NCCL connects them. All must call this."""
    gpu = None
    if device.type == "cuda" and "nccl" in dist.get_backend_config():
        gpu = str(torch.cuda.get_device_properties(device).uuid)
    ranks: dict[str, int] = {}
    for rank, (other,) in enumerate(gather([gpu], timeout_s)):
        if other is not None and ranks.setdefault(other, rank) != rank:
            raise UserError(
                f"the ranks {ranks[other]} and {rank} use the same GPU, which NCCL does not"
                f" support; {SET_DEVICE}"
            )


def _check_optimizer(given: torch.optim.Optimizer) -> None:
    optimizer = innermost(given)
    if isinstance(optimizer, AveragingOptimizer):
        raise UserError("the optimizer is wrapped already; wrap it once")
    if not isinstance(optimizer, torch.optim.Optimizer):
        raise UserError(f"must be an optimizer of torch, or a list of them; got {optimizer!r}")
    if scaler_of(given) is not None:
        raise UserError(
            "this optimizer has a GradScaler, which must act before the workers exchange anything;"
            " give torch's own optimizer to wrap, and what wrap returns to accelerator.prepare or"
            " fabric.setup_optimizers"
        )
    name = type(optimizer).__name__
    if hasattr(optimizer, "train") and not is_schedule_free(optimizer):
        raise UserError(
            f"{name} evaluates other parameters than it trains, and wrap does not know which; use"
            " an optimizer of the package schedulefree, such as AdamWScheduleFree"
        )
    closure = inspect.signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise UserError(
            f"{name} evaluates the loss several times in a step, while wrap has one gradient for"
            " each step; use an optimizer that needs only the gradient, such as SGD or AdamW"
        )
