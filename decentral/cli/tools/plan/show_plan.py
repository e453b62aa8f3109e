"""The tables that `decentral plan` prints, without --hosts."""

import math
import textwrap
from collections.abc import Iterator, Sequence

from rich import box
from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.estimate import Estimate
from decentral.cli.tools.plan.planning import Plan
from decentral.cli.tools.plan.quality import evidence_in_words
from decentral.cli.tools.plan.worth import Range, one_machine_is_as_good, steps_over_one_machine
from decentral.utils.units import written

WIDTH = 80
OPTIONS_WIDTH = len("one_peer_exponential")
SIMILAR = 0.05  # relative difference in time below which a variant of a method gets no row
ASSUMED_CODEC = "Quantizing is assumed to take 12% of a step; to change that, add --codec-ms."
SPENT_ON = {
    "compute": "computing",
    "neighbours": "gossip",
    "all_reduce": "averaging",
    "latency": "latency",
}
CANDIDATE_COLUMNS = ("method", "topology\nand options", "average\nevery")
TEXT_COLUMNS = (*CANDIDATE_COLUMNS[:2], "mostly\nspent on", "sent as")  # aligned left


def tables(plan: Plan, top: int) -> list[RenderableType]:
    """Render a plan: the `top` best estimates, and the results of the search if there was one."""
    output: list[RenderableType] = [_estimates_table(plan, top)]
    if plan.found is not None:  # the search has measured what the paragraphs would estimate
        return [*output, _search_table(plan, top)]
    if not plan.cluster.compute_s:
        return output
    return [*one_machine_notice(best_over_one(plan)), *output, *_parallel_sgd(plan)]


def best_over_one(plan: Plan) -> Range:
    """Return the best candidate's time to reach a loss, relative to a single machine."""
    best_s = plan.estimates[0].progress_s
    return _time_over_one(plan, Candidate("parallel_sgd"), best_s)


def one_machine_notice(time_over_one: Range) -> Iterator[Text]:
    """Yield a paragraph that recommends a single machine, if more machines save under 10%.

    `time_over_one` is the best method's training time divided by that of one machine.
    """
    if one_machine_is_as_good(time_over_one):
        text = (
            "One machine alone is likely to be as good or better, if the training fits on it. The"
            f" best choice needs {time_over_one} of its time to reach the same loss."
        )
        yield Text("\n".join([*wrapped(text), ""]))


def _parallel_sgd(plan: Plan) -> Iterator[Text]:
    """Yield a paragraph that compares Parallel SGD with one machine, if the plan includes it."""
    for e in [e for e in plan.estimates if e.candidate.method == "parallel_sgd"][:1]:
        gradients = e.candidate.precision or "exact gradients"
        text = (
            f"parallel_sgd with {gradients} needs {_time_over_one(plan, e.candidate, e.step_s)} of"
            f" one machine's time to reach the same loss. {evidence_in_words()}"
        )
        if plan.work.codec_ms is None:
            text += f" {ASSUMED_CODEC}"
        yield Text("\n".join(["", *wrapped(text)]))


def _time_over_one(plan: Plan, candidate: Candidate, step_s: float) -> Range:
    """Return a candidate's time to reach a loss, divided by the time that one machine needs.

    `step_s` is the duration of one of the candidate's steps.
    """
    steps = steps_over_one_machine(candidate, plan.cluster.workers)
    return steps.times(step_s / plan.cluster.compute_s)


def wrapped(text: str, indent: str = "", hanging: str = "") -> list[str]:
    """Wrap a paragraph into lines with `indent`, adding `hanging` to all lines but the first."""
    text = text.replace("arXiv ", "arXiv\xa0")  # keep the number on the same line
    lines = textwrap.wrap(
        text,
        WIDTH,
        initial_indent=indent,
        subsequent_indent=indent + hanging,
        break_on_hyphens=False,
    )
    return [line.replace("\xa0", " ") for line in lines]


