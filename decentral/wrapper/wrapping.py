"""`decentral.wrap`: checks its arguments, connects the workers, and chooses the strategy."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from decentral.algorithms import Algorithm
from decentral.algorithms.selection import choose_algorithm, outer_defaults
from decentral.config.choices import Choices
from decentral.config.defaults import earlier_method_defaults
from decentral.core.events import consecutive_groups
from decentral.errors import UserError
from decentral.network.agreement import without_timeout
from decentral.network.peer import PeerComm
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.sites import Bucket
from decentral.wrapper.accelerated import follow_accelerators
from decentral.wrapper.advice import warn_of_worse_loss
from decentral.wrapper.arguments import Checked, check
from decentral.wrapper.core.checks import replace_different
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.replica_groups import (
    create_comm,
    open_exchange_groups,
    open_group,
    open_header_group,
    uses_gloo,
)
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.elastic import ElasticPeers, Launched
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.site.site import SiteStrategy
from decentral.wrapper.site.start import ensure_process_group


def wrap(
    model: nn.Module,
    optimizer: torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
    algorithm: str | Mapping[str, Any],
    topology: str | Mapping[str, Any] | None = None,
    *,
    mesh: DeviceMesh | dist.ProcessGroup | None = None,
    over: str | Path | Bucket | None = None,
    buffers: Literal["average", "local"] = "average",
    outer_device: torch.device | str | None = None,
    pace: Literal["equal", "by_speed"] = "equal",
    seed: int = 0,
    timeout_s: float = 600.0,
    **options: Any,
) -> AveragingOptimizer:
    """Wrap an optimizer so that its steps average `model` with the models of the other workers.

    Call it on every process before the first step, with the same method, topology, buffers and
    seed, and with a model of the same shape. All workers start from the weights of the first
    worker, unless `optimizer` has loaded the state of a wrapped optimizer, in which case that run
    continues. Load such a state after `wrap` unless all parameters are float32, because an
    unwrapped optimizer rounds it. Afterwards, use only the returned optimizer.

    Args:
        model: The model to train. It may be wrapped in DDP or sharded with FSDP.
        optimizer: The optimizer of all trained parameters, or several that divide them.
        algorithm: The method, as in a config: a name such as "gossip_pga", or a mapping such as
            {"name": "gossip_pga", "period": 8}.
        topology: The graph of neighbours: a name, or a mapping as in a config, such as {"name":
            "torus"} or {"file": "wan12.gml"}.
        mesh: If several processes train one model with DDP, the processes that hold the same shard,
            one from each worker. It can be omitted with FSDP and tensor parallelism, where the
            model shows which processes share it. Otherwise each process is a worker.
        over: The URL of a folder in a bucket, or a `Bucket`. It makes this process a site, which
            exchanges with other sites through that folder and needs no connection to them.
        buffers: Whether float buffers, such as BatchNorm's statistics, are averaged or stay local.
            Integer buffers always stay local.
        outer_device: Device of the outer optimizer's state. "cpu" saves GPU memory.
        pace: With "by_speed", slow workers skip steps so that no worker waits for them. The loop
            must then call `AveragingOptimizer.rests` in each step.
        seed: Seed for methods that use random numbers.
        timeout_s: How long a worker waits for the others before it raises PeerError. It must exceed
            any pause between two steps, such as an evaluation or a checkpoint.
        **options: Options of the method, such as `period=8`, `bits=2` or `overlap=True`.
            `ddp_recipe=True` requires `ddp_warmup`, a number of steps. An option that the method
            does not take may be None.

    Returns:
        The optimizer to use in the training loop.

    Raises:
        UserError: On every process, if the arguments are invalid on any process, if they differ
            between processes, or if a process does not call `wrap` within `timeout_s`.

    Examples:
        In each process of `torchrun`, after `torch.distributed.init_process_group`:

        >>> import decentral, torch
        >>> model = torch.nn.Linear(20, 1)
        >>> optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        >>> optimizer = decentral.wrap(model, optimizer, "local_sgd", period=8)
        >>> for x in torch.randn(20, 32, 20):
        ...     optimizer.zero_grad()
        ...     model(x).square().mean().backward()
        ...     optimizer.step()
        >>> optimizer.average()  # all workers now have the same model
        >>> optimizer.consensus_distance() < 1e-6
        True
    """
    optimizers = [*optimizer] if isinstance(optimizer, Sequence) else [optimizer]
    if over is not None:
        ensure_process_group()
    checked = check(
        model,
        optimizers,
        algorithm,
        options,
        topology,
        buffers,
        seed,
        timeout_s,
        mesh,
        outer_device,
        pace,
        over is not None,
    )
    chosen = checked.algorithm
    checked.ddp.confine(chosen.rule.averages_gradients or chosen.ddp_warmup is not None)
    trained = UserModel(model, checked.parameters, checked.replica_groups)
    if chosen.compiles_codec(sum(p.numel() for p in model.parameters() if p.requires_grad)):
        # Under `launch`, this group has one worker, and the others do not wait for it yet.
        with without_timeout(dist.group.WORLD, trained.parameters.device):
            chosen.compile_codec(trained.parameters.device)
    moves_x_first = not chosen.rule.plain_average
    user_optimizers = UserOptimizers(optimizers, trained, checked.collectives, moves_x_first)
    common: dict[str, Any] = {
        "seed": seed,
        "average_buffers": buffers == "average",
        "outer_device": outer_device,
        "by_speed": pace == "by_speed",
        "begun_with": partial(_begun_with, chosen, checked.choices),
        "settings": json.dumps(
            [checked.choices.algorithm.model_dump(), buffers, checked.replica_groups.processes],
            sort_keys=True,
            default=str,
        ),
    }
    if over is not None:
        bucket = over if isinstance(over, Bucket) else Bucket(str(over))
        strategy = SiteStrategy(
            trained, user_optimizers, chosen, bucket, checked.same, seed, buffers == "average"
        )
    elif Launched.current is not None:
        strategy = ElasticPeers(
            trained,
            user_optimizers,
            chosen,
            checked.topology,
            launched=Launched.current,
            same=checked.same,
            choices=checked.choices,
            topology_of=checked.topology_of,
            timeout_s=timeout_s,
            **common,
        )
    else:
        comm = _connect(trained, checked, timeout_s)
        strategy = Peers(trained, user_optimizers, chosen, comm, checked.topology, **common)
    if over is None:
        warn_of_worse_loss(chosen, model, optimizers, checked.replica_groups)
    wrapped = AveragingOptimizer(strategy, checked.ddp)
    follow_accelerators(wrapped, optimizers)
    return wrapped


def _begun_with(
    algorithm: Algorithm, choices: Choices, workers: int, release: tuple[int, int]
) -> Algorithm:
    """Return `algorithm` with the defaults of a run that a `release` began with `workers`."""
    method = choices.algorithm
    options = outer_defaults(choices, workers)
    options |= earlier_method_defaults(method.name, method.options, release)
    if options == outer_defaults(choices, choices.workers):
        return algorithm
    method = method.model_copy(update=options)
    begun = choose_algorithm(choices.model_copy(update={"algorithm": method}))
    return replace(algorithm, rule=begun.rule, outer=begun.outer)


def _needs_own_group(checked: Checked, device: torch.device) -> bool:
    """Return whether messages stay in flight between steps, and must avoid the script's groups.

    A script may destroy its groups. NCCL can also deadlock if one communicator has pending work
    while another is used, as FSDP or DDP within a worker would do.
    """
    method, groups = checked.algorithm, checked.replica_groups
    is_safe = groups.processes == 1 and not uses_gloo(groups, device)  # one NCCL communicator
    return bool(method.overlap or ((method.rule.overlaps or method.rule.delay) and not is_safe))


def _connect(trained: UserModel, checked: Checked, timeout_s: float) -> PeerComm:
    """Connect this process to the other workers, and copy the first worker's weights to all."""
    chosen, graph, replica_groups = checked.algorithm, checked.topology, checked.replica_groups
    model, device = trained.module, trained.parameters.device
    groups = consecutive_groups(len(replica_groups.workers), chosen.schedule.groups)
    local_groups = [
        [replica_groups.workers[i] for i in group]
        for group in groups
        if replica_groups.number in group
    ]
    own_group = open_group(*local_groups) if local_groups else None
    timeout, headers = FixedTimeout(timeout_s), open_header_group(replica_groups, timeout_s)
    transport = Transport(replica_groups.group, str(device), timeout, header_group=headers)
    is_apart = _needs_own_group(checked, device)
    if is_apart and transport.header_group is None:
        raise UserError(
            f"{chosen.name} keeps a message in flight between steps, which needs gloo beside NCCL,"
            " but gloo cannot connect; set GLOO_SOCKET_IFNAME to the workers' network interface"
        )
    if opened := open_exchange_groups(replica_groups, device, timeout_s, groups, is_apart):
        transport, own_group = Transport(opened[0], str(device), timeout, "gloo"), opened[1]
        transport.finish_at_exit()
    advice = (
        f"another worker has ended, or this one has waited for timeout_s={timeout_s:g}. If another"
        " worker has raised an error, fix that first. If workers have unequal numbers of"
        " batches, put the loop over them into `with optimizer.join():`. Call averaged(), save()"
        " and the like on all workers. For longer pauses, give wrap a larger timeout_s. Details: "
    )
    comm = create_comm(replica_groups, chosen.mixing(graph), transport, own_group, advice=advice)
    tensors = [*model.parameters(), *model.buffers()]
    if checked.resumes:  # each worker goes on from its own model
        tensors = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    with comm.doing("wrap"):
        # Often they do not differ, because all have loaded the same weights.
        replace_different(tensors, partial(comm.copy_of, root=0, step=0), comm, trained)
    return comm
