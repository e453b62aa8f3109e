"""The engine of a run with `over`. Only such a run loads this package."""

from typing import Any

from decentral.algorithms.through_bucket import Alone
from decentral.core.layout import Layout
from decentral.engines.clock.event_heap import EventHeap
from decentral.engines.simulator.engine import Simulator
from decentral.sites import Bucket
from decentral.sites.plan import round_plan_of
from decentral.sites.simulated.queue import SiteQueue
from decentral.sites.simulated.stacked import SiteReplicas
from decentral.topology.timing.clock import Clock
from decentral.training.model.flat_model import trained_parts
from decentral.training.optim.parameter_groups import places_of_matrices


class SiteSimulator(Simulator):
    """A simulator whose workers are sites that exchange through a bucket."""

    def event_queue(self, clock: Clock) -> EventHeap:
        replicas = self.replica
        assert isinstance(replicas, SiteReplicas)
        return SiteQueue(
            replicas.sites,
            replicas.stores,
            self.experiment.config.steps,
            clock.compute_s_of,
            clock.bucket_s,
            replicas.lr_at,
            clock.timeline,
        )

    def _asynchronous_replicas(self, *parts: Any, **options: Any) -> SiteReplicas:
        experiment = self.experiment
        rule = experiment.algorithm.rule
        model = experiment.task.model
        assert isinstance(rule, Alone)
        assert experiment.config.over is not None
        plan = round_plan_of(rule.method, Layout(trained_parts(model)), places_of_matrices(model))
        over = Bucket("", **experiment.config.over.model_dump())
        return SiteReplicas(*parts, **options, plan=plan, over=over)
