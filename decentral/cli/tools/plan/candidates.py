"""The candidates that a plan compares: methods with their options."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import torch

from decentral.algorithms import COMPRESSORS
from decentral.algorithms.outer_advice import OuterSettings, outer_settings
from decentral.cli.tools.plan.options import METHODS
from decentral.config.options import choose
from decentral.errors import UserError
from decentral.network.codecs.chunks import encoded_size, split_into_chunks
from decentral.network.codecs.quantization import BFLOAT16_BITS, BITS, Bits, MessageBits
from decentral.topology import GENERATORS, name_or_file

PERIODS = (2, 4, 8, 16, 32)
DILOCO_PERIODS = (32, 128)
GOSSIP_PERIOD = 8  # of Gossip-PGA in headline.json
# The method, topology and period of the whole jobs in headline.json, which have no overlap.
BENCHMARKED = ("gossip_pga", "one_peer_exponential", GOSSIP_PERIOD), ("local_sgd", None, 4)
MODEL_BITS: tuple[Bits, ...] = (4, 2)  # of methods that send models
# 8 bits would save at most a few percent of the steps.
GRADIENT_BITS: tuple[MessageBits, ...] = (16, 4, 2, 1)
MAX_OVERLAP_PERIOD = 8  # after longer periods, a late correction requires a lower learning rate
AGA_PERIOD = 4  # first period of gossip_aga, as in its paper for ResNet-50
MAX_COMPLETE_WORKERS = 16  # the complete graph is a candidate up to this number of workers
STATIC_UNDIRECTED = ("ring", "torus", "hypercube", "complete")  # for ad_psgd and choco_sgd

# For language models on hosts with slow links.
HOST_METHODS = ("parallel_sgd", "diloco", "streaming_diloco", "local_sgd")
HOST_PERIODS = (30, 100, 500)
FRAGMENTS = 5  # of streaming_diloco; it must divide the period
DELAYS = (5, 10)
CODECS = (None, "bfloat16", "int8", "int4")  # from the finest quantization to the coarsest


@dataclass(frozen=True)
class Candidate:
    """A method with its options.

    Attributes:
        method: The name of the method.
        topology: The name of a built-in topology or the path of a graph file; None without gossip.
        period: The number of steps between global averages; for gossip_aga, the first period.
        fragments: The number of model fragments, which are averaged in turn.
        delay: The number of steps that workers continue to train while an average is in flight.
        code: The codec that quantizes messages; None to send them unchanged.
        outer: The settings of DiLoCo's outer optimizer; None for the method's defaults.
        bits: The bits per value that are sent; None for exact values.
        overlap: Whether messages travel while the next gradients are computed.
        ddp_overlap: For parallel_sgd, whether gradients travel during the backward pass.
        ddp_recipe: Whether the method begins with gradient averages, and converts DDP's settings.
    """

    method: str
    topology: str | None = None
    period: int | None = None
    fragments: int = 1
    delay: int = 0
    code: str | None = None
    outer: OuterSettings | None = None
    bits: MessageBits | None = None
    overlap: bool = False
    ddp_overlap: bool = False
    ddp_recipe: bool = False

    def tuned(self, steps: float | None, workers: int) -> Candidate:
        """Return a copy whose outer optimizer suits the training's length and number of workers.

        Methods other than diloco are returned unchanged.
        """
        if self.method != "diloco" or self.period is None:
            return self
        rounds = None if steps is None else steps / self.period
        return replace(self, outer=outer_settings(rounds, workers))

    @property
    def options(self) -> dict[str, Any]:
        """The method's keyword options, as used in a config and by `decentral.wrap`."""
        name = "initial_period" if self.method == "gossip_aga" else "period"
        has_period = self.period is not None and self.method != "parallel_sgd"
        options: dict[str, Any] = {name: self.period} if has_period else {}
        if self.method == "streaming_diloco":
            options |= {"fragments": self.fragments, "delay": self.delay}
        if self.outer is not None:
            options |= self.outer._asdict()
        if self.method == "choco_sgd":
            options |= {
                "compression": {"name": "rotated", "bits": self.bits},
                "consensus_step": 1.0,
            }
        elif self.bits is not None:
            options["bits"] = self.bits
        if self.overlap:
            options["overlap"] = True
        if self.ddp_recipe:
            options["ddp_recipe"] = True
        return options if self.code is None else {**options, "wire": {"name": self.code}}

    @property
    def config(self) -> dict[str, Any]:
        """The `algorithm` and `topology` sections of the candidate's config."""
        sections: dict[str, Any] = {"algorithm": {"name": self.method, **self.options}}
        if self.topology is not None:
            sections["topology"] = name_or_file(self.topology)
        return sections

    @property
    def network(self) -> dict[str, Any]:
        """The candidate's overrides of the `network` section, as dotted keys."""
        if self.bits == BFLOAT16_BITS:  # a cast takes almost no time
            return {"network.codec_ms": 0}
        return {"network.overlap": True} if self.ddp_overlap else {}

    @property
    def topology_name(self) -> str:
        """The topology's name for display; for a graph file, its name without the folder."""
        return "" if self.topology is None else Path(self.topology).name

    @property
    def is_ddp(self) -> bool:
        """Whether the candidate averages exact gradients at every step."""
        return self.method == "parallel_sgd" and self.bits is None

    @property
    def tie_order(self) -> int:
        """The order in a near tie: DDP, quantized gradients, benchmarked settings, all others."""
        if self.method == "parallel_sgd":
            return 0 if self.is_ddp else 1
        is_benchmarked = (self.method, self.topology, self.period) in BENCHMARKED
        return 2 if is_benchmarked and not self.overlap else 3

    @property
    def precision(self) -> str:
        """The number of bits as text, such as "2 bits"; empty if `bits` is None."""
        return "" if self.bits is None else f"{self.bits} bit{'s' * (self.bits > 1)}"

    def sent_bytes(self, shapes: tuple[tuple[int, ...], ...], dtype: torch.dtype, n: int) -> int:
        """Return the size in which `n` workers send a model with tensors of these `shapes`."""
        numbers = sum(map(math.prod, shapes))
        if codec := self.options.get("wire") or self.options.get("compression"):
            return COMPRESSORS[codec.pop("name")](**codec).size(torch.zeros(numbers, dtype=dtype))
        if self.bits == BFLOAT16_BITS:
            return numbers * torch.bfloat16.itemsize
        if self.bits is not None:
            return encoded_size(split_into_chunks(shapes, self.bits), n)
        return numbers * dtype.itemsize

    def __str__(self) -> str:
        period = "" if self.period is None else f"H={self.period}"
        parts = self.method, self.topology_name, self.precision, "overlap" * self.overlap, period
        return " ".join(part for part in parts if part)


