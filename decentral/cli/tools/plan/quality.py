"""The increase in loss from less frequent averaging, in published work and in our benchmark.

The reports are losses on held-out text of C4, after about 20 tokens per parameter. They are from
tables 4 and 5 of arXiv 2503.09799, and tables 5 and 6 of arXiv 2501.18512. Nothing is
interpolated: `reported` looks up the most similar experiment.
"""

import math
from typing import NamedTuple

from decentral.cli.tools.plan.worth import MEASURED_WORKERS, WORTH_OF_TWO, nearest_measured


class Reports(NamedTuple):
    """The experiments of a paper.

    Attributes:
        source: The paper.
        details: Further settings that all experiments share, as text.
        settings: Pairs of the number of workers and the period.
        losses: By number of parameters: the loss of data parallel training, followed by the loss
            for each of `settings`, or None where it was not tried.
    """

    source: str
    details: str
    settings: tuple[tuple[int, int], ...]
    losses: dict[float, tuple[float | None, ...]]


REPORTS = {
    "diloco": Reports(
        "arXiv 2503.09799",
        "",
        ((2, 30), (4, 30), (8, 30)),
        {
            35e6: (3.485, 3.508, 3.554, 3.621),
            90e6: (3.167, 3.182, 3.213, 3.265),
            180e6: (2.950, 2.957, 2.981, 3.019),
            335e6: (2.784, 2.788, 2.808, 2.841),
            550e6: (2.653, 2.657, 2.673, 2.698),
            1.3e9: (2.460, 2.464, 2.472, 2.493),
            2.4e9: (2.326, 2.323, 2.332, 2.351),
            4e9: (2.224, 2.220, 2.230, None),
            10e9: (2.090, 2.086, 2.096, None),
        },
    ),
    "streaming_diloco": Reports(
        "arXiv 2501.18512",
        ", 4 bits, a delay of 1 step",
        ((2, 30), (4, 30), (2, 100), (4, 100)),
        {
            35e6: (3.51, 3.53, 3.60, 3.56, 3.64),
            100e6: (3.19, 3.21, 3.25, 3.22, 3.29),
            200e6: (2.97, 2.98, 3.02, 3.00, 3.05),
            300e6: (2.80, 2.81, 2.84, 2.83, 2.87),
            500e6: (2.67, 2.67, 2.70, 2.69, 2.73),
            1e9: (2.49, 2.48, 2.50, 2.50, 2.53),
            4e9: (2.25, None, None, 2.26, None),
        },
    ),
}

# The increase in the loss of streaming_diloco if the delay is up to 10 steps instead of 1.
DELAY_COSTS = "0.2%, with 500M parameters (arXiv 2501.18512)"

# By workers: the lowest and the highest increase of the loss with the settings of `outer_settings`,
# over all tasks and lengths of benchmarks/methods/outer_settings.py.
MEASURED = {2: (-0.001, 0.043), 8: (0.005, 0.126)}


class Reported(NamedTuple):
    """A published experiment.

    Attributes:
        increase: The relative increase in loss over data parallel training.
        is_milder: Whether the experiment had fewer workers or a shorter period than the planned
            training. According to the reports, both lower the loss.
    """

    increase: float
    parameters: float
    workers: int
    period: int
    details: str
    source: str
    is_milder: bool


def reported(method: str, parameters: float, workers: int, period: int) -> Reported | None:
    """Look up the published loss increase over DDP for the experiment closest to a training.

    The model size is matched first. Then the largest number of workers up to `workers` is chosen,
    and then the longest period up to `period` (or the shortest, if all are longer).

    Returns:
        The experiment, or None if there are no published results for `method`.
    """
    if method not in REPORTS:
        return None
    source, details, settings, sizes = REPORTS[method]
    size = min(sizes, key=lambda size: abs(math.log(size / parameters)))
    base, *tried = sizes[size]
    assert base is not None
    losses = {key: loss for key, loss in zip(settings, tried, strict=True) if loss is not None}
    max_workers = max(n for n, _ in losses if n <= workers)
    periods = [every for n, every in losses if n == max_workers]
    nearest_period = max((every for every in periods if every <= period), default=min(periods))
    is_milder = max_workers < workers or nearest_period < period
    increase = losses[max_workers, nearest_period] / base - 1
    return Reported(increase, size, max_workers, nearest_period, details, source, is_milder)


def cost_in_words(workers: int) -> str:
    """Describe DiLoCo's measured loss increase over DDP, for a worker count near `workers`."""
    nearest = nearest_measured(workers)
    lowest, highest = MEASURED[nearest]
    size = min(REPORTS["diloco"].losses)
    paper = reported("diloco", size, nearest, 30)
    assert paper is not None
    return (
        f"With {nearest} workers and such settings, the held-out loss of tiny language models was"
        f" {lowest:.1%} to {highest:.1%} above that with DDP (benchmarks/README.md). A paper"
        f" reports {paper.increase:.1%} for {size / 1e6:.0f}M parameters, an average every"
        f" {paper.period} steps and tuned learning rates ({paper.source})."
        + " Expect more with more workers."
        * (workers > nearest)
    )


def evidence_in_words() -> str:
    """Return a note for the user on the benchmarks behind the estimated times to reach a loss."""
    low, high = WORTH_OF_TWO
    fewest, most = MEASURED_WORKERS
    return (
        "These estimates come from small models (benchmarks/README.md). To reach the same loss, one"
        f" machine needed {low} to {high} times as many steps as DDP on two machines."
        " Methods that communicate less needed more steps than DDP (measured with"
        f" {fewest} to {most} machines), and the estimates include those steps. Papers"
        " find that DiLoCo needs fewer extra steps with billions of parameters."
    )
