"""The driver's side of the start of a run on Ray. worker_start.py is the workers' side.

Workers start in two phases. First they build the task, while the driver tries it. The driver then
knows their nodes, and numbers them so that neighbours share a node. In the second phase they build
their `ClusterWorker`. A worker that starts later does both in one call.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import ray

from decentral.algorithms.early_sending import LEAVE_LATE, SendingPlan, recipe_sends_early
from decentral.engines.checks.first_batches import check_distinct_batches
from decentral.engines.cluster import placement
from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.engines.cluster.processes.worker_handle import WorkerHandle
from decentral.engines.cluster.shipping import Shipped, StoredTensors
from decentral.engines.cluster.worker_start import (
    Start,
    join,
    join_rendezvous,
    load_task,
    parts_of,
    try_on_worker,
    weights_of,
)
from decentral.engines.coordinator.simulated_time import tensor_bytes_of
from decentral.engines.experiment import Experiment
from decentral.engines.preflight import with_trial
from decentral.engines.trial import Trial
from decentral.errors import UserError
from decentral.topology import Topology
from decentral.training.freed_memory import release_freed_memory
from decentral.training.model.gradient_buckets import split_buckets
from decentral.utils.imports import can_reconfigure_nccl
from decentral.utils.messages import say


class Startup:
    """Starts the first workers of `experiment`, and keeps what later workers need to start.

    The driver must be connected to the cluster.
    """

    def __init__(self, experiment: Experiment):
        self._experiment = experiment
        # The type is Any, because Ray replaces a reference by its value in a call.
        self._parts: Any = ray.put(Shipped(parts_of(experiment)))
        self._start: Start | None = None  # known from the second phase on

    def send_first_call(self, handle: WorkerHandle, is_late: bool) -> None:
        """Make a new process build its `ClusterWorker`, or only the task in the first phase.

        `is_late` means that other workers are already training.
        """
        if self._start is None:
            handle.call(load_task, self._parts)
        else:
            handle.call(join, self._parts, self._start, handle.worker, is_late)

    def start_workers(self, group: WorkerGroup) -> Experiment:
        """Start and connect the first workers of `group`. Return the experiment with its trial.

        Raises:
            UserError: If the task fails in its trial.
            WorkerError: If the workers cannot start.
        """
        workers = range(group.reserve(before_waiting=self._try_on_driver))
        topology = self._experiment.topology_of(workers)
        for worker in workers:
            group.start(worker)
        self._try_on_driver()
        group.wait_for(workers)

        weights = self._weights_to_send(group)
        release_freed_memory()  # of the trials' copies of the model
        nodes = _nodes_of(group, workers)
        self._place_neighbours_together(group, topology, nodes)
        trial = self._experiment.trial or _try_on_first_worker(group)
        self._experiment = replace(self._experiment, trial=trial)

        self._start = Start(trial, weights, len({*nodes}))
        for handle in group.workers.values():
            self.send_first_call(handle, is_late=False)
        group.wait_for(workers)
        batches = [each for handle in group.workers.values() for each in handle.answers[0]]
        check_distinct_batches(self._experiment, batches)
        self._describe_placement(topology, _nodes_of(group, workers))
        self._describe_backend()
        group.rendezvous(workers, join_rendezvous)
        return self._experiment

    def _try_on_driver(self) -> None:
        """Try the task here, unless it has been tried or needs a worker's GPU."""
        if self._experiment.trial is None and not self._experiment.config.ray.gpus_per_worker:
            self._experiment = with_trial(self._experiment)

    def _weights_to_send(self, group: WorkerGroup) -> StoredTensors | None:
        """Put the driver's initial weights into Ray's store, if any worker has other weights."""
        if not any(any(handle.answers.values()) for handle in group.workers.values()):
            return None
        say("workers have built other initial weights, so they get those of the driver")
        return StoredTensors(weights_of(self._experiment))

    def _place_neighbours_together(
        self, group: WorkerGroup, topology: Topology | None, nodes: list[str]
    ) -> None:
        """Renumber the workers on `nodes`, so that few links of `topology` cross between nodes."""
        if self._experiment.config.ray.placement != "rank" and len({*nodes}) > 1:
            chosen = placement.choose_actors(self._experiment.algorithm, topology, nodes)
            group.rename({place: worker for worker, place in enumerate(chosen)})

    def _describe_placement(self, topology: Topology | None, nodes: list[str]) -> None:
        """Tell the user where the workers are, and why messages between nodes leave late."""
        algorithm = self._experiment.algorithm
        count = len({*nodes})
        if count == 1:
            say(f"{len(nodes)} workers on 1 node of the Ray cluster")
            return
        line = f"{len(nodes)} workers on {count} nodes of the Ray cluster"
        if topology is not None and algorithm.needs_topology:
            line += f"; {placement.crossing(topology, nodes)}"
        say(line)
        if algorithm.overlap or algorithm.rule.overlaps or algorithm.rule.asynchronous:
            return  # these methods compute while their messages travel
        buckets = len(split_buckets(tensor_bytes_of(self._experiment)))
        if reason := SendingPlan(self._experiment.config, algorithm, buckets).why_not_early():
            if recipe_sends_early(self._experiment.config, algorithm):
                reason += "; set algorithm.ddp_recipe=true to send during the backward pass"
            say(LEAVE_LATE.format(reason))

    def _describe_backend(self) -> None:
        """Tell the user why workers with GPUs do not use NCCL, if so."""
        options = self._experiment.config.ray
        if not options.gpus_per_worker or options.backend != "auto":
            return
        if options.peer_backend != "gloo":
            return
        advice = ""
        if not can_reconfigure_nccl():
            reason = "this version of torch lacks ReconfigureOptions, which workers need for NCCL"
        elif options.cpu_workers:
            reason = "some workers have no GPU"
        elif options.processes_per_worker > 1:
            reason = "workers have several processes"
            advice = "; for RDMA, try ray.backend=nccl"
        else:
            reason = "some workers share a GPU"
        say(f"{reason}, so all exchange through gloo and host memory, not NCCL{advice}")


def _nodes_of(group: WorkerGroup, workers: Sequence[int]) -> list[str]:
    return [group.workers[worker].node for worker in workers]


def _try_on_first_worker(group: WorkerGroup) -> Trial:
    """Try the task on a GPU. Raise UserError if it fails."""
    while not (answers := group.ask([0], try_on_worker, phase="the start")):
        group.wait_for([0])  # its replacement
    answer = answers[0][0]
    if isinstance(answer, UserError):
        raise answer
    return answer
