"""Validates the arguments of `wrap`, on each process and across processes."""

import hashlib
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
from decentral.algorithms.validation import method_errors, refuse, site_errors, wrap_errors
from decentral.config.choices import Choices, choices_of
from decentral.config.options import MIN_OPTION_SIMILARITY, UnknownOption, allowed
from decentral.errors import UserError
from decentral.network.agreement import find_disagreement, gather
from decentral.tasks.compiled import plain_name
from decentral.topology import Topology
from decentral.training.model.flat_model import local
from decentral.utils.signatures import signature
from decentral.utils.version import VERSION
from decentral.wrapper.core.collectives import Collectives
from decentral.wrapper.core.ddp import DataParallel
from decentral.wrapper.core.model import trained_parameters
from decentral.wrapper.core.position import completed_steps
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

SET_DEVICE_ADVICE = (
    'add torch.cuda.set_device(int(os.environ["LOCAL_RANK"])) before you create the model, or use'
    " gloo if processes share a GPU"
)
NOT_KEYWORDS = {"model", "optimizers", "algorithm", "options", "is_site"}  # of `wrap`


class Checked(NamedTuple):
    """The validated and resolved arguments of `wrap`.

    Attributes:
        algorithm: The method.
        topology: The communication graph, or None if the method needs none.
        choices: The user's settings, as config sections.
        topology_of: Returns the topology for a set of workers. See `topology_of_members`.
        parameters: The trainable parameters, by name.
        replica_groups: The position of this process among the workers.
        same: Values that must be equal on all workers, keyed by their names in error messages.
        ddp: The DDP modules that span several workers.
        collectives: Detects collectives that the user's optimizers run.
        resumes: Whether the optimizers have already loaded the state of a wrapped optimizer.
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
    """Validate the arguments of `wrap`, and check that they are equal on all processes.

    `is_site` is True if workers exchange through a bucket. See `wrap` for the other arguments.

    Raises:
        UserError: On every process, if any process has invalid arguments, if the arguments differ,
            or if a process does not make this call within `timeout_s`.
    """
    if not dist.is_available() or not dist.is_initialized():
        raise UserError(
            "wrap needs the group of workers; call torch.distributed.init_process_group first,"
            " under torchrun or another launcher"
        )
    if not timeout_s > 0:
        raise UserError(f"must be above 0 seconds; got {timeout_s!r}", "timeout_s")
    replica_groups = _replica_groups(model, mesh, timeout_s, is_site)
    try:
        if buffers not in ("average", "local"):
            raise UserError(f"must be average or local; got {buffers!r}", "buffers")
        for optimizer in optimizers:
            _check_optimizer(optimizer)
        inner_optimizers = [innermost(optimizer) for optimizer in optimizers]
        groups = [group for optimizer in optimizers for group in optimizer.param_groups]
        parameters = trained_parameters(model, groups)
        _check_sharding(model, replica_groups)
        ddp = DataParallel(model, replica_groups)
        device = local(next(iter(parameters.values()))).device
        _check_device(device)
        # If a method requires SGD, all optimizers must be SGD, so validate one that is not.
        not_sgd = [each for each in inner_optimizers if not isinstance(each, torch.optim.SGD)]
        kind = type((not_sgd or inner_optimizers)[0]).__name__.lower()
        momentum = max((group.get("momentum", 0) for group in groups), default=0)
        named = algorithm if isinstance(algorithm, Mapping) else {"name": algorithm}
        given = {**named, **options}
        choices = choices_of(
            workers=len(replica_groups.workers),
            seed=seed,
            pace=pace,
            optimizer={"name": kind, "momentum": momentum},
            algorithm={key: value for key, value in given.items() if value is not None},
            topology=topology,
        )
        try:
            check_unset(choices, given, topology)
            chosen = choose_algorithm(choices)
            refuse(method_errors(choices, chosen, in_wrap=True))
            schedule_free = any(map(is_schedule_free, inner_optimizers))
            refuse(
                wrap_errors(
                    choices, chosen, len(replica_groups.local_ranks), outer_device, schedule_free
                )
            )
            if is_site and schedule_free:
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
        same_model_ranks = (
            range(dist.get_world_size())
            if chosen.rule.averages_gradients
            else replica_groups.local_ranks
        )
        collectives = Collectives(same_model_ranks, device)
        for optimizer in inner_optimizers:
            collectives.check(optimizer)
        common = (
            {"buffers": buffers, "pace": pace}
            | _common_settings(choices, graph)
            | _shapes(model, parameters, replica_groups)
        )
        loaded = None if is_site else loaded_progress(inner_optimizers)
        if loaded is not None:
            if Launched.current is not None:
                raise UserError(
                    "decentral.launch manages the method's state, but the optimizer has loaded the"
                    " state of another run; continue with resume, or load only the model"
                )
            common["the step of the optimizer's state"] = completed_steps(loaded)
        if chosen.needs_one_lr or chosen.schedule.uses_lr:
            common["the learning rate"] = float(groups[0]["lr"])
    except Exception as error:
        # Report the error to the other processes, which would otherwise wait for this one.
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
    topology_of = topology_of_members(choices, graph, chosen)
    resumes = loaded is not None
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


def _replica_groups(
    model: nn.Module, mesh: DeviceMesh | dist.ProcessGroup | None, timeout_s: float, is_site: bool
) -> ReplicaGroups:
    """Return the position of this process among the workers. `check` describes the arguments."""
    launched = Launched.current
    if launched is None:
        return replica_group_of_site() if is_site else find_replica_groups(mesh, model, timeout_s)
    if is_site:
        raise UserError("decentral.launch connects the workers directly; remove it", "over")
    if mesh is not None:
        raise UserError("decentral.launch connects the workers itself; remove it", "mesh")
    return launched_replica_groups(launched.worker, launched.processes)


def _unknown_argument(error: UnknownOption, options: Mapping[str, Any]) -> UserError:
    """Reword `error`, about an unknown option of the method, to suggest arguments of `wrap` too.

    `options` holds the extra keyword arguments that `wrap` received.
    """
    if error.option not in options or error.key != f"algorithm.{error.option}":
        return UserError(error.rule, error.key)
    if error.owners:
        return UserError(f"{error.rule}. Remove it", error.option)
    keywords = signature(check).parameters.keys() - NOT_KEYWORDS | {"over"}
    known = [*(option for option in error.known if option != "name"), *sorted(keywords)]
    hint = allowed(error.option, known, MIN_OPTION_SIMILARITY)
    return UserError(f"neither wrap nor {error.name} takes this argument; {hint}", error.option)


def _common_settings(choices: Choices, topology: Topology | None) -> dict[str, Any]:
    """Return the settings that must be equal on all processes, keyed by a label for errors."""
    settings: dict[str, Any] = {
        "decentral's version": VERSION,
        "seed": choices.seed,
    }
    for section in ("algorithm", "topology"):
        options = choices.model_dump(include={section})[section] or {}
        settings |= {f"{section}.{key}": value for key, value in options.items() if key != "file"}
    if topology is not None:  # compare the graphs, not the names of their files
        settings["the graph"] = _fingerprint(topology)
    return settings


def _shapes(
    model: nn.Module, parameters: Mapping[str, nn.Parameter], replica_groups: ReplicaGroups
) -> dict[str, Any]:
    """Describe the name, dtype and shape of each model tensor, in the order they are sent."""
    frozen = [(name, p) for name, p in model.named_parameters() if not p.requires_grad]
    tensors = [*parameters.items(), *model.named_buffers(), *frozen]
    return {
        f"tensor {number}": f"{plain_name(name)} {tensor.dtype} {_shape(tensor, replica_groups)}"
        for number, (name, tensor) in enumerate(tensors)
    }


def _shape(tensor: Tensor, replica_groups: ReplicaGroups) -> str:
    """Describe a tensor's shape, and as much of its sharding as must match across workers."""
    sharding = ""
    if isinstance(tensor, DTensor) and min(replica_groups.sizes, default=2) > 1:
        sharding = f" as {[*tensor.placements]}"
        if not replica_groups.sizes:
            sharding += f" over {[*tensor.device_mesh.shape]} processes"
    return f"{[*tensor.shape]}{sharding}"


