"""One process of a worker, as a Ray actor. `ray_processes.py` starts it."""

import os
import signal
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import ray
import torch
import torch.distributed as dist

from decentral.engines.cluster.processes import call_errors
from decentral.engines.cluster.processes.nccl_setup import (
    order_communicators,
    show_gpus_of_node,
)
from decentral.engines.cluster.processes.open_files import check_worker_limit
from decentral.engines.inheritance import Inheritance
from decentral.network.rendezvous.control_channel import PATIENCE, ControlChannel
from decentral.network.rendezvous.heartbeat import Heartbeat
from decentral.network.rendezvous.rendezvous import RendezvousClient
from decentral.network.tcp.groups import lazy_nccl_options
from decentral.network.tcp.keepalive import connect_to_watcher
from decentral.network.tcp.sockets import use_interface_of
from decentral.utils.messages import sent_to
from decentral.utils.resources import raise_open_files_limit

START_S = 300.0  # minimum timeout for the other processes of a worker, which may still be starting


class Place(NamedTuple):
    """The position of a process within its worker.

    Attributes:
        incarnation: Distinguishes successive workers that have the same number.
        process: The index of this process within the worker.
        processes: The number of processes of the worker.
        threads: The number of torch threads of this process.
        allows_nccl: Whether the worker's processes may communicate through NCCL.
        has_nccl_peers: Whether the worker communicates with other workers through NCCL.
        shares_gpus: Whether the process sees the other GPUs of its node if it uses NCCL.
        timeout_s: How long the process waits for the worker's other processes in a collective.
        workers: The maximum number of workers of the run.
    """

    incarnation: str
    process: int
    processes: int
    threads: int
    allows_nccl: bool
    has_nccl_peers: bool
    shares_gpus: bool
    timeout_s: float
    workers: int

    @property
    def name(self) -> str:
        """The name of the process that is unique within the run, such as `worker-3-7/0`."""
        return f"{self.incarnation}/{self.process}"


class ProcessActor:
    """One process of a worker.

    Args:
        number: The worker's number. It may change before the worker begins to train.
        place: The position of this process within the worker.
        store: The address and port of the driver's store.
        watcher: The port of the driver's `Watcher`, at the same address.
        driver: What this process inherits from the driver.

    Attributes:
        has_nccl_group: Whether the worker has several processes, which communicate through NCCL.
        state: Any value that the functions called by the driver keep between calls.
    """

    def __init__(
        self, number: int, place: Place, store: tuple[str, int], watcher: int, driver: Inheritance
    ) -> None:
        self._channel: ControlChannel | None = None
        self._unsent: list[tuple[str, bool]] = []  # messages from before `connect`
        self._receiving = sent_to(self._forward, partial(self._forward, is_warning=True))
        self._receiving.__enter__()  # for the life of this process
        _ignore_blocked_sigterm()
        raise_open_files_limit()
        check_worker_limit(place.workers)
        self.device = "cuda" if ray.get_gpu_ids() else "cpu"
        if self.device == "cpu":  # Ray shows it all GPUs, and Adam would start CUDA on the first
            os.environ["CUDA_VISIBLE_DEVICES"] = ""
        driver.use()
        self.number = number
        self.place = place
        self._store = store
        self._heartbeat = Heartbeat()
        self._watched = connect_to_watcher((store[0], watcher), place.incarnation)
        self.has_nccl_group = self.device == "cuda" and place.allows_nccl and place.processes > 1
        if place.shares_gpus and (self.has_nccl_group or place.has_nccl_peers):
            show_gpus_of_node()
        self.state: Any = None

    def __repr__(self) -> str:  # Ray puts it in front of each line that the process prints
        several = f", process {self.place.process}" if self.place.processes > 1 else ""
        return f"worker {self.number}{several}"

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Return `function(self, *arguments)`, or a `CallError` if it raises."""
        try:
            with self._heartbeat.working():
                return function(self, *arguments)
        except Exception as error:
            return call_errors.of_process(error, self.place.processes)

    def connect(self) -> tuple[ControlChannel, RendezvousClient]:
        """Connect to the driver and to the worker's other processes, unless already connected."""
        if self._channel is not None:
            return self._channel, self._rendezvous
        place = self.place
        address = ray.util.get_node_ip_address()
        torch.set_num_threads(place.threads)
        os.environ |= {
            "RANK": str(place.process),
            "WORLD_SIZE": str(place.processes),
            # The process's own GPU is the first that it sees.
            "LOCAL_RANK": "0" if self.device == "cuda" else str(place.process),
            "LOCAL_WORLD_SIZE": str(place.processes),
        }
        store, alerts, beats = (
            dist.TCPStore(*self._store, is_master=False, timeout=PATIENCE) for _ in range(3)
        )
        self._heartbeat.start(beats, place.name)
        nodes = dist.PrefixStore(f"{place.incarnation}/nodes", store)
        nodes.set(str(place.process), address)
        others = map(str, range(place.processes))
        use_interface_of(address, lambda: all(nodes.get(p).decode() == address for p in others))
        uses_nccl = self.device == "cuda" and place.allows_nccl
        # Torch's `reconfigure` asks for a nonblocking communicator. NCCL 2.32 uses freed memory if
        # that is revoked while it connects to a dead peer (NVIDIA/nccl 2251).
        os.environ["NCCL_COMM_BLOCKING"] = "1"
        if self.has_nccl_group:
            # After an error, torch must end the process without aborting NCCL first. An abort lets
            # the step continue with memory that never arrived, and send that to other workers.
            os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "3"
            if place.has_nccl_peers:
                order_communicators()
        dist.init_process_group(
            "cpu:gloo,cuda:nccl" if uses_nccl else "gloo",
            store=dist.PrefixStore(place.incarnation, store),
            rank=place.process,
            world_size=place.processes,
            timeout=timedelta(seconds=max(START_S, place.timeout_s)),
            pg_options=lazy_nccl_options() if uses_nccl else None,
        )
        channel = self._channel = ControlChannel(store, place.name)
        for message in self._unsent:
            self._forward(*message)
        self._rendezvous = RendezvousClient(
            place.process, channel, store, alerts, address, heartbeat=self._heartbeat
        )
        channel.send(kind="here", node=address, pid=os.getpid())
        return channel, self._rendezvous

    def _forward(self, text: str, is_warning: bool = False) -> None:
        if self._channel is None:
            self._unsent.append((text, is_warning))
        else:
            self._channel.send(kind="message", text=text, is_warning=is_warning)


def _ignore_blocked_sigterm() -> None:
    """If Ray was started with SIGTERM blocked, locally or on SLURM, ignore it in this process.

    Child processes would inherit the blocked signal, and `multiprocessing.Pool` could not end them.
    """
    if signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, []):
        signal.signal(signal.SIGTERM, lambda number, frame: None)
        os.register_at_fork(after_in_child=partial(signal.signal, signal.SIGTERM, signal.SIG_DFL))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
