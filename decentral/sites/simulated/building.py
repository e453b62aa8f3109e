"""Builds the simulated sites of a run with `over`, and the queue of their events.

Only such a run loads this package, and with it sites/.
"""

from typing import Any

from decentral.algorithms.through_bucket import Alone
from decentral.core.layout import Layout
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.experiment import Experiment
from decentral.sites import Bucket
from decentral.sites.plan import RoundPlan, round_plan_of
from decentral.sites.simulated.queue import SiteQueue
from decentral.sites.simulated.stacked import SiteReplicas
from decentral.topology.timing.clock import Clock
from decentral.training.asynchronous import StackedReplicas
from decentral.training.model.flat_model import trained_parts
from decentral.training.optim.parameter_groups import places_of_matrices


def replicas_of(experiment: Experiment, *parts: Any, **options: Any) -> StackedReplicas:
    """Build the sites. `parts` and `options` are the arguments of `StackedReplicas`."""
    return SiteReplicas(*parts, **options, plan=_round_plan(experiment), over=_bucket(experiment))


def queue_of(experiment: Experiment, replicas: StackedReplicas, clock: Clock) -> EventHeap:
    """Build the queue that drives the sites in `replicas`."""
    assert isinstance(replicas, SiteReplicas)
    return SiteQueue(
        replicas.sites,
        replicas.stores,
        experiment.config.steps,
        clock.compute_s_of,
        clock.bucket_s,
        replicas.lr_at,
        clock.timeline,
    )


def _round_plan(experiment: Experiment) -> RoundPlan:
    rule, model = experiment.algorithm.rule, experiment.task.model
    assert isinstance(rule, Alone)
    return round_plan_of(rule.method, Layout(trained_parts(model)), places_of_matrices(model))


def _bucket(experiment: Experiment) -> Bucket:
    assert experiment.config.over is not None
    return Bucket("", **experiment.config.over.model_dump(exclude={"format"}))