def _fingerprint(topology: Topology) -> str:
    """Hash the links and their weights, rounded to float16 because CPUs round differently."""
    digest = hashlib.sha256()
    for W in topology.matrices:
        for part in (W.indptr.astype(np.int64), W.indices.astype(np.int64), W.data.astype("f2")):
            digest.update(part.tobytes())
    return f"{topology.graphs[0].number_of_edges()} links, {digest.hexdigest()[:8]}"


def _check_sharding(model: nn.Module, replica_groups: ReplicaGroups) -> None:
    """Check that each parameter is sharded within one replica group, in a supported way."""
    remedy = "give it the processes of one worker alone"
    for name, parameter in model.named_parameters():
        if isinstance(parameter, DTensor):
            sharding = [*parameter.placements]
            ranks = parameter.device_mesh.mesh.flatten().tolist()
            if not {*ranks} <= {*replica_groups.local_ranks}:
                raise UserError(
                    f"{name} is sharded over the ranks {ranks}, which are several workers; {remedy}"
                    ', as in fully_shard(model, mesh=mesh["shard"]). wrap replaces the replication'
                    " of hybrid sharding (HSDP)"
                )
            is_by_rows = ranks == sorted(replica_groups.local_ranks) and sharding == [Shard(0)]
            if replica_groups.reshards and not (is_by_rows or replica_groups.sizes):
                raise UserError(
                    f"the processes of a site must shard its model by rows, but {name} is sharded"
                    f" as {sharding} over the ranks {ranks}. Use fully_shard alone, with a mesh of"
                    " one dimension and ascending ranks"
                )
            if replica_groups.sizes and not is_by_rows:
                raise UserError(
                    f"the workers have {replica_groups.processes} processes. If the numbers differ,"
                    f" each must shard its model by rows, but {name} is sharded as {sharding} over"
                    f" the ranks {ranks}. Use fully_shard alone, with a mesh of one dimension and"
                    " ascending ranks, or give all workers the same number of processes"
                )


def _check_device(device: torch.device) -> None:
    """Check that the current CUDA device is the one that holds the model."""
    if device.type == "cuda" and device.index != torch.cuda.current_device():
        raise UserError(
            f"the model is on {device}, but the process would also take memory of"
            f" cuda:{torch.cuda.current_device()}; {SET_DEVICE_ADVICE}"
        )


def _check_gpus(device: torch.device, timeout_s: float) -> None:
    """Check that no two NCCL processes share a GPU. All processes must call this function."""
    gpu = None
    if device.type == "cuda" and "nccl" in dist.get_backend_config():
        gpu = str(torch.cuda.get_device_properties(device).uuid)
    ranks: dict[str, int] = {}
    for rank, (other,) in enumerate(gather([gpu], timeout_s)):
        if other is not None and ranks.setdefault(other, rank) != rank:
            raise UserError(
                f"the ranks {ranks[other]} and {rank} use the same GPU, which NCCL does not"
                f" support; {SET_DEVICE_ADVICE}"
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
    closure = signature(optimizer.step).parameters.get("closure")
    if closure is not None and closure.default is closure.empty:
        raise UserError(
            f"{name} evaluates the loss several times in a step, while wrap has one gradient for"
            " each step; use an optimizer that needs only the gradient, such as SGD or AdamW"
        )
