"""Times a script's steps: first unchanged, then with DDP restricted to each machine."""

import statistics
from collections.abc import Callable, Generator, Sequence
from itertools import groupby, pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import DeviceMesh, init_device_mesh
from torch.nn.parallel import DistributedDataParallel

from decentral.cli.tools.plan.advice import Codec
from decentral.cli.tools.profile.codec import measure_codecs
from decentral.cli.tools.profile.hooks import Hooks
from decentral.cli.tools.profile.link import measure_link, now
from decentral.cli.tools.profile.loops import (
    Trainer,
    check_trainer,
    find_trainer,
    loop_of,
    stop_messages,
)
from decentral.cli.tools.profile.measurements import Measurements
from decentral.core.comm import accumulation_dtype
from decentral.errors import UserError
from decentral.network.agreement import gather, without_timeout
from decentral.network.machines import machine_name
from decentral.wrapper.arguments import check
from decentral.wrapper.comm_hook.hook import check_ddp
from decentral.wrapper.core.collectives import Collectives
from decentral.wrapper.core.ddp import DataParallel
from decentral.wrapper.core.model import averaged_buffers
from decentral.wrapper.core.replica_groups import ReplicaGroups, find_replica_groups

WARM_UP = 4  # steps; DDP rebuilds its buckets in the second step
MIN_TIMED_STEPS, MAX_TIMED_STEPS = 3, 30  # in each phase, with and without DDP
MAX_LOCAL_STEPS = 150  # without DDP, if the training is long enough: a few seconds are noisy
PHASE_S = 15.0  # target duration of each phase
UNTIMED = WARM_UP + 3  # DDP rebuilds again within a machine, and the last step only begins
MAX_SCRIPT_STEPS = 2 * MAX_TIMED_STEPS + UNTIMED  # needed if the training's length is unknown
# A step that exceeds this multiple of the median has an evaluation or a checkpoint.
OUTLIER_RATIO = 3.0
TIMEOUT_S = 600.0

Steps = Generator[None, None, Any]  # resumes when the script begins its next step


class Timing:
    """The measurement on one process. All processes of the script's group must take part.

    Args:
        steps: The number of steps of the whole training, if the user has given it.
        notify: Receives progress messages.

    Attributes:
        measured: The result, which is the same on all processes; None until it is complete.
        unsynced_from: The step after which the workers stop averaging; None until then.
    """

    def __init__(self, steps: int | None, notify: Callable[[str], None]):
        self.measured: Measurements | None = None
        self.unsynced_from: int | None = None
        self._steps = steps
        self._notify = notify
        self._phases: Steps | None = None

    def begin_step(self, hooks: Hooks) -> bool:
        """Advance the measurement by one step, and return whether the script should continue.

        Raises:
            UserError: If the script cannot be measured.
        """
        self._phases = self._phases or self._measure(hooks)
        next(self._phases, None)
        return self.measured is None

    def _measure(self, hooks: Hooks) -> Steps:
        """Run the phases of the measurement, yielding whenever the script must take a step."""
        assert hooks.ddp is not None, "a step begins with its forward pass"
        model = hooks.ddp.module
        trainer = find_trainer()
        device = next(p for p in model.parameters() if p.requires_grad).device
        machines, processes = machines_of(gather([machine_name()], TIMEOUT_S))
        _check_group(hooks.ddp.process_group)
        warm_up = yield from _time(WARM_UP - 1, device)
        mesh = _mesh(device, machines, processes)
        replica_groups = find_replica_groups(mesh, model, TIMEOUT_S)
        ddp = _data_parallel(model, replica_groups)
        watcher = Collectives(replica_groups.local_ranks, device)
        refusal = _diloco_refusal(model, hooks, trainer, mesh, replica_groups)
        loop = loop_of(trainer, self._steps, len(hooks.optimizers), hooks.has_scaler)

        count = min(_all_gather(steps_to_time(min(warm_up), loop.steps)))
        self._notify(f"timing {count} steps with DDP")
        before = hooks.averages
        ddp_s = max(_all_gather(typical((yield from _time(count, device)))))
        averages = (hooks.averages - before) / count

        self.unsynced_from = hooks.steps
        ddp.confine(averages_gradients=False)
        stop_messages(trainer)
        first = yield from _time(2, device)
        count = min(_all_gather(local_steps_to_time(min(first), loop.steps, count)))
        self._notify(f"timing {count} steps without averages")
        before = watcher.between_workers()
        local_s = typical((yield from _time(count, device)))
        collectives = (watcher.between_workers() - before) / count
        per_rank = _all_gather((replica_groups.number, local_s, collectives))
        workers = range(len(replica_groups.workers))

        self._notify("measuring the codec and the network")
        codecs = _codecs(hooks.ddp, machines, device)
        size = _size(model)
        self.measured = Measurements(
            loop,
            machines,
            processes,
            device.type,
            size,
            ddp_s,
            averages,
            tuple(max(s for number, s, _ in per_rank if number == worker) for worker in workers),
            max(per_step for *_, per_step in per_rank),
            measure_link(replica_groups, device, size, TIMEOUT_S),
            codecs,
            refusal,
        )


