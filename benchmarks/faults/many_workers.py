"""What does the recovery from a failure cost as the number of workers grows?

Workers on a local Ray cluster train a tiny model with Gossip-PGA on a ring, with default timeouts.
After the first record one worker gets SIGKILL, and the run stops two records after its replacement
has joined. The driver's bytes are the payload that its store sends from the kill until the other
workers continue, according to the kernel's TCP counters. They include the workers' heartbeats.
Exits with 1 if a run loses another worker. Linux only; 64 workers need about 9 GB of memory.

    python -m benchmarks.faults many_workers --out benchmarks/results/faults/many_workers.json
"""

import math
import socket
import struct
import threading
from collections import Counter
from contextlib import suppress
from typing import Any

import psutil

import decentral
from benchmarks.common.driver import Report, Workers, console
from decentral.engines.loop.callbacks import Progress
from decentral.records.progress import Watcher

CONFIG = {
    "engine": "ray",
    "steps": 10_000,  # the callback stops the run
    "task": {"name": "digits", "batch_size": 4, "model": {"name": "mlp", "hidden": [8]}},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "gossip_pga", "period": 5},
    "topology": "ring",
    "record": {"every": 10},
}
BYTES_ACKED = struct.Struct("120xQ")  # the field `tcpi_bytes_acked` of TCP_INFO
SAMPLE_S = 0.02  # between two counts of open files
SAMPLED_WORKERS = 4  # counting the files of all workers would slow down the run


def run(workers: Workers = None) -> Report:
    """Kill one of many workers, and measure the driver's traffic and the open files."""
    runs = []
    for count in workers or [8, 32, 64]:
        runs.append(measure(count))
        console.print(runs[-1])
    passed = all(each["has_recovered"] for each in runs)
    return Report({"settings": CONFIG, "runs": runs}, passed, packages=["ray"])


def measure(workers: int) -> dict[str, Any]:
    """Train with `workers` workers through one failure, and return the measurements."""
    observer = Observer(workers)
    try:
        result = decentral.run(
            CONFIG, workers=workers, watcher=observer, callbacks=[observer.on_record]
        )
    finally:
        observer.has_ended.set()
    failures = result.summary["failures"]
    last = result.metrics.iloc[-1]
    lost = sum(len(failure["lost"]) for failure in failures)
    return {
        "workers": workers,
        "has_recovered": lost == 1 and int(last.workers) == workers and math.isfinite(last.loss),
        "recovery_s": failures[0]["recovery_s"],
        "driver_bytes": observer.driver_bytes,
        "worker_files": observer.worker_files,
        "worker_files_peak": observer.worker_files_peak,
        "driver_files_peak": observer.driver_files_peak,
    }


class Observer(Watcher):
    """Kills a worker at the first record of a run, and measures the recovery."""

    def __init__(self, workers: int):
        self.driver_bytes = 0
        self.worker_files = 0  # during training
        self.worker_files_peak = 0
        self.driver_files_peak = 0
        self.has_ended = threading.Event()
        self._workers = workers
        self._port: int | None = None  # of the driver's store
        self._sent_before: Counter[int] = Counter()
        self._complete_records = 0  # with all workers, after the recovery

    def on_record(self, progress: Progress) -> None:
        """Kill a worker at the first record, and stop the run once it has been replaced."""
        if self._port is None:
            self._kill_a_worker()
        elif self.driver_bytes and progress.metrics["workers"] == self._workers:
            self._complete_records += 1
            if self._complete_records == 2:
                progress.stop()

    def say(self, line: str) -> None:
        """Print a message of the run, and read the counters if it reports the recovery."""
        if "workers continue" in line and not self.driver_bytes:
            self.driver_bytes = (self._bytes_sent() - self._sent_before).total()
        console.print(line, markup=False)

    def _kill_a_worker(self) -> None:
        # The store has three connections from each worker, which is more than any other port has.
        ports = Counter(each.laddr.port for each in psutil.Process().net_connections("tcp"))
        ((self._port, _),) = ports.most_common(1)
        clients = {
            each.pid
            for each in psutil.net_connections("tcp")
            if each.raddr and each.raddr.port == self._port
        }
        children = psutil.Process().children(recursive=True)
        *others, victim = [child for child in children if child.pid in clients]
        self.worker_files = max(process.num_fds() for process in others)
        threading.Thread(target=self._count_files, args=[others[:SAMPLED_WORKERS]]).start()
        self._sent_before = self._bytes_sent()
        victim.kill()

    def _bytes_sent(self) -> Counter[int]:
        """Return the bytes that the store has sent on each connection, by the client's port."""
        sent: Counter[int] = Counter()
        for each in psutil.Process().net_connections("tcp"):
            if each.raddr and each.laddr.port == self._port:
                with suppress(OSError), socket.fromfd(each.fd, each.family, each.type) as copy:
                    info = copy.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, BYTES_ACKED.size)
                    (sent[each.raddr.port],) = BYTES_ACKED.unpack(info)
        return sent

    def _count_files(self, workers: list[psutil.Process]) -> None:
        """Sample the open files of the driver and of `workers` until the run has ended."""
        with suppress(psutil.Error):  # the workers have exited
            while not self.has_ended.wait(SAMPLE_S):
                files = max(process.num_fds() for process in workers)
                self.worker_files_peak = max(self.worker_files_peak, files)
                self.driver_files_peak = max(self.driver_files_peak, psutil.Process().num_fds())
