"""One process of a worker, as a Ray actor. `ray_processes.py` starts it."""

import os
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

import ray
import torch
import torch.distributed as dist
from ray import cloudpickle

from decentral.config.user_code import user_traceback
from decentral.elastic.control_channel import PATIENCE, ControlChannel
from decentral.elastic.rendezvous import RendezvousClient
from decentral.errors import NodeError, StepError
from decentral.network.tcp.keepalive import be_watched
from decentral.network.tcp.sockets import use_interface_of

START_S = 300.0  # for the other processes of a worker to start
NETWORK = ("gloo/", "NCCL", "Connection reset", "Connection closed", "Broken pipe", "TCPStore")


@dataclass(frozen=True)
class DriverPaths:
    """The driver's folder and import paths: a worker finds a user's modules and files there too."""

    folder: str
    import_paths: list[str]

    @classmethod
    def of_this_process(cls) -> "DriverPaths":
        return cls(os.getcwd(), [os.path.abspath(path) for path in sys.path])

    def use(self) -> None:
        """Use them in this process, as far as its node has them."""
        if os.path.isdir(self.folder):
            os.chdir(self.folder)
        sys.path += [path for path in self.import_paths if path not in sys.path]


class Failure(NamedTuple):
    """An error in a process, and whether it may be because another process has died.

    is_of_node: whether the machine lacks something, so that another one may do.
    missing: the module that could not be imported, if that is the cause.
    """

    what: str
    may_be_lost: bool
    is_of_node: bool = False
    missing: str | None = None


class Shipped:
    """A value for workers. They unpickle it inside a call, which can then tell what is missing."""

    def __init__(self, value: object):
        self._pickled = cloudpickle.dumps(value)

    def opened(self) -> Any:
        return cloudpickle.loads(self._pickled)


class Place(NamedTuple):
    """Where a process belongs. `incarnation` differs between workers that had the same number.

    process: its number among the `processes` of the worker.
    threads: for the work of this process.
    """

    incarnation: str
    process: int
    processes: int
    threads: int

    @property
    def name(self) -> str:
        return f"{self.incarnation}/{self.process}"


class Process:
    """The process at `place`. The driver's store is at `store`, an address and a port, and its
    `Watcher` at the port `watcher` of the same address.

    number: of the worker. It may change before the worker begins.
    state: what the functions that the driver calls here keep until the next call.
    """

    def __init__(
        self, number: int, place: Place, store: tuple[str, int], watcher: int, paths: DriverPaths
    ) -> None:
        paths.use()
        self.number, self.place, self._store = number, place, store
        self._watched = be_watched((store[0], watcher), place.incarnation)
        self.device = "cuda" if ray.get_gpu_ids() else "cpu"
        self.state: Any = None
        self._channel: ControlChannel | None = None

    def __repr__(self) -> str:  # Ray puts it in front of each line that the process prints
        several = f", process {self.place.process}" if self.place.processes > 1 else ""
        return f"worker {self.number}{several}"

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """What `function(self, *arguments)` returns, or a Failure."""
        try:
            return function(self, *arguments)
        except StepError as error:
            return Failure(f"failed at step {error.step}: {error.reason}", may_be_lost=False)
        except NodeError as error:
            return Failure(str(error), may_be_lost=False, is_of_node=True)
        except Exception as error:
            calls = user_traceback(error)
            lost = self.place.processes > 1 and any(word in str(error) for word in NETWORK)
            return Failure(f"failed: {calls}", lost, missing=_missing_module(error))

    def connect(self) -> tuple[ControlChannel, RendezvousClient]:
        """Connect to the driver, and to the other processes of the worker, once."""
        if self._channel is not None:
            return self._channel, self._rendezvous
        place, address = self.place, ray.util.get_node_ip_address()
        torch.set_num_threads(place.threads)
        os.environ |= {
            "RANK": str(place.process),
            "WORLD_SIZE": str(place.processes),
            # Ray shows a process only its own GPUs.
            "LOCAL_RANK": "0" if self.device == "cuda" else str(place.process),
            "LOCAL_WORLD_SIZE": str(place.processes),
        }
        store, alerts = (
            dist.TCPStore(*self._store, is_master=False, timeout=PATIENCE) for _ in range(2)
        )
        nodes = dist.PrefixStore(f"{place.incarnation}/nodes", store)
        nodes.set(str(place.process), address)
        others = map(str, range(place.processes))
        use_interface_of(address, lambda: all(nodes.get(p).decode() == address for p in others))
        dist.init_process_group(
            "cpu:gloo,cuda:nccl" if self.device == "cuda" else "gloo",
            store=dist.PrefixStore(place.incarnation, store),
            rank=place.process,
            world_size=place.processes,
            timeout=timedelta(seconds=START_S),
        )
        channel = self._channel = ControlChannel(store, place.name)
        self._rendezvous = RendezvousClient(place.process, channel, store, alerts, address)
        channel.send(kind="here", node=address, pid=os.getpid())
        return channel, self._rendezvous


def _missing_module(error: BaseException | None) -> str | None:
    """The module that could not be imported, if that has led to the error."""
    while error is not None and not isinstance(error, ModuleNotFoundError):
        error = error.__context__
    return None if error is None else error.name
