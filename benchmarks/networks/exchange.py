"""How much of a link do exchanges with neighbours fill? 10 MB a message, beside torch.

Also the exchange in `decentral.wrap`, with the copies from the model and back. This is the time of
a whole step, minus that of the local optimizer.

Hosts are network namespaces on this machine, whose cards a token bucket holds to a rate in each
direction; one gloo rank on each. What workers do at a step, mixing included, takes turns with
torch's own calls: `batch_isend_irecv` in one group, which moves the bytes and adds nothing up, and
`all_reduce`. Needs root and iproute2.

    nice -n -15 python -m benchmarks.networks.exchange \
        --out benchmarks/results/networks/exchange.json

With --round-trip, the hosts are that far from each other. Then it compares the average of
neighbours with that of all, and both with the simulated clock. It also shows what several raw TCP
connections between two hosts carry, because the relay between the hosts has a limit of its own.

Of the link means: bytes of parameters that a card sends, and as many that it hears at the same
time, over what the rate would let pass one way. Ethernet, IP and TCP take 66 of 1514 bytes, and
acknowledgements of what comes the other way some more: 0.956 is the most there is.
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

import decentral
from benchmarks.common import machine, ranks
from benchmarks.common.ranks import distance, hosts
from benchmarks.common.timing import median_ratio
from decentral import topology as topologies
from decentral.engines.clock.clock import Clock
from decentral.engines.clock.links import bytes_per_second
from decentral.network.comm import Event

POUR_S, CONNECTIONS = 3.0, 5
OVERHEAD = 0.068  # see network.overhead
IN_A_ROW = 4  # exchanges a timing: whole periods of each sequence, and no pause to save up for
FAR_IN_A_ROW = 2  # each takes long
# What is exchanged along; messages that a card sends, and hears, at a step.
TOPOLOGIES = {
    "pair": ("hyper_hypercube", 1),
    "ring": ("ring", 2),
    "one peer": ("one_peer_exponential", 1),
}
TORCHS = "sends first", "receives first"  # as torch's documentation has it, and as decentral does


def main(
    rate: Annotated[list[float] | None, typer.Option(help="Mbit/s; may be repeated.")] = None,
    megabytes: Annotated[float, typer.Option(min=0.001, help="A message.")] = 10,
    rounds: Annotated[int, typer.Option(min=1, help="Of all, after one to warm up.")] = 15,
    n: Annotated[
        int, typer.Option("--hosts", min=2, max=4, help="At 1 Gbit/s, each needs a core.")
    ] = 4,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
    round_trip: Annotated[float | None, typer.Option(min=0, help="ms, between any two.")] = None,
    congestion: Annotated[
        str | None, typer.Option(help="TCP's congestion control, such as cubic.")
    ] = None,
    keeps_windows: Annotated[
        bool, typer.Option("--keep-windows", help="In pauses, as `decentral doctor` advises.")
    ] = False,
    rank: Annotated[int | None, typer.Option(hidden=True)] = None,
) -> None:
    """Time exchanges between bandwidth-limited hosts, decentral's and torch's in turns."""
    rates = rate or [200.0, 1000.0]
    floats = round(megabytes * 1e6 / 4)
    if rank is not None:
        near = round_trip is None
        print(json.dumps(pour(rank == -2) if rank < 0 else measure(rank, n, floats, rounds, near)))
        return
    ranks.check_hosts()
    load, start = os.getloadavg()[0], time.perf_counter()
    console = Console()
    rows = []
    near = round_trip is None
    control = congestion or ("reno" if near else "the system's congestion control")
    with hosts.hosts(n, rates[0]) if near else distance.far_hosts(n, round_trip, rates[0]) as made:
        if not near and n > 2:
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
            if round_trip is None:
                seconds = ranks.on_hosts(made, __spec__.name, *sizes)
                new = [row(name, n, mbit, 4 * floats, seconds) for name in topologies_of(n)]
                console.print(table(new, n, mbit, megabytes))
            else:
                seconds = ranks.on_hosts(made, __spec__.name, *sizes, f"--round-trip={round_trip}")
                new = [far_row(n, mbit, round_trip, 4 * floats, seconds, relayed(made))]
                console.print(far_table(new[0], n))
            rows += new
    if out is not None:
        result = {
            "benchmark": "exchange",
            "settings": {"hosts": n, "megabytes": megabytes, "rounds": rounds}
            | {"in_a_row": IN_A_ROW if near else FAR_IN_A_ROW}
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


def topologies_of(n: int) -> dict[str, tuple[str, int]]:
    """Two hosts can only be a pair."""
    return TOPOLOGIES if n > 2 else {"pair": TOPOLOGIES["pair"]}


def far_topology(n: int) -> str:
    return "ring" if n > 2 else "pair"


def measure(rank: int, n: int, floats: int, rounds: int, near: bool) -> dict[str, list[float]]:
    """On one host: seconds of each kind of exchange until the last rank is done, round by round."""
    from decentral.network.mixing import Mixing
    from decentral.network.peer import PeerComm
    from decentral.network.transport import Transport
    from decentral.wrapper.core.replica_groups import find_replica_groups, open_exchange_groups

    ranks.join(rank, n)
    x = torch.ones(floats)
    opened = open_exchange_groups(find_replica_groups(None, nn.Identity(), 60), x.device, 60)
    lines = opened and opened[0]
    exchanges: dict[str, Callable[[int], object]] = {}
    local: dict[str, list[float]] = {}  # seconds in the local optimizer of `wrap`
    for name in topologies_of(n) if near else [far_topology(n)]:
        topology, _ = TOPOLOGIES[name]
        mixing = Mixing(topologies.build(n, topology))
        comm = PeerComm(mixing, Transport(lines))
        exchanges[name] = lambda step, comm=comm: comm.start_mix_(x, step)(x)
        if near:
            exchanges[f"{name}, wrap"] = wrapped(topology, x, rank, local.setdefault(name, []))
        plans = [peers(matrix, rank) for matrix in mixing.matrices]
        for order in TORCHS if near else TORCHS[1:]:
            exchanges[f"{name}, {order}"] = torchs_own(plans, x, order)
    exchanges["average of all"] = lambda step: comm.start_mean(x, step)(x)
    zeros = torch.zeros_like(x)  # which stay so when they are added up
    exchanges["all-reduce"] = lambda step: dist.all_reduce(zeros)
    seconds = ranks.in_turns(exchanges, rounds, IN_A_ROW if near else FAR_IN_A_ROW).seconds
    for name, spent in local.items():
        slowest = torch.tensor(spent, dtype=torch.float64)
        dist.all_reduce(slowest, dist.ReduceOp.MAX)  # the others wait for it
        seconds[f"{name}, optimizer"] = slowest.tolist()
    dist.destroy_process_group()
    return seconds


def wrapped(topology: str, x: Tensor, rank: int, local: list[float]) -> Callable[[int], object]:
    """A step of `decentral.wrap` on a model that has its gradient already.

    The model consists of matrices with 256 rows and columns. The seconds of each local step are
    appended to `local`.
    """
    model = nn.ParameterList([nn.Parameter(part.clone()) for part in x.split(256**2)])
    for parameter in model:
        parameter.grad = torch.full_like(parameter, rank + 1.0)
    bare = torch.optim.SGD(model.parameters(), lr=1e-6)
    bare.register_step_pre_hook(lambda *_: local.append(-time.perf_counter()))
    bare.register_step_post_hook(lambda *_: local.append(local.pop() + time.perf_counter()))
    optimizer = decentral.wrap(model, bare, "gossip_sgd", topology)
    return lambda step: optimizer.step()


def peers(matrix: Any, rank: int) -> tuple[list[int], list[int]]:
    """Whom a rank sends to, and whom it hears, along a mixing matrix."""
    W = matrix.toarray()
    others = [i for i in range(len(W)) if i != rank]
    return [i for i in others if W[i, rank]], [j for j in others if W[rank, j]]


def torchs_own(
    plans: list[tuple[list[int], list[int]]], x: Tensor, order: str
) -> Callable[[int], None]:
    """The same messages by one call to torch, in one group, into buffers that are kept."""
    buffers = {peer: torch.empty_like(x) for _, heard in plans for peer in heard}

    def exchange(step: int) -> None:
        hearers, heard = plans[step % len(plans)]
        sends = [dist.P2POp(dist.isend, x, peer) for peer in hearers]
        receives = [dist.P2POp(dist.irecv, buffers[peer], peer) for peer in heard]
        both = sends + receives if order == "sends first" else receives + sends
        for work in dist.batch_isend_irecv(both):
            work.wait()

    return exchange


def row(
    name: str, n: int, mbit: float, size: int, seconds: dict[str, list[float]]
) -> dict[str, Any]:
    """What there is to say of one kind of exchange; `size`: bytes of a message."""
    messages = TOPOLOGIES[name][1]
    own, everyone = seconds[name], seconds["all-reduce"]
    local_s = statistics.median(seconds[f"{name}, optimizer"])
    in_wrap = statistics.median(seconds[f"{name}, wrap"]) - local_s
    torchs = {order.replace(" ", "_"): seconds[f"{name}, {order}"] for order in TORCHS}
    message_s = size * 8 / (mbit * 1e6)
    around = 2 * (n - 1) / n  # messages that an all-reduce in a ring sends and hears
    return {
        "exchange": name,
        "mbit": mbit,
        "messages_each_way": messages,
        "ms": statistics.median(own) * 1e3,
        "of_the_link": messages * message_s / statistics.median(own),
        "of_the_link_best": messages * message_s / min(own),
        "wrap": {
            "ms": in_wrap * 1e3,
            "optimizer_ms": local_s * 1e3,
            "of_the_link": messages * message_s / in_wrap,
        },
        "ratio_to_all_reduce": median_ratio(own, everyone),
        "all_reduce": {
            "ms": statistics.median(everyone) * 1e3,
            "of_the_link": around * message_s / statistics.median(everyone),
        },
        "torch": {
            order: {
                "ms": statistics.median(times) * 1e3,
                "of_the_link": messages * message_s / statistics.median(times),
                "ratio": median_ratio(own, times),
            }
            for order, times in torchs.items()
        },
        "ms_of_each": [s * 1e3 for s in own],
    }


def table(rows: list[dict[str, Any]], n: int, mbit: float, megabytes: float) -> Table:
    everyone = rows[0]["all_reduce"]
    grid = Table(
        title=f"{n} hosts at {mbit:g} Mbit/s each way, {megabytes:g} MB a message:"
        " ms, and the share of the link",
        caption=f"all-reduce: {everyone['ms']:.0f} ms, {everyone['of_the_link']:.3f}",
        box=box.SIMPLE_HEAD,
    )
    columns = (
        "",
        "decentral",
        "best",
        "wrap",
        "of all-reduce",
        *(f"torch, {order}" for order in TORCHS),
    )
    for column in columns:
        grid.add_column(column, justify="right" if column else "left")
    for r in rows:
        cells = [f"{r['ms']:.0f} {r['of_the_link']:.3f}", f"{r['of_the_link_best']:.3f}"]
        cells += [f"{r['wrap']['ms']:.0f} {r['wrap']['of_the_link']:.3f}"]
        cells += [f"{r['ratio_to_all_reduce']:.3f}"]
        cells += [f"{t['ms']:.0f} {t['of_the_link']:.3f}" for t in r["torch"].values()]
        grid.add_row(r["exchange"], *cells)
    return grid


def far_row(
    n: int,
    mbit: float,
    round_trip_ms: float,
    size: int,
    seconds: dict[str, list[float]],
    relay_mbit: float,
) -> dict[str, Any]:
    """Mbit/s that arrive at a host in each kind of average; `size`: bytes of the model."""
    name = far_topology(n)
    topology, messages = TOPOLOGIES[name]

    def arrive(kind: str, sent: float, own: str, torchs: str) -> dict[str, Any]:
        link = round_trip_ms / 2e3, bytes_per_second(mbit / 1e3)
        clock = Clock(np.zeros(n), *link, topologies.build(n, topology), overhead=OVERHEAD)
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
        "neighbours": arrive("neighbours", messages * size, name, f"{name}, {TORCHS[1]}"),
        "all": arrive("everyone", 2 * (n - 1) / n * size, "average of all", "all-reduce"),
        "relay_mbit": relay_mbit,
    }


def far_table(row: dict[str, Any], n: int) -> Table:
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
