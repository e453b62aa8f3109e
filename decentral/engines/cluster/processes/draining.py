"""Finds the nodes whose shutdown Ray has announced, as it does when Kubernetes evicts a pod."""

from collections.abc import Collection, Iterable

import ray
from ray._private import worker
from ray.exceptions import RayError

from decentral.utils.messages import say, warn_once
from decentral.utils.wall_clock import REAL_TIME, WallClock

CHECK_S = 1.0  # the interval between two requests, and the timeout of each
HEAD = "node:__internal_head__"  # a resource that only the head node has


class Drains:
    """The draining nodes that concern the run of this process.

    Attributes:
        nodes: The ids of these nodes so far.
        ends_run: Whether the driver or the head of the cluster is on one of them.
    """

    def __init__(self, clock: WallClock = REAL_TIME):
        self.nodes: frozenset[str] = frozenset()
        self.ends_run = False
        self._clock = clock
        self._checked_at = clock.now()

    def poll(self, addresses: Collection[str]) -> None:
        """Look for new announcements, at most every `CHECK_S`. Workers are on the `addresses`."""
        if self._clock.now() - self._checked_at < CHECK_S:
            return
        try:
            draining = set(_draining_ids()) - self.nodes
            nodes = [node for node in ray.nodes() if node["NodeID"] in draining] if draining else []
        except RayError:  # `ClusterHead` decides whether the head is gone
            nodes = []
        self._checked_at = self._clock.now()
        for node in nodes:
            address = node["NodeManagerAddress"]
            is_own = node["NodeID"] == ray.get_runtime_context().get_node_id()
            if is_own or HEAD in node["Resources"]:
                self.ends_run = True
                say(f"node {address}, which the run cannot continue without, is shutting down")
            elif address in addresses:
                say(f"node {address} is shutting down")
            else:
                continue
            self.nodes |= {node["NodeID"]}


def _draining_ids() -> Iterable[str]:
    """Ask Ray for the ids of its draining nodes. Only a private function knows them."""
    client = getattr(worker.global_worker, "gcs_client", None)
    if request := getattr(client, "get_draining_nodes", None):
        return request(timeout=CHECK_S)
    warn_once(
        f"Ray {ray.__version__} has no get_draining_nodes, so the run cannot save before a node"
        " shuts down; upgrade decentral"
    )
    return ()
