"""The entry point of each process of a launched worker."""

from typing import Any

import torch

from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.cluster.shipping import Shipped
from decentral.launcher.worker import Worker
from decentral.utils.counter_random import hash64
from decentral.utils.generators import seed_generators
from decentral.wrapper.elastic import Launched


def train(process: ProcessActor, shipped: Shipped) -> Any:
    """Call the user's function in this process, and return its result.

    `shipped` contains the function and the `Request`.
    """
    function, request = shipped.unpickle()
    config = request.config
    seed_generators(int(hash64(config.seed, process.number, process.place.process)))
    # The processes of a worker share torch's seed, so that they build the same model.
    torch.manual_seed(int(hash64(config.seed, process.number)))
    channel, rendezvous = process.connect()
    processes = config.ray.processes(config.workers)
    launched = Launched.current = Launched(process.number, processes, channel, rendezvous)
    return function(Worker(request, launched, process.place.process, process.device))