def _estimates_table(plan: Plan, top: int) -> Table:
    work, rows = plan.work, plan.estimates
    n = plan.cluster.workers
    data = {"iid": "similar", "non_iid": "different"}[work.data]
    caption = (
        f"steps to speed-up: roughly, until {n} workers learn {n} times as fast as one,\n"
        f"if their data are {data}"
    )
    shown = _distinct(rows, top)
    if any(e.too_short for e in shown):
        caption += f"\n* more than the {work.steps:,} steps of this training, or unknown"
    if any(e.is_tcp_limited() for e in shown):
        caption += "\n(TCP): limited by TCP's window at this latency, not by the link"
    if any(e.candidate.ddp_recipe for e in shown):
        caption += "\nrecipe: algorithm.ddp_recipe=true, for Adam; the ranking includes its warm-up"
    if not work.epochs and any(e.progress_s < shown[0].progress_s for e in shown if e.drift_steps):
        caption += "\ntimes within 5% are a tie: gradients and benchmarked settings come first"
    if len(rows) > len(shown):
        caption += f"\n{len(rows) - len(shown)} similar or slower candidates: --top {len(rows)}"
    timed = any(e.seconds is not None for e in rows)
    columns = [
        *CANDIDATE_COLUMNS,
        "time of\na step",
        "time to\nthe loss" if timed else "sent in\na step",
    ]
    columns += ["mostly\nspent on", "steps to\nspeed-up"]
    table = empty_table(
        f"{n} workers, a model of {written(plan.size, 'bytes', 3)}", caption, columns
    )
    for e in shown:
        mark = "*" if e.too_short else ""
        table.add_row(
            *_names(e.candidate),
            _time(e.step_s) + ("\n(TCP)" if e.is_tcp_limited() else ""),
            _time(e.seconds_to_loss) if timed else written(e.bytes_per_worker_and_step, "bytes", 3),
            SPENT_ON[e.dominated_by],
            ("unknown" if e.transient_steps is None else _order(e.transient_stage)) + mark,
        )
    return table


def _distinct(estimates: Sequence[Estimate], top: int) -> Sequence[Estimate]:
    """Select the `top` best estimates and DDP. Unless all fit, skip a method's similar variants."""
    if len(estimates) <= top:
        return estimates
    shown: list[Estimate] = []
    for e in estimates:
        times = [
            other.progress_s for other in shown if other.candidate.method == e.candidate.method
        ]
        is_similar = any(math.isclose(e.progress_s, time, rel_tol=SIMILAR) for time in times)
        if e.candidate.is_ddp or (len(shown) < top and not is_similar):
            shown.append(e)
    return shown


def _search_table(plan: Plan, top: int) -> Table:
    assert plan.found is not None
    assert plan.target is not None
    metric, value = plan.target
    caption = (
        "time: mean over seeds, ± standard deviation; seeds: how many reached the target\n"
        "times end at the next evaluation; to order close rows, lower --every\n"
        f"all runs together simulated {plan.worker_steps:,} steps of a worker"
    )
    columns = [*CANDIDATE_COLUMNS, "best\nlr", "time to\ntarget", "±", "seeds"]
    table = empty_table(f"simulated time to {metric} {value:g}", caption, columns)
    for row in plan.found[:top]:
        time = _time(row.time_s)
        if row.time_s is None:
            time = f"{'dropped at' if row.dropped else 'not by'} step {row.steps}"
        spread = "" if row.spread_s is None else _time(row.spread_s)
        seeds = f"{len(row.reached_s)} of {len(row.times_s)}"
        table.add_row(*_names(row.candidate), f"{row.lr:g}", time, spread, seeds)
    return table


def empty_table(title: str, caption: str | None, columns: Sequence[str]) -> Table:
    """Create a table with `columns` and no rows, in the style of the plan's output."""
    table = Table(title=title, caption=caption, box=box.SIMPLE_HEAD, pad_edge=False, padding=0)
    for column in columns:
        table.add_column(
            column, justify="left" if column in TEXT_COLUMNS else "right", no_wrap=True
        )
    return table


def _names(candidate: Candidate) -> tuple[str, str, str]:
    """Return the three table cells that identify a candidate: method, topology/bits, period."""
    every = {"gossip_aga": "varies", "parallel_sgd": "step"}.get(candidate.method)
    if every is None:
        every = "never" if candidate.period is None else f"{candidate.period} steps"
    parts = candidate.precision, "overlap" * candidate.overlap, "recipe" * candidate.ddp_recipe
    options = "exact, as in DDP" if candidate.is_ddp else ", ".join(filter(None, parts))
    options = "\n".join(textwrap.wrap(options, OPTIONS_WIDTH))
    return candidate.method, "\n".join(filter(None, (candidate.topology_name, options))), every


def _order(value: float) -> str:
    """Format `value` with one significant digit: `70,000`, or `4e9` from a hundred million on."""
    if math.isinf(value):
        return "never"
    rounded = float(f"{value:.0e}")
    return f"{rounded:,.0f}" if rounded < 1e8 else f"{rounded:.0e}".replace("e+0", "e")


def _time(seconds: float | None) -> str:
    return "-" if seconds is None else written(seconds, "seconds", 3)
