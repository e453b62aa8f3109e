"""What runs in each process of a launched worker: the user's function."""

from typing import Any

import torch

from decentral.cluster.actor import Process, Shipped
from decentral.counter_random import hash64
from decentral.launcher.worker import Worker
from decentral.wrapper.elastic import Launched


def train(process: Process, shipped: Shipped) -> Any:
    """What the user's function returns. shipped: that function, and the `Request`."""
    function, request = shipped.opened()
    config = request.config
    torch.manual_seed(int(hash64(config.seed, process.number)))
    channel, rendezvous = process.connect()
    processes = config.ray.processes(config.workers)
    launched = Launched.current = Launched(process.number, processes, channel, rendezvous)
    return function(Worker(request, launched, process.place.process, process.device))
