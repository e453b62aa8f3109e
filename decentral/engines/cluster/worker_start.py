"""Builds the driver's task again in a worker's process, verifies it, and creates the worker.

startup.py is the driver's side.
"""

import gc
from collections.abc import Callable, Mapping
from dataclasses import replace
from socket import gethostname
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.config import own_code
from decentral.config.schema import Config
from decentral.config.user_code import user_traceback
from decentral.engines.build_lock import build_in_turn, lock_name
from decentral.engines.checkpoints.frozen_file import load_restored
from decentral.engines.checks.first_batches import FirstBatches, first_batches
from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.cluster.processes.call_errors import missing_module
from decentral.engines.cluster.shipping import Shipped, StoredTensors
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_parts import build_model
from decentral.engines.experiment import Experiment, build
from decentral.engines.preflight import with_trial
from decentral.engines.trial import Trial
from decentral.errors import WITHOUT_NCCL, NodeError, UserError, is_device_fault
from decentral.tasks.checks.fingerprint import (
    CAUSES,
    FROZEN,
    INITIAL,
    Fingerprint,
    differences,
    gaps,
)
from decentral.tasks.checks.settings import REMEDY
from decentral.topology import Topology
from decentral.training.freed_memory import keep_freed_memory
from decentral.training.model.module_copies import copy_module
from decentral.training.model.sync_batch_norm import allow_on_cpu_
from decentral.utils.messages import warn

OTHER_TASK = (
    "has built another task than the driver. They differ in {}. A worker lacks the settings that"
    f" the main program has made, unless they are options of the task. {CAUSES}"
)


class Parts(NamedTuple):
    """The inputs from which a worker is built, and what the driver has found out about the task."""

    config: Config
    topology: Topology | None
    fingerprints: dict[str, Fingerprint]
    settings: Fingerprint
    code: dict[str, str]
    initial_workers: int
    restored_tensors: Mapping[str, Tensor]
    is_resumed: bool
    lock: str


def parts_of(experiment: Experiment) -> Parts:
    """Return what the workers need to build `experiment` again."""
    config = experiment.config
    # Workers simulate no clock, and their nodes may not have the file that describes the cluster.
    network = config.network.model_copy(update={"file": None})
    config = config.model_copy(update={"network": network})
    code = own_code.read(own_code.functions(config), as_imported=True)
    parts = Parts(
        config,
        experiment.topology,
        experiment.fingerprints(),
        experiment.settings,
        code,
        experiment.initial_workers,
        experiment.restored_tensors,
        experiment.is_resumed,
        lock_name(),
    )
    experiment.unread_data.restore()  # the config may hold the Task itself
    return parts


class Loaded(NamedTuple):
    """A worker's experiment, and the entries in which its weights differ from the driver's."""

    experiment: Experiment
    other_weights: list[str]


class Start(NamedTuple):
    """What the driver knows once it has tried the task, and the first workers have built it.

    Attributes:
        trial: The result of trying the task.
        weights: The driver's `weights_of`, if any worker had other weights.
        nodes: The number of machines of the first workers.
    """

    trial: Trial
    weights: StoredTensors | None
    nodes: int


def weights_of(experiment: Experiment) -> list[Tensor]:
    """Return the parameters and dense buffers of the task's model, without copying them."""
    model = experiment.task.model
    tensors = *model.parameters(), *model.buffers()
    return [tensor.detach() for tensor in tensors if tensor.layout is torch.strided]


def load_task(process: ProcessActor, parts: Shipped) -> bool:
    """Build the experiment from the pickled `Parts` into `process.state`, and compile its codec.

    This needs neither the worker's number nor the driver's checks, so it runs beside them.

    Returns:
        Whether the worker needs the driver's weights.
    """
    process.connect()
    keep_freed_memory()
    if not gc.get_freeze_count():
        gc.freeze()  # scanning the imported modules takes 0.15 s, and would stall all workers
    experiment, other_weights = process.state = _load(parts.unpickle(), process.place.processes)
    if process.device == "cpu":
        allow_on_cpu_(experiment.task.model)
    if process.has_nccl_group:
        try:  # NCCL starts at its first collective, whose error would be blamed on the task
            dist.all_reduce(torch.zeros(1, device="cuda"))
        except RuntimeError as error:
            raise NodeError(f"cannot connect its GPUs: {error}\n{WITHOUT_NCCL}") from None
    size = experiment.parameters // process.place.processes
    if experiment.algorithm.compiles_codec(size, experiment.config.steps):
        experiment.algorithm.compile_codec(process.device)  # no timeout applies yet
    return bool(other_weights)


def _load(parts: Parts, processes: int) -> Loaded:
    """Call `build_again` when it is this process's turn. The worker has `processes` processes."""
    if not parts.config.task.is_own:  # built-in tasks lock their downloads
        return build_again(parts)
    return build_in_turn(parts.lock, lambda: build_again(parts), is_collective=processes > 1)


