"""How much of a link with a long round trip do averages use, beside torch's own calls?

    nice -n -15 python -m benchmarks.networks.exchange --congestion cubic --keep-windows \
        --out benchmarks/results/networks/exchange.json

Each host is a network namespace with one gloo rank. A relay between the hosts limits the rate and
delays the packets. The average of neighbours and the average of all workers take turns with
`batch_isend_irecv` and `all_reduce`, and are compared with the simulated clock. The script also
measures what several raw TCP connections carry, because the relay has a limit of its own. It needs
root and iproute2.
"""

import json
import os
import socket
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated, Any

import numpy as np
import torch
import torch.distributed as dist
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

from benchmarks.common import machine, ranks
from benchmarks.common.ranks import distance, hosts
from decentral import topology as topologies
from decentral.core.events import Event
from decentral.topology.timing.clock import Clock
from decentral.topology.timing.links import bytes_per_second

POUR_S, CONNECTIONS = 3.0, 5
OVERHEAD = 0.068  # see network.overhead
IN_A_ROW = 2  # exchanges in one timing


def main(
    rate: Annotated[list[float] | None, typer.Option(help="Mbit/s; may be repeated.")] = None,
    megabytes: Annotated[float, typer.Option(min=0.001, help="A message.")] = 20,
    rounds: Annotated[int, typer.Option(min=1, help="Of all, after one to warm up.")] = 3,
    n: Annotated[
        int, typer.Option("--hosts", min=2, max=4, help="At 1 Gbit/s, each needs a core.")
    ] = 2,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    round_trip: Annotated[float, typer.Option(min=0, help="ms, between any two hosts.")] = 100,
    congestion: Annotated[
        str | None, typer.Option(help="TCP's congestion control, such as cubic.")
    ] = None,
    keeps_windows: Annotated[
        bool, typer.Option("--keep-windows", help="In pauses, as `decentral doctor` advises.")
    ] = False,
    rank: Annotated[int | None, typer.Option(hidden=True)] = None,
) -> None:
    """Time exchanges between bandwidth-limited hosts, decentral's and torch's in turns."""
    rates = rate or [300.0, 1000.0]
    floats = round(megabytes * 1e6 / 4)
    if rank is not None:
        print(json.dumps(pour(rank == -2) if rank < 0 else measure(rank, n, floats, rounds)))
        return
    ranks.check_hosts()
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    rows = []
    control = congestion or "the system's congestion control"
    with distance.far_hosts(n, round_trip, rates[0]) as made:
        if n > 2:
            # Many slow connections send small segments, and the relay cannot carry so many.
            made.configure("net.ipv4.tcp_min_tso_segs=32")
        if congestion is not None:
            made.control_congestion(congestion)
        if keeps_windows:
            made.configure("net.ipv4.tcp_slow_start_after_idle=0")
            control += ", tcp_slow_start_after_idle=0"
        for mbit in rates:
            made.set_rate(mbit)
            sizes = (f"--megabytes={megabytes}", f"--rounds={rounds}", f"--hosts={n}")
            seconds = ranks.on_hosts(made, __spec__.name, *sizes)
            rows.append(row(n, mbit, round_trip, 4 * floats, seconds, relayed(made)))
            console.print(table(rows[-1], n))
    if out is not None:
        result = {
            "benchmark": "exchange",
            "settings": {"hosts": n, "megabytes": megabytes, "rounds": rounds}
            | {"in_a_row": IN_A_ROW}
            | {"network": f"namespaces, tbf, {control}, MTU 1500"},
            "exchanges": rows,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


def relayed(made: hosts.Hosts) -> float:
    """Mbit/s in each direction over several TCP connections that never pause."""
    other = made.start(1, sys.executable, "-m", __spec__.name, "--rank=-1")
    carried = made.run(0, sys.executable, "-m", __spec__.name, "--rank=-2").stdout
    other.wait(timeout=60)
    return json.loads(carried.splitlines()[-1])


def pour(serves: bool) -> float:
    """Send and receive without a pause for POUR_S, after as long to warm up. Returns Mbit/s."""
    address, received = ("10.77.0.1", ranks.PORT + 1), [0]
    if serves:
        with socket.create_server(address) as server:
            lines = [server.accept()[0] for _ in range(CONNECTIONS)]
    else:
        lines = [connect(address) for _ in range(CONNECTIONS)]
    stop = time.monotonic() + 2 * POUR_S

    def send(line: socket.socket) -> None:
        while time.monotonic() < stop:
            line.sendall(bytes(2**20))
        line.shutdown(socket.SHUT_WR)

    def receive(line: socket.socket) -> None:
        while part := line.recv(2**20):
            received[0] += len(part) if stop - POUR_S < time.monotonic() < stop else 0

    with ThreadPoolExecutor(2 * CONNECTIONS) as pool:
        list(pool.map(lambda line: (pool.submit(send, line), receive(line)), lines))
    return received[0] * 8e-6 / POUR_S


def connect(address: tuple[str, int]) -> socket.socket:
    """A connection to a server that may not listen yet."""
    give_up = time.monotonic() + 60
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            if time.monotonic() > give_up:
                raise
            time.sleep(0.1)


def topology_of(n: int) -> str:
    return "ring" if n > 2 else "hyper_hypercube"


def measure(rank: int, n: int, floats: int, rounds: int) -> dict[str, list[float]]:
    """On one host: seconds of each kind of exchange until the last rank is done, round by round."""
    from decentral.core.mixing import Mixing
    from decentral.network.peer import PeerComm
    from decentral.network.transport import Transport
    from decentral.wrapper.core.replica_groups import find_replica_groups, open_exchange_groups

    ranks.join(rank, n)
    x = torch.ones(floats)
    zeros = torch.zeros_like(x)  # which stay so when they are added up
    opened = open_exchange_groups(find_replica_groups(None, nn.Identity(), 60), x.device, 60)
    mixing = Mixing(topologies.build(n, topology_of(n)))
    comm = PeerComm(mixing, Transport(opened and opened[0]))
    exchanges: dict[str, Callable[[int], object]] = {
        "neighbours": lambda step: comm.start_mix_(x, step)(x),
        "send and receive": torchs_own([peers(matrix, rank) for matrix in mixing.matrices], x),
        "average of all": lambda step: comm.start_mean(x, step)(x),
        "all-reduce": lambda step: dist.all_reduce(zeros),
    }
    seconds = ranks.in_turns(exchanges, rounds, IN_A_ROW).seconds
    dist.destroy_process_group()
    return seconds


def peers(matrix: Any, rank: int) -> tuple[list[int], list[int]]:
    """Whom a rank sends to, and whom it hears, along a mixing matrix."""
    W = matrix.toarray()
    others = [i for i in range(len(W)) if i != rank]
    return [i for i in others if W[i, rank]], [j for j in others if W[rank, j]]


def torchs_own(plans: list[tuple[list[int], list[int]]], x: Tensor) -> Callable[[int], None]:
    """The same messages by one call to torch, in one group, into buffers that are kept."""
    buffers = {peer: torch.empty_like(x) for _, heard in plans for peer in heard}

    def exchange(step: int) -> None:
        hearers, heard = plans[step % len(plans)]
        sends = [dist.P2POp(dist.isend, x, peer) for peer in hearers]
        receives = [dist.P2POp(dist.irecv, buffers[peer], peer) for peer in heard]
        for work in dist.batch_isend_irecv(receives + sends):
            work.wait()

    return exchange


def row(
    n: int,
    mbit: float,
    round_trip_ms: float,
    size: int,
    seconds: dict[str, list[float]],
    relay_mbit: float,
) -> dict[str, Any]:
    """Mbit/s that arrive at a host in each kind of average; `size`: bytes of the model."""
    topology = topologies.build(n, topology_of(n))
    messages = min(2, n - 1)

    def arrive(kind: str, sent: float, own: str, torchs: str) -> dict[str, Any]:
        link = round_trip_ms / 2e3, bytes_per_second(mbit / 1e3)
        clock = Clock(np.zeros(n), *link, topology, overhead=OVERHEAD)
        clock.advance(Event(kind, 0, size))
        return {
            "decentral": 8e-6 * sent / statistics.median(seconds[own]),
            "clock": 8e-6 * sent / clock.time_s,
            "torch": 8e-6 * sent / statistics.median(seconds[torchs]),
            "decentral_each": [8e-6 * sent / taken_s for taken_s in seconds[own]],
        }

    return {
        "mbit": mbit,
        "round_trip_ms": round_trip_ms,
        "neighbours": arrive("neighbours", messages * size, "neighbours", "send and receive"),
        "all": arrive("everyone", 2 * (n - 1) / n * size, "average of all", "all-reduce"),
        "relay_mbit": relay_mbit,
    }


def table(row: dict[str, Any], n: int) -> Table:
    grid = Table(
        "Mbit/s that arrive",
        title=f"{n} hosts at {row['mbit']:g} Mbit/s, {row['round_trip_ms']:g} ms",
        caption=f"raw connections carry {row['relay_mbit']:.0f} Mbit/s",
        box=box.SIMPLE_HEAD,
    )
    columns = "decentral", "clock", "torch"
    for column in columns:
        grid.add_column(column, justify="right")
    for kind in ("neighbours", "all"):
        grid.add_row(f"average of {kind}", *(f"{row[kind][column]:.0f}" for column in columns))
    return grid


if __name__ == "__main__":
    typer.run(main)