def steps_to_time(step_s: float, steps: int | None) -> int:
    """Return the number of steps to time with DDP.

    `step_s` is the approximate step time, and `steps` the length of the training, if known.
    """
    available = MAX_TIMED_STEPS if steps is None else (steps - UNTIMED) // 2
    return max(MIN_TIMED_STEPS, min(MAX_TIMED_STEPS, available, round(PHASE_S / step_s)))


def local_steps_to_time(step_s: float, steps: int | None, with_ddp: int) -> int:
    """Return the number of steps to time without DDP, after `with_ddp` steps were timed with it."""
    available = 0 if steps is None else steps - UNTIMED - with_ddp
    return max(with_ddp, min(MAX_LOCAL_STEPS, available // 2, round(PHASE_S / step_s)))


def typical(seconds: Sequence[float]) -> float:
    """Return the mean step time, excluding outliers such as steps with a checkpoint.

    The median would be misleading, because batches may differ in length.
    """
    limit = OUTLIER_RATIO * statistics.median(seconds)
    return statistics.fmean(each for each in seconds if each <= limit)


def machines_of(names: Sequence[Any]) -> tuple[int, int]:
    """Return the numbers of machines and of processes per machine, from each rank's host name."""
    runs = [(name, len([*ranks])) for name, ranks in groupby(map(str, names))]
    sizes = [size for _, size in runs]
    if len(dict(runs)) < len(runs) or len({*sizes}) > 1:
        raise UserError(
            "profile needs the same number of processes on each machine, with ranks that follow"
            f" each other, but they come in groups of {sizes}; give each torchrun the same"
            " --nproc_per_node"
        )
    return len(sizes), sizes[0]


def _check_group(group: Any) -> None:
    """Raise UserError unless DDP's process `group` contains all processes, and at least two."""
    if dist.get_world_size() == 1:
        raise UserError(
            "profile measures how processes wait for each other, but the script's process group has"
            " only one; let init_process_group take rank and world size from torchrun"
        )
    if group.size() != dist.get_world_size():
        raise UserError(
            f"profile measures a DDP over all {dist.get_world_size()} processes, but the script's"
            f" has {group.size()}, as with tensor or pipeline parallelism. Time a step on one"
            " machine, and give that to `decentral plan --hosts`"
        )


def _mesh(device: torch.device, machines: int, processes: int) -> DeviceMesh | None:
    """Return the mesh that makes each machine one worker, or None if each process is a worker."""
    if machines == 1 or processes == 1:
        return None
    names = "worker", "shard"
    return init_device_mesh(device.type, (machines, processes), mesh_dim_names=names)["worker"]


def _data_parallel(model: nn.Module, replica_groups: ReplicaGroups) -> DataParallel:
    """Find the DDP modules of `model`. Raise UserError if they cannot be turned off."""
    try:
        return DataParallel(model, replica_groups)
    except UserError as error:
        raise UserError(
            f"profile must turn DDP off between the machines for some steps, but cannot: {error}"
        ) from None


def _diloco_refusal(
    model: nn.Module,
    hooks: Hooks,
    trainer: Trainer,
    mesh: DeviceMesh | None,
    replica_groups: ReplicaGroups,
) -> str | None:
    """Return the error that `wrap` or the trainer's callback would raise with DiLoCo, if any."""
    try:
        check_trainer(trainer, replica_groups.local_ranks)
        check(
            model,
            hooks.optimizers,
            "diloco",
            {},
            topology=None,
            buffers="average",
            seed=0,
            timeout_s=TIMEOUT_S,
            mesh=mesh,
            outer_device=None,
            pace="equal",
        )
    except UserError as error:
        return str(error)
    return None


def _codecs(ddp: DistributedDataParallel, machines: int, device: torch.device) -> tuple[Codec, ...]:
    """Time gradient quantization at each bit width, and return the slowest process's times."""
    try:
        check_ddp(ddp)
    except UserError:
        return ()
    shapes = [tuple(p.shape) for p in ddp.parameters() if p.requires_grad]
    with without_timeout(ddp.process_group, device):  # machines may compile for unequal times
        codecs = measure_codecs(shapes, machines, device) if machines > 1 else []
    per_rank = _all_gather(codecs)
    return tuple(max(same_bits) for same_bits in zip(*per_rank, strict=True))


def _time(count: int, device: torch.device) -> Generator[None, None, list[float]]:
    """Yield for the next `count` steps of the script, and return their durations in seconds."""
    times = [now(device)]
    for _ in range(count):
        yield
        times.append(now(device))
    return [end - start for start, end in pairwise(times)]


def _all_gather(value: Any) -> list[Any]:
    """Gather `value` from every rank. If a rank has died, fail without waiting for a timeout."""
    values = [None] * dist.get_world_size()
    dist.all_gather_object(values, value)
    return values


def _size(model: nn.Module) -> int:
    """Return the size of a global average of `model`, in bytes."""
    buffers = [getattr(module, name) for module, name in averaged_buffers(model)]
    tensors = [*(p for p in model.parameters() if p.requires_grad), *buffers]
    return sum(t.numel() * accumulation_dtype(t.dtype).itemsize for t in tensors)