def quantized(plain: Candidate) -> list[Candidate]:
    """Return the forms of a candidate with `bits`, the most bits first."""
    if plain.method not in ("parallel_sgd", "local_sgd", "gossip_pga", "diloco"):
        return []
    return [replace(plain, bits=bits) for bits in (GRADIENT_BITS if plain.is_ddp else MODEL_BITS)]


def overlapped(plain: Candidate) -> list[Candidate]:
    """Return the form of a candidate with `overlap` and the fewest bits, if it has one."""
    if plain.method in ("gossip_sgd", "choco_sgd"):
        return [replace(plain, overlap=True)]
    is_frequent = plain.method == "local_sgd" and (plain.period or 1) <= MAX_OVERLAP_PERIOD
    if is_frequent or plain.method == "gossip_pga":
        return [replace(plain, bits=min(MODEL_BITS), overlap=True)]
    return []


def candidates(
    n: int,
    file: str | None = None,
    methods: Sequence[str] = (),
    topologies: Sequence[str] = (),
    periods: Sequence[int] = (),
) -> list[Candidate]:
    """List the combinations of method, topology and period to consider for `n` workers.

    Args:
        n: The number of workers.
        file: The cluster's graph file. Its links form a candidate topology too.
        methods: If not empty, the only methods to consider.
        topologies: If not empty, the only topologies to consider.
        periods: If not empty, the only periods to consider.

    Raises:
        UserError: If a method is unknown, or if no method can use the topologies.
    """
    _check(methods, METHODS, "method to plan with", periods)
    graphs = list(topologies) or _topologies(n, file)
    undirected = [g for g in graphs if g in STATIC_UNDIRECTED or g not in GENERATORS]
    options: dict[str, tuple[Sequence[str | None], Sequence[int | None]]] = {
        "parallel_sgd": ([None], [None]),
        "local_sgd": ([None], periods or PERIODS),
        "gossip_sgd": (graphs, [None]),
        "gossip_pga": (graphs, periods or PERIODS[1:]),
        "gossip_aga": (graphs, [AGA_PERIOD]),
        "ad_psgd": (undirected, [None]),
        "diloco": ([None], periods or DILOCO_PERIODS),
        "choco_sgd": (undirected, [None]),
    }
    result = [
        Candidate(method, graph, period, bits=2 if method == "choco_sgd" else None)
        for method in methods or METHODS
        for graph in options[method][0]
        for period in options[method][1]
    ]
    if not result:
        raise UserError(
            f"{', '.join(methods)} cannot use {', '.join(graphs)}; ad_psgd and choco_sgd need a"
            " static undirected topology, such as ring",
            "--topology",
        )
    return result


def candidates_for_hosts(
    methods: Sequence[str] = (), periods: Sequence[int] = ()
) -> list[Candidate]:
    """List the methods and options to consider for training a language model on several hosts.

    If `methods` or `periods` is not empty, only those values are considered.

    Raises:
        UserError: If a method is unknown, or if no method can use the periods.
    """
    _check(methods, HOST_METHODS, "method to plan with for --hosts", periods)
    result = []
    for method in methods or HOST_METHODS:
        if method == "parallel_sgd":
            result += [Candidate(method, None, 1, bits=bits) for bits in (None, *reversed(BITS))]
        elif method != "streaming_diloco":
            result += [Candidate(method, None, period) for period in periods or HOST_PERIODS]
        else:
            result += [
                Candidate(method, None, period, FRAGMENTS, delay, codec)
                for period in periods or HOST_PERIODS
                for delay in DELAYS
                if period % FRAGMENTS == 0 and delay < period
                for codec in CODECS
            ]
    if not result:
        raise UserError(
            f"must be a multiple of {FRAGMENTS} above {min(DELAYS)} for streaming_diloco; got"
            f" {', '.join(map(str, periods))}",
            "--period",
        )
    return result


def _check(methods: Sequence[str], known: Sequence[str], kind: str, periods: Sequence[int]) -> None:
    """Raise UserError if a method is not in `known`, or if a period is below 1."""
    for method in methods:
        choose(dict.fromkeys(known), method, "--method", kind)
    if any(period < 1 for period in periods):
        raise UserError(f"must be at least 1; got {min(periods)}", "--period")


def _topologies(n: int, file: str | None) -> list[str]:
    """List the default topologies for `n` workers, beginning with the cluster's graph `file`."""
    names = [] if file is None else [file]
    names += ["ring", "one_peer_exponential", "exponential"]
    if any(n % side == 0 for side in range(3, math.isqrt(n) + 1)):
        names.append("torus")
    if n >= 8 and n & (n - 1) == 0:
        names.append("hypercube")
    if n <= MAX_COMPLETE_WORKERS:
        names.append("complete")
    return names