def try_on_worker(process: ProcessActor) -> Trial | UserError:
    """Try a copy of the loaded task on this process's device, in place of the driver.

    All processes of the worker take the same samples, so that an error ends the trial in each.

    Returns:
        The result of the trial, or what is wrong with the task.
    """
    experiment = process.state.experiment
    processes = process.place.processes
    model = build_model(experiment, copy_module(experiment.task.model), process.device, processes)
    try:
        trial = with_trial(experiment, model, processes).trial
    except UserError as error:
        if is_device_fault(error):
            raise
        return error
    del model
    gc.collect()  # the copy must leave the GPU before the worker is built
    assert trial is not None
    return trial


def join(
    process: ProcessActor, parts: Shipped, start: Start, number: int, is_late: bool
) -> list[FirstBatches]:
    """Build the `ClusterWorker` with id `number`, and store it in `process.state`.

    `is_late` means that the run is in progress. The worker then also runs a warm-up step, so that
    its peers need not wait for it later.

    Returns:
        The `first_batches` of a worker that is not late.
    """
    _, rendezvous = process.connect()
    process.number = number
    if not isinstance(process.state, Loaded):
        load_task(process, parts)
    experiment, other_weights = process.state
    config = experiment.config
    options = config.ray
    if options.send_early == "auto" and start.nodes == 1 and not options.gpus_per_worker:
        # The cores that compute also move the messages, so buckets would only add overhead.
        options = options.model_copy(update={"send_early": False})
        config = config.model_copy(update={"ray": options})
    experiment = replace(experiment, config=config, trial=start.trial)
    # A late worker gets everything but the frozen parameters from its peers.
    if needed := [name for name in other_weights if not is_late or name.startswith(FROZEN)]:
        if start.weights is None:
            raise NodeError(OTHER_TASK.format(needed[0]))
        start.weights.copy_to(weights_of(experiment))
    batches = []
    if not is_late and process.place.process == 0 and config.workers > 1:
        batches = first_batches(experiment, [number])
    local_rank = process.place.process, process.place.processes
    worker = process.state = ClusterWorker(
        experiment, number, rendezvous, process.device, local_rank
    )
    if is_late:
        worker.prepare()
    elif number == 0 or experiment.task.test is not None:
        try:
            worker.try_evaluation()
        except Exception as error:
            raise NodeError(
                f"cannot evaluate a batch of {experiment.evaluation.batch_size} samples"
                f" (record.batch_size): {user_traceback(error)}"
            ) from None
    return batches


def join_rendezvous(process: ProcessActor) -> None:
    """Connect this process's `ClusterWorker` to the other workers."""
    process.state.rendezvous()


def on_worker[*Ts, T](
    process: ProcessActor,
    function: Callable[[ClusterWorker, *Ts], T],
    *arguments: *Ts,
) -> T:
    """Call `function` with the `ClusterWorker` that `join` has built as the first argument."""
    return function(process.state, *arguments)


def build_again(parts: Parts) -> Loaded:
    """Build the driver's experiment. Raise NodeError if that fails or gives another task."""
    try:
        experiment = build(
            parts.config, parts.topology, check=False, count_workers=lambda _: parts.initial_workers
        )
    except UserError as error:
        if missing_module(error) is not None:
            raise
        raise NodeError(
            f"cannot build the task, although the driver can: {error}\nCheck that this node has the"
            " files, and name the environment variables that the task reads: ray.env=[NAME]"
        ) from None
    if files := own_code.differing_files(own_code.functions(parts.config), parts.code):
        raise NodeError(
            f"would run other code than the driver, because {files[0]} has changed or differs on"
            " this node. Restore the file, or restart the program to use the new code"
        )
    if names := differences(parts.settings, experiment.settings):
        raise NodeError(
            f"differs from the driver in {names}. {REMEDY}. If they differ on purpose, pass"
            " check_data=False to the Task"
        )
    experiment = replace(
        experiment, restored_tensors=parts.restored_tensors, is_resumed=parts.is_resumed
    )
    load_restored(experiment)
    if not _has_same_data(experiment, parts.fingerprints["data"]):
        experiment = replace(experiment, has_common_data=False)
    found = experiment.fingerprints()["model"]
    other = [
        name
        for name, value in parts.fingerprints["model"].items()
        if differences({name: value}, found)
    ]
    if layout := [name for name in other if not name.startswith((INITIAL, FROZEN))]:
        raise NodeError(OTHER_TASK.format(layout[0]))
    return Loaded(experiment, other)


def _has_same_data(experiment: Experiment, expected: Fingerprint) -> bool:
    """Return whether the data are known to equal the driver's.

    Raises:
        NodeError: If they differ, unless the task has shards: a node may then have only its own.
    """
    found = experiment.fingerprints()["data"]
    if names := differences(expected, found):
        if experiment.task.shards is None:
            raise NodeError(OTHER_TASK.format(names))
        warn(f"a worker on {gethostname()} {OTHER_TASK.format(names)}")
    if reasons := [reason for reason in gaps(found) if reason not in expected]:
        warn(f"a worker on {gethostname()} cannot compare its data with the driver's: {reasons[0]}")
    return not (names or reasons)
