"""`wrap` adds decentral to a training loop of your own. It goes around a torch optimizer:

    dist.init_process_group("gloo")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer = decentral.wrap(model, optimizer, "gossip_pga", topology="ring", period=8)

Each process of the torch.distributed group is a worker, or a part of one. The loop stays as it is:
zero_grad, backward, step. Each step is a step of a `Replica`, as in `decentral run`.

`arguments.py` checks what `wrap` gets, `replica_groups.py` finds the processes of each worker, and
`model.py` copies the model to and from flat tensors. `resharding.py` is for workers with different
numbers of processes. `ddp.py` and `collectives.py` keep DDP and the user's optimizer from mixing
workers. `optimizer.py` is the optimizer that `wrap` returns. It is given a strategy
(`strategy.py`): `peers.py`, `elastic.py` or `site.py`. `checkpoint.py` saves and loads all workers.
`training.py` is what the callbacks for trainers share.
"""

from collections.abc import Mapping, Sequence
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh

from decentral.network.comm import consecutive_groups
from decentral.network.peer import PeerComm
from decentral.network.timeout import FixedTimeout
from decentral.network.transport import Transport
from decentral.sites import Bucket
from decentral.wrapper.accelerated import follow_accelerators
from decentral.wrapper.advice import warn_of_short_job, warn_of_traffic
from decentral.wrapper.arguments import Checked, check
from decentral.wrapper.core.checks import replace_different
from decentral.wrapper.core.ddp import turn_off
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.replica_groups import (
    comm_of,
    open_exchange_group,
    open_group,
    open_header_group,
)
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.elastic import ElasticPeers, Launched
from decentral.wrapper.optimizer import AveragingOptimizer
from decentral.wrapper.peers.peers import Peers
from decentral.wrapper.site.site import SiteStrategy
from decentral.wrapper.site.start import be_alone

__all__ = ["AveragingOptimizer", "turn_off", "wrap"]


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
    """An optimizer that averages `model` with the models of the other workers.

    Call it on every process before the first step, with the same method, topology, buffers and
    seed, and with a model of the same shape. All workers start from the weights of the first,
    unless the optimizer has loaded the state of a wrapped one: then that run goes on. From then on,
    use only the returned optimizer.

    optimizer: the one that has all parameters that train, or several that share them.
    algorithm, options: as in a config: "gossip_pga", period=8, or {"name": ..., "period": ...}.
    topology: a name, or as in a config: {"name": "torus"}, {"file": "wan12.gml"}.
    mesh: the processes that have the same shard of the model, one of each worker, if several
        processes train one model together by DDP. With FSDP and tensor parallelism it can be left
        out, because the model says which processes share it. Otherwise each process is a worker.
    over: the URL of a folder in a bucket, through which sites exchange that have no connection to
        each other. Then this process is a site: see `Bucket`.
    buffers: whether float buffers, such as BatchNorm's statistics, are averaged too, or stay local.
        Integer buffers always stay local.
    outer_device: where the outer optimizer keeps its models; "cpu" saves memory on the GPU.
    pace: "by_speed" lets slow workers skip steps, so that nobody waits for them. Your loop must ask
        in each step: see `AveragingOptimizer.rests`.
    seed: for methods that use random numbers.
    timeout_s: how long a worker waits for the others before PeerError. It must be longer than any
        pause between two steps, such as an evaluation or a checkpoint.

    Raises UserError on every process if the arguments are wrong on one of them, if they differ, or
    if a process does not call `wrap` within `timeout_s`.
    """
    optimizers = [*optimizer] if isinstance(optimizer, Sequence) else [optimizer]
    if over is not None:
        be_alone()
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
    checked.ddp.confine()
    trained = UserModel(model, checked.parameters, checked.replica_groups)
    chosen = checked.algorithm
    moves_x_first = not chosen.rule.plain_average
    own = UserOptimizers(optimizers, trained, checked.collectives, moves_x_first)
    common: dict[str, Any] = {
        "seed": seed,
        "average_buffers": buffers == "average",
        "outer_device": outer_device,
        "by_speed": pace == "by_speed",
    }
    if over is not None:
        bucket = over if isinstance(over, Bucket) else Bucket(str(over))
        strategy = SiteStrategy(trained, own, chosen, bucket, checked.same, seed)
        warn_of_short_job(strategy, checked.choices, bucket)
    elif Launched.current is not None:
        strategy = ElasticPeers(
            trained,
            own,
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
        strategy = Peers(trained, own, chosen, comm, checked.topology, **common)
    warn_of_traffic(chosen, checked.topology, trained.parameters.dtype, checked.replica_groups)
    wrapped = AveragingOptimizer(strategy, checked.ddp)
    follow_accelerators(wrapped, optimizers)
    return wrapped


def _connect(trained: UserModel, checked: Checked, timeout_s: float) -> PeerComm:
    """Connect this process to the other workers, and give all the weights of the first."""
    chosen, graph, replica_groups = checked.algorithm, checked.topology, checked.replica_groups
    model, device = trained.module, trained.parameters.device
    transport = Transport(
        open_exchange_group(replica_groups, device, timeout_s),
        str(device),
        FixedTimeout(timeout_s),
        header_group=open_header_group(replica_groups, timeout_s),
    )
    groups = consecutive_groups(len(replica_groups.workers), chosen.schedule.groups)
    own = [
        [replica_groups.workers[i] for i in group]
        for group in groups
        if replica_groups.number in group
    ]
    own_group = open_group(*own) if own else None
    advice = (
        f"another worker has ended, or this one has waited for timeout_s={timeout_s:g}. If another"
        " worker has an error of its own, fix that first. If workers have unequal numbers of"
        " batches, put the loop over them into `with optimizer.join():`. Call averaged(), save()"
        " and the like on all workers. For longer pauses, give wrap a larger timeout_s. Details: "
    )
    comm = comm_of(replica_groups, chosen.mixing(graph), transport, own_group, advice=advice)
    tensors = [*model.parameters(), *model.buffers()]
    if checked.resumes:  # each worker goes on from its own model
        tensors = [parameter for parameter in model.parameters() if not parameter.requires_grad]
    with comm.doing("wrap"):
        # Often they do not differ, because all have loaded the same weights.
        replace_different(tensors, partial(comm.copy_of, root=0, step=0), comm, trained)
    return comm
