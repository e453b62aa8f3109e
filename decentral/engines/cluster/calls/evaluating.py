"""Averages and evaluates the workers' models. shared_evaluation.py is the driver's part."""

from functools import partial
from typing import Any

from decentral.config.user_code import user_traceback
from decentral.engines.cluster.model_pieces import Checksums
from decentral.engines.cluster.pieces import Piece
from decentral.engines.cluster.worker import ClusterWorker
from decentral.engines.cluster.worker_evaluation import Mean, Request, Share
from decentral.engines.evaluation import own_evaluation
from decentral.engines.evaluation.averaged_model import mean_ema, mean_of_workers, weighted_mean
from decentral.errors import (
    EvaluationError,
    EvaluationInterrupted,
    is_device_fault,
)
from decentral.training.model.teachers import differing_on_cluster, mean_teacher


def average(worker: ClusterWorker, ema: bool = False) -> dict[str, Any] | None:
    """Compute the averaged model or its `ema`, and hold it for the other calls of this module.

    Returns:
        A summary of the state that is not averaged, or None if the connections have failed.
    """
    worker.evaluation.hold(None)
    worker.free_gradient()

    def exchange() -> Mean:
        replica, step = worker.replica, worker.steps
        own = differing_on_cluster(worker.model.module, replica.comm, step)
        mean = partial(weighted_mean, replica, step)
        teacher = mean_teacher(own, replica.x, mean, replica.comm.n)
        if ema:
            return Mean(*mean_ema(replica, step), teacher)
        return Mean(*mean_of_workers(replica, step, worker.experiment.parameters), teacher)

    mean = worker.collective("evaluation", exchange)
    worker.evaluation.hold(mean)
    return None if mean is None else worker.evaluation.private_state()


def evaluate(
    worker: ClusterWorker, request: Request
) -> Share | EvaluationError | EvaluationInterrupted:
    """Evaluate the local model, and help to evaluate the averaged model."""
    uses_fsdp = worker.experiment.config.ray.uses_fsdp
    worker.free_gradient()
    local = None
    if worker.number in request.own_models:
        local = worker.model.gather(worker.replica.x), worker.replica.buffers
    try:
        return worker.evaluation.evaluate(
            request, local if worker.computes_results else None, worker.client
        )
    except EvaluationInterrupted:
        return EvaluationInterrupted()
    except Exception as error:
        # Under FSDP, the worker's other processes may be waiting for this one.
        if uses_fsdp or is_device_fault(error):
            raise
        return EvaluationError(user_traceback(error))


def diagnose(worker: ClusterWorker, step: int) -> dict[str, float] | EvaluationError | None:
    """Return the diagnostics of the averaged model, or None if another process does."""
    if not worker.computes_results:
        return None
    assert worker.diagnostics is not None, "called only if diagnostics are configured"
    mean = worker.evaluation.averaged()
    try:
        with worker.evaluation.holding_teacher():
            return worker.diagnostics.measure(step, *mean, worker.members, worker.model)
    except Exception as error:
        if is_device_fault(error):
            raise
        return EvaluationError(user_traceback(error))


def call_evaluate(worker: ClusterWorker) -> dict[str, float] | EvaluationError | None:
    """Return the numbers of the task's `evaluate`, or None if another process does."""
    if not worker.computes_results:
        return None
    worker.free_gradient()
    state = worker.evaluation.state_dict(worker.replica.counters)
    try:
        return own_evaluation.call_evaluate(
            worker.untrained, worker.model, worker.changed_attributes(), state
        )
    except Exception as error:
        if is_device_fault(error):
            raise
        return EvaluationError(user_traceback(error))


def model_for_driver(worker: ClusterWorker, known: Checksums | None) -> Piece | None:
    """Return a piece of the averaged model. See `WorkerEvaluation.next_piece`."""
    if not worker.computes_results:
        return None
    piece = worker.evaluation.next_piece(known, worker.replica.counters)
    return piece if worker.local_rank == 0 else None
