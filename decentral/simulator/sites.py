"""Builds the simulated sites of a run with `over`, and the queue of their events.

This is the only module of `decentral run` that imports sites/, and only such a run loads it.
"""

from typing import Any

from decentral.algorithms.through_bucket import Alone
from decentral.clock.clock import Clock
from decentral.clock.event_heap import EventHeap
from decentral.experiment import Experiment
from decentral.optim.parameter_groups import places_of_matrices
from decentral.sites import Bucket
from decentral.sites.format_1 import queue as format_1_queue
from decentral.sites.format_1.stacked import SiteReplicas1
from decentral.sites.plan import RoundPlan, round_plan_of
from decentral.sites.queue import SiteQueue
from decentral.sites.stacked import SiteReplicas
from decentral.training.asynchronous import StackedReplicas
from decentral.training.flat_model import Layout, trained_parts


def replicas_of(experiment: Experiment, *parts: Any, **options: Any) -> StackedReplicas:
    """Build the sites. `parts` and `options` are the arguments of `StackedReplicas`."""
    assert experiment.config.over is not None
    if experiment.config.over.format == 1:
        return SiteReplicas1(*parts, **options, plan=_round_plan(experiment))
    return SiteReplicas(*parts, **options, plan=_round_plan(experiment), over=_bucket(experiment))


def queue_of(experiment: Experiment, replicas: StackedReplicas, clock: Clock) -> EventHeap:
    """Build the queue that drives the sites in `replicas`."""
    if isinstance(replicas, SiteReplicas):
        sites, steps = (replicas.sites, replicas.stores), experiment.config.steps
        seconds = clock.compute_s_of, clock.bucket_s
        return SiteQueue(*sites, steps, *seconds, replicas.lr_at, clock.timeline)
    plan, bucket = _round_plan(experiment), _bucket(experiment)
    return format_1_queue.queue_of(plan, bucket, experiment.dtype, clock)


def _round_plan(experiment: Experiment) -> RoundPlan:
    rule, model = experiment.algorithm.rule, experiment.task.model
    assert isinstance(rule, Alone)
    return round_plan_of(rule.method, Layout(trained_parts(model)), places_of_matrices(model))


def _bucket(experiment: Experiment) -> Bucket:
    assert experiment.config.over is not None
    return Bucket("", **experiment.config.over.model_dump(exclude={"format"}))
