"""What runs in each process of a launched worker: the user's function."""

from collections.abc import Callable
from typing import Any

import torch

from decentral.cluster.actor import Process
from decentral.counter_random import hash64
from decentral.launcher.request import Request
from decentral.launcher.worker import Worker
from decentral.wrapper.elastic import Launched


def train(process: Process, function: Callable[[Worker], Any], request: Request) -> Any:
    """What the user's function returns."""
    config = request.config
    torch.manual_seed(int(hash64(config.seed, process.number)))
    channel, rendezvous = process.connect()
    processes = config.ray.processes(config.workers)
    launched = Launched.current = Launched(process.number, processes, channel, rendezvous)
    return function(Worker(request, launched, process.place.process, process.device))
