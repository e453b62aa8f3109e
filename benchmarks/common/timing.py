"""Time functions in turns, so that other programs on the machine disturb all of them alike."""

import math
import random
import statistics
import time
from collections.abc import Callable, Mapping
from typing import NamedTuple

import torch


class Duration(NamedTuple):
    """Wall-clock seconds, and processor seconds summed over all threads."""

    wall_s: float
    cpu_s: float


class Timings(NamedTuple):
    """For the name of each function, the seconds of one call in each round."""

    wall_s: dict[str, list[float]]
    cpu_s: dict[str, list[float]]


def timed(function: Callable[[], object], calls: int = 1) -> Duration:
    """Return the mean duration of `calls` calls, including the work that they queue on a GPU."""
    _wait_for_gpu()
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for _ in range(calls):
        function()
    _wait_for_gpu()
    wall_s = time.perf_counter() - wall_start
    cpu_s = max(1e-9, time.process_time() - cpu_start)  # a coarse clock must not give a ratio 0/0
    return Duration(wall_s / calls, cpu_s / calls)


def in_turns(
    functions: Mapping[str, Callable[[], object]],
    rounds: int,
    *,
    max_seconds: float = math.inf,
    calls: Mapping[str, int] | None = None,
    shuffle: bool = False,
) -> Timings:
    """Time each function once in each round. The caller warms the functions up.

    Args:
        functions: The functions to compare, by name.
        rounds: The maximum number of rounds.
        max_seconds: No further round starts after this time. The first round always runs.
        calls: For each function, the number of calls in one turn. The default is one.
        shuffle: Use a random order in each round, instead of reversing the order.
    """
    names = list(functions)
    timings = Timings({name: [] for name in names}, {name: [] for name in names})
    deadline = time.monotonic() + max_seconds
    for number in range(rounds):
        for name in random.Random(number).sample(names, len(names)) if shuffle else names:
            duration = timed(functions[name], calls[name] if calls else 1)
            timings.wall_s[name].append(duration.wall_s)
            timings.cpu_s[name].append(duration.cpu_s)
        names.reverse()
        if time.monotonic() > deadline:
            break
    return timings


def median_ratio(a: list[float], b: list[float]) -> float:
    """Return the median of `a[i] / b[i]`, where both were measured in round i."""
    return statistics.median(x / y for x, y in zip(a, b, strict=True))


def _wait_for_gpu() -> None:
    if torch.cuda.is_initialized():
        torch.cuda.synchronize()
