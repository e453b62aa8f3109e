"""The steps of a worker. If an exchange fails, the worker reconnects and continues."""

import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

import numpy as np
import torch

from decentral.config.user_code import user_traceback
from decentral.core.segment import Report, Segment, combine_reports
from decentral.engines.cluster.worker import UNREPEATABLE_FIELDS, ClusterWorker
from decentral.errors import (
    StepError,
    is_connection_loss,
    is_device_fault,
)
from decentral.network.stopwatch import Stopwatch


def run_segments(
    worker: ClusterWorker, segments: Sequence[Segment], ended_pause: int = 0
) -> tuple[list[Report], StepError | None]:
    """Run the step ranges in `segments` in order, without a barrier between them.

    `ended_pause` is the number of the driver's last request to pause, which no longer applies.

    Returns:
        One report per finished range, and the error that ended the run or None. After a stop
        or a pause, the last report may cover only the first steps of its range.
    """
    worker.client.heartbeat.gate.reopen(ended_pause)
    worker.rewind_data()
    worker.segments = segments
    worker.evaluation.hold(None)
    worker.steps = segments[0].start
    worker.follow_order(segments[0].order)
    worker.began = time.perf_counter()
    worker.has_begun = True
    error = None
    try:
        for segment in segments:
            if not _finish_segment(worker, segment):
                break
        else:  # if connections fail now, the driver has the reports of all workers, or of none
            worker.collective("step", partial(_barrier, worker))
    except StepError as raised:
        if is_device_fault(raised):
            raise
        worker.close()  # so that the peers notice immediately
        error = raised
    reports, worker.reports = worker.reports, []
    return reports, error


def _finish_segment(worker: ClusterWorker, segment: Segment) -> bool:
    """Run the step range `segment`, and store its report. Reconnect if an exchange fails.

    Returns:
        False if an error on another worker ended the run, and True otherwise.
    """
    done: Report | None = None
    elastic = worker.elastic
    while worker.steps < segment.stop and not worker.stops_before(worker.steps):
        if elastic.alone_until == worker.steps:
            elastic.rendezvous(may_join=False)
            if elastic.alone_until == worker.steps:
                return False
        piece = replace(segment, start=worker.steps, order=worker.order)
        if elastic.alone_until is not None:
            piece = piece.until(elastic.alone_until)
        report = _take_steps(worker, piece)
        done = report if done is None else combine_reports(done, report)
        worker.steps = report.stop
        if worker.comm.failure is not None:
            if worker.steps == segment.stop:
                elastic.owes_average |= segment.global_average
                done = replace(done, **dict.fromkeys(UNREPEATABLE_FIELDS))
                if not segment.record:  # only the distances of a record are measured again
                    done = replace(done, deviation=None)
            elastic.alone_until = elastic.alone_until or worker.steps
    if done is not None:
        worker.reports.append(done)
    return True


def _take_steps(worker: ClusterWorker, segment: Segment) -> Report:
    """Run the step range `segment`, and return its report with compute and waiting times."""
    comm = worker.comm
    gradient = worker.gradient
    began = time.perf_counter()
    comm.transport.timeout.reset()
    for stopwatch in (gradient.stopwatch, gradient.data_stopwatch, comm.transport.stopwatch):
        stopwatch.take()  # discard the time of an evaluation
    # Each step has its own stopwatch. Reading one waits for the GPU, so that comes last.
    stopwatches = [gradient.stopwatch]

    def before_step(step: int) -> bool:
        _observe_values(worker)
        stopwatches.append(Stopwatch(worker.model.device))
        gradient.stopwatch = stopwatches[-1]
        return worker.stops_before(step)

    try:
        own = segment.of_workers([worker.number])
        gradient.sampler.pace = own.pace
        report = worker.replica.run_steps(own, before_step)
        _observe_values(worker)
        _check_stream(worker, segment.start, report.stop)
    except StepError:
        raise
    except Exception as error:
        if worker.processes > 1 and is_connection_loss(error):
            raise  # a failure of the worker, which is replaced, and not of the user's code
        raise StepError(worker.number, worker.replica.step, user_traceback(error)) from error
    step_compute_s = [stopwatch.take() for stopwatch in stopwatches]
    compute_s = sum(step_compute_s)
    wait_s = comm.transport.stopwatch.take()
    report = replace(
        report,
        compute_s=np.array([compute_s]),
        step_compute_s=np.array([step_compute_s[: report.stop - segment.start]]),
        data_s=np.array([gradient.data_stopwatch.take()]),
        wait_s=np.array([wait_s]),
        # An asynchronous worker waits in one thread while it computes in another.
        busy_s=np.array([max(compute_s, time.perf_counter() - began - wait_s)]),
        ended=time.perf_counter() - worker.began,
    )
    if worker.gauges is not None:
        worker.gauges.show(segment, report, time.perf_counter() - began)
    return report


def _observe_values(worker: ClusterWorker) -> None:
    """Find out, after a step, which Python values of the model and the loss keep changing."""
    if worker.changed.values.is_due():
        worker.changed.values.observe(worker.model.module, worker.loss, worker.frozen())


def _check_stream(worker: ClusterWorker, start: int, stop: int) -> None:
    """Look for a stream's changes to the loss after steps 1, 2, 4 and so on, and the last."""
    is_due = start.bit_length() < stop.bit_length() or stop == worker.experiment.config.steps
    if is_due and worker.stream_changes is not None:
        worker.stream_changes.check("the stream", stop)


def _barrier(worker: ClusterWorker) -> None:
    zero = torch.zeros(1, device=worker.model.device)
    worker.comm.start_mean(zero, worker.steps, counted=False)()
