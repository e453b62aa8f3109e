"""The entry point of each process of a launched worker."""

import sys
from typing import Any, NamedTuple

import torch

from decentral.cluster.actor import ProcessActor
from decentral.cluster.shipping import Shipped
from decentral.counter_random import hash64
from decentral.launcher.worker import Worker
from decentral.wrapper.elastic import Launched


class ProcessSettings(NamedTuple):
    """Global settings that a script may make outside its functions, where only the driver runs."""

    default_dtype: torch.dtype
    matmul_precision: str
    cudnn_benchmark: bool
    is_deterministic: bool
    only_warns: bool
    argv: list[str]

    @classmethod
    def current(cls) -> "ProcessSettings":
        return cls(
            torch.get_default_dtype(),
            str(torch.backends.cuda.matmul.fp32_precision),
            torch.backends.cudnn.benchmark,
            torch.are_deterministic_algorithms_enabled(),
            torch.is_deterministic_algorithms_warn_only_enabled(),
            sys.argv,
        )

    def use(self) -> None:
        """Apply the settings to this process."""
        torch.set_default_dtype(self.default_dtype)
        if self.matmul_precision == "tf32":
            torch.set_float32_matmul_precision("high")
        torch.backends.cudnn.benchmark = self.cudnn_benchmark
        if self.is_deterministic:
            torch.use_deterministic_algorithms(True, warn_only=self.only_warns)
        sys.argv = self.argv


def train(process: ProcessActor, shipped: Shipped) -> Any:
    """Call the user's function in this process, and return its result.

    `shipped` contains the function, the `Request` and the driver's `ProcessSettings`.
    """
    function, request, settings = shipped.unpickle()
    settings.use()
    config = request.config
    torch.manual_seed(int(hash64(config.seed, process.number)))
    channel, rendezvous = process.connect()
    processes = config.ray.processes(config.workers)
    launched = Launched.current = Launched(process.number, processes, channel, rendezvous)
    return function(Worker(request, launched, process.place.process, process.device))
