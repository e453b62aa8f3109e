"""Counts the workers with which an elastic run begins, so that the run can be planned for them."""

import ray

from decentral.config.schema import Config
from decentral.engines.cluster.processes.call_errors import converting_ray_errors
from decentral.engines.cluster.processes.capacity import workers_to_start
from decentral.engines.cluster.processes.ray_cluster import connect
from decentral.engines.cluster.processes.ray_processes import RayProcesses
from decentral.engines.cluster.processes.worker_group import needs_of
from decentral.utils.messages import muted


@converting_ray_errors()
def count_initial_workers(config: Config) -> int:
    """Return the number of workers whose resources are free now, but at least `workers.min`.

    Raises:
        UserError: If the cluster cannot be joined, or is too small.
    """
    stays_connected = ray.is_initialized()
    if config.ray.address is None and not stays_connected:
        return config.workers  # a local cluster is made to hold all
    needs = needs_of(config)
    # The engine connects again, and then reports the cluster and checks it.
    with muted(), connect(config.ray, config.workers, logs=False, check=False):
        capacity = workers_to_start(config)
        if capacity == needs.min_workers:
            return capacity
        return max(needs.min_workers, RayProcesses(needs, stays_connected).count_free(capacity))
