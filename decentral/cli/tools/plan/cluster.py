"""Builds the cluster of a plan from the options of the command."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from decentral.cli.tools.plan.options import ClusterOptions, option_of
from decentral.errors import UserError
from decentral.topology import read
from decentral.topology.timing.clock import Clock

# Pairs of options that specify the same quantity.
EXCLUSIVE_OPTIONS = (
    ("bandwidth_gbps", "exchange_ms"),
    ("all_reduce_gbps", "all_reduce_ms"),
    ("cluster", "exchange_ms"),
)
EXAMPLES = {
    "compute_ms": "the time that a worker computes for a step, such as --compute-ms 146",
    "bandwidth_gbps": "the bandwidth of a link: --bandwidth-gbps 10, or the measured --exchange-ms",
    "latency_ms": "the one-way latency of a link, such as --latency-ms 0.1",
}


@dataclass(frozen=True)
class Cluster:
    """Workers and the network between them.

    Attributes:
        workers: The number of workers.
        compute_s: The computation time of a step on a worker of normal speed.
        network: The keys of a config's `network` section, except `file`.
        file: The graph file of the links, if there is one.
        send_early: Whether workers send during the backward pass where they can.
    """

    workers: int
    compute_s: float
    network: Mapping[str, Any]
    file: str | None = None
    send_early: bool = True

    @property
    def section(self) -> dict[str, Any]:
        """The `network` section of a config that describes this cluster."""
        return {**self.network, **({"file": self.file} if self.file is not None else {})}

    @classmethod
    def build(cls, options: ClusterOptions, size: int = 0) -> Cluster:
        """Build the cluster that `options` describe, for a model of `size` bytes.

        A measured all-reduce of t seconds and a measured exchange of e seconds give the bandwidths.
        With a model of S bytes and latencies of a seconds:

            all_reduce bandwidth = 2 S (n-1)/n / (t - 2 (n-1) a),    bandwidth = S / (e - a)

        A graph file from `decentral measure` also provides compute_ms and all_reduce_gbps.

        Raises:
            UserError: If an option is missing, or if two options contradict each other.
        """
        n = count_workers(options)
        file, exchange_ms = options.cluster, options.exchange_ms
        for one, other in EXCLUSIVE_OPTIONS:
            if getattr(options, one) is not None and getattr(options, other) is not None:
                message = f"says the same as {option_of(other)}; remove one of them"
                raise UserError(message, option_of(one))
        keys = {"compute_ms", "latency_ms", "bandwidth_gbps", "all_reduce_gbps"}
        network = options.model_dump(include=keys, exclude_none=True)
        graph = path = None
        if file is not None:
            graph = read(file, "--cluster", n, both_ways=True)
            path = str(file.absolute())
            measured = (
                {"compute_ms"} if options.all_reduce_ms else {"compute_ms", "all_reduce_gbps"}
            )
            for key in measured & graph.graph.keys() - network.keys():
                value = network[key] = graph.graph[key]
                if not isinstance(value, int | float) or not value > 0:
                    message = f"{key} of {file.name} must be a positive number; got {value!r}"
                    raise UserError(message, "--cluster")
            for key in ("latency_ms", "bandwidth_gbps"):
                missing = [edge for edge in graph.edges() if key not in graph.edges[edge]]
                if missing and key not in network:
                    u, v = (graph.nodes[i]["label"] for i in missing[0])
                    raise UserError(
                        f"{len(missing)} of the {graph.number_of_edges()} edges of {file.name} have"
                        f" no {key}, for example {u} -- {v}; add it to the file, or give"
                        f" {option_of(key)} for all of these edges",
                        "--cluster",
                    )
        has_equal_links = graph is None and exchange_ms is None
        for key in EXAMPLES if has_equal_links else ("compute_ms",):
            if key not in network:
                raise UserError(f"give {EXAMPLES[key]}", option_of(key))
        if exchange_ms is not None:
            # The measured time includes the latency.
            latency_ms = network.setdefault("latency_ms", 0.0)
            min_ms = Clock(np.zeros(2), latency_ms * 1e-3, np.inf).link_s(0, 1, size) * 1e3
            if exchange_ms <= min_ms:
                raise UserError(
                    f"must be longer than the {min_ms:.3g} ms that this message needs at"
                    f" --latency-ms {latency_ms:g}; remove --latency-ms, because the time of an"
                    " exchange includes it",
                    "--exchange-ms",
                )
            network["bandwidth_gbps"] = size * 8e-6 / (exchange_ms - latency_ms)
        if options.all_reduce_ms is not None:
            clock = Clock(np.zeros(n), network.get("latency_ms", 0) * 1e-3, np.inf, cluster=graph)
            sending_ms = options.all_reduce_ms - clock.all_reduce_s(0) * 1e3
            if sending_ms <= 0:
                message = "must be longer than the latencies that it includes"
                raise UserError(message, "--all-reduce-ms")
            network["all_reduce_gbps"] = 2 * size * (n - 1) / n * 8e-6 / sending_ms
        return cls(n, network["compute_ms"] * 1e-3, network, path, options.send_early)


def count_workers(options: ClusterOptions) -> int:
    """Return the number of workers, from exactly one of --cluster and --workers."""
    file, workers = options.cluster, options.workers
    if (file is None) == (workers is None):
        raise UserError(
            "give a graph file, or --workers 16 --bandwidth-gbps 10 --latency-ms 0.1; got"
            f" {'neither' if file is None else 'both'}",
            "--cluster",
        )
    n = workers if workers is not None else len(read(file or "", "--cluster"))
    if n < 2:
        option = "--workers" if file is None else "--cluster"
        raise UserError(f"a plan is for at least 2 workers; got {n}", option)
    return n
