"""Builds the driver's task again in a worker's process, verifies it, and creates the worker."""

import logging
from typing import NamedTuple

from decentral.cluster.actor import Process, missing_module
from decentral.cluster.shipping import Shipped
from decentral.cluster.worker import ClusterWorker
from decentral.config.schema import Config
from decentral.config.user_code import user_traceback
from decentral.errors import NodeError, UserError
from decentral.evaluation.scoring import EvaluationPlan
from decentral.experiment import Experiment, build
from decentral.tasks.fingerprint import CAUSES, Fingerprint, differences
from decentral.topology import Topology
from decentral.training.freed_memory import keep_freed_memory

log = logging.getLogger(__name__)


class Parts(NamedTuple):
    """The inputs from which a worker is built, and what the driver has found out about the task."""

    config: Config
    topology: Topology | None
    fingerprints: dict[str, Fingerprint]


def parts_of(experiment: Experiment) -> Parts:
    """Return what the workers need to build `experiment` again."""
    config = experiment.config
    # Workers simulate no clock, and their nodes may not have the file that describes the cluster.
    network = config.network.model_copy(update={"file": None})
    config = config.model_copy(update={"network": network})
    return Parts(config, experiment.topology, experiment.fingerprints)


def load_task(process: Process, parts: Shipped) -> None:
    """Build the experiment from the pickled `Parts` into `process.state`, and compile its codec.

    This needs neither the worker's number nor the driver's checks, so it runs beside them.
    """
    process.connect()
    keep_freed_memory()
    experiment = process.state = build_again(parts.unpickle())
    size = experiment.parameters // process.place.processes
    if experiment.algorithm.compiles_codec(size, experiment.config.steps):
        experiment.algorithm.compile_codec(process.device)  # no timeout applies yet


def join(
    process: Process, parts: Shipped, plan: EvaluationPlan, number: int, is_late: bool
) -> None:
    """Build the `ClusterWorker` with id `number`, and store it in `process.state`.

    `is_late` means that the run is in progress. The worker then also runs a warm-up step, so that
    its peers need not wait for it later.
    """
    _, rendezvous = process.connect()
    process.number = number
    if not isinstance(process.state, Experiment):
        load_task(process, parts)
    experiment = process.state
    experiment.evaluation = plan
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
                f"cannot evaluate a batch of {plan.batch_size} samples (record.batch_size):"
                f" {user_traceback(error)}"
            ) from None


def build_again(parts: Parts) -> Experiment:
    """Build the driver's experiment. Raise NodeError if that fails or gives another task."""
    try:
        experiment = build(parts.config, parts.topology, check=False)
    except UserError as error:
        if missing_module(error) is not None:
            raise
        raise NodeError(
            f"cannot build the task, although the driver can: {error}. Check that this node has the"
            " files, and name the environment variables that the task reads: ray.env=[NAME]"
        ) from None
    for kind, expected in parts.fingerprints.items():
        if (names := differences(expected, experiment.fingerprints[kind])) is None:
            continue
        message = f"has built another task than the driver. They differ in {names}. {CAUSES}"
        if kind == "model" or experiment.task.shards is None:
            raise NodeError(message)
        log.warning("This worker %s.", message)  # with shards, a node may have only its own data
        experiment.has_common_data = False
    return experiment
