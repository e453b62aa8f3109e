"""What `decentral profile` prints: the measurements, the verdict, and the lines to add."""

import os
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from decentral.tools.plan.advice import Advice
from decentral.tools.plan.language_models import model_copies
from decentral.tools.profile.loops import changes, name_of_wrapped
from decentral.tools.profile.measurements import Measurements
from decentral.tools.profile.verdict import LEAST_SPEED_UP, Verdict
from decentral.tools.units import written

WIDTH = 80
MOST_PATHS = 6  # in one list
DDP_COPIES = 4  # of the model: parameters, gradients and AdamW's two moments
NOTICEABLE = 0.05  # of a step
UNEQUAL = 1.2  # a worker whose step takes so many times as long as another's is worth a note


def report(measured: Measurements, verdict: Verdict) -> str:
    """The whole text."""
    parts = [_table(measured), _wrapped(_one_alone(measured))]
    if verdict.advice is None:
        parts.append(_wrapped(_why_ddp_stays(measured, verdict)))
    else:
        parts += _advice(measured, verdict.advice, verdict.speed_up)
    parts += [_wrapped(f"Note: {note}") for note in _notes(measured, verdict)]
    return "\n\n".join(parts)


def as_json(measured: Measurements, verdict: Verdict) -> dict[str, Any]:
    """The same in plain types. `advice` is None if DDP should stay."""
    advice = None
    if verdict.advice is not None:
        candidate = verdict.advice.candidate
        advice = {
            "method": candidate.method,
            "options": candidate.options,
            "step_s": verdict.advice.step_s,
            "speed_up": verdict.speed_up,
            "changes": [change._asdict() for change in changes(measured, candidate)],
        }
    return {**asdict(measured), "advice": advice}


def left_behind(
    created: Sequence[Path],
    changed: Sequence[Path],
    removed: Sequence[Path],
    apart_from: int | None,
) -> str:
    """A warning about the files that the script has touched; empty if there are none."""
    kinds = {"created": created, "changed": changed, "removed": removed}
    lists = [f"  {kind}: {_listed(paths)}" for kind, paths in kinds.items() if paths]
    if not lists:
        return ""
    text = "The script has touched the files below. Do not use a checkpoint or a result in them"
    if apart_from is not None:
        text += f": after step {apart_from}, the workers did not average"
    return "\n".join(["", _wrapped(f"{text}."), *lists])


def _table(measured: Measurements) -> str:
    link, size = measured.link, written(measured.size, "bytes", 3)
    if measured.machines == 1:
        title, senders = f"One machine with {measured.processes} processes", 1
    else:
        each = "one process" if measured.processes == 1 else f"{measured.processes} processes"
        title, senders = f"{measured.machines} machines with {each} each", measured.processes
    share = measured.waiting_s / measured.ddp_s
    rows = {
        "a step with DDP": _time(measured.ddp_s),
        "  computing": _time(measured.ddp_s - measured.waiting_s),
        "  waiting": f"{_time(measured.waiting_s)}, {share:.0%} of the step",
        "the link": f"{written(link.bandwidth_gbps * senders * 1e3, digits=3)} Mbit/s",
    }
    lines = [f"  {name:<18}{value}" for name, value in rows.items()]
    return "\n".join([f"{title}, {size} to average", "", *lines])


def _one_alone(measured: Measurements) -> str:
    one, several = ("machine", "machines") if measured.machines > 1 else ("process", "processes")
    ratio, all_ = measured.speed_up_over_one, f"{measured.workers} {several} with DDP"
    if ratio < 1:
        return (
            f"One {one} alone would be faster: it trains on {1 / ratio:.2f} times as many samples a"
            f" second as {all_}."
        )
    return f"{all_} train on {ratio:.2f} times as many samples a second as one alone."


def _why_ddp_stays(measured: Measurements, verdict: Verdict) -> str:
    if measured.machines == 1:
        return (
            "Keep DDP: there is no network between these processes. To measure one, start profile"
            " on each machine."
        )
    if verdict.network_is_slow:
        return (
            "Keep DDP, although it waits: the method that suits a training of this length would be"
            f" only {verdict.speed_up:.2f} times as fast, and cost some loss. `decentral plan"
            " --hosts` compares further ones, which send fewer bytes."
        )
    which = " for the gradients" if measured.collectives >= 1 else ""
    text = f"Keep DDP: the network is no problem{which}."
    if measured.ddp_s < LEAST_SPEED_UP * max(measured.local_s):
        return f"{text} Fewer averages would gain little time, and cost some loss."
    return (
        f"{text} The link is faster than this waiting, which comes from DDP's own work or from"
        " steps of unequal length."
    )


def _advice(measured: Measurements, advice: Advice, speed_up: float) -> Iterator[str]:
    candidate, steps = advice.candidate, measured.loop.steps
    over_one = speed_up * measured.speed_up_over_one
    beside_one = f"and {over_one:.1f} times as fast as one machine"
    if over_one < LEAST_SPEED_UP:
        beside_one = (
            f"but only {over_one:.1f} times as fast as one machine alone. That costs no loss, so it"
            " is the better choice if the training fits on it"
        )
    text = (
        f"Use {candidate.method}: each machine trains by itself, and they average their models"
        f" every {candidate.period} steps. Expect {_time(advice.step_s)} a step: {speed_up:.1f}"
        f" times as fast as now, {beside_one}."
    )
    if steps is not None:
        text += (
            f" {steps:,} steps take {_time(steps * advice.step_s)} instead of"
            f" {_time(steps * measured.ddp_s)}, without evaluations and checkpoints."
        )
    yield _wrapped(text)
    memory = written((model_copies(candidate) - DDP_COPIES) * measured.size, "bytes", 2)
    yield _wrapped(f"The price: {advice.cost} Each process needs about {memory} more memory.")
    for change in changes(measured, candidate):
        yield _wrapped(f"Add {change.where}:")
        yield "\n".join(f"    {line}" for line in change.lines)
    if measured.loop.kind in ("plain", "accelerate", "fabric"):
        yield _wrapped(
            "If your optimizer has another name, use that on both sides of `=`: the loop must step"
            " what wrap returns. To evaluate or save the machines' mean inside the loop, let every"
            f" process enter `with {name_of_wrapped(measured.loop)}.averaged():`."
        )


def _notes(measured: Measurements, verdict: Verdict) -> Iterator[str]:
    # Their sizes are not known. So if DDP is not what waits, they may be, whatever the latency.
    own_s = measured.collectives * 2 * (measured.workers - 1) * measured.link.latency_ms * 1e-3
    may_matter = verdict.advice is None or own_s > NOTICEABLE * max(measured.local_s)
    if measured.collectives >= 1 and may_matter:
        times = "once" if measured.collectives < 1.5 else f"{measured.collectives:.0f} times"
        yield (
            f"beside DDP, the script or its trainer communicates {times} in each step, as"
            " SyncBatchNorm or a logged mean of the loss does. That counts as computing here, so"
            " one machine alone is faster than it seems."
        )
    if measured.averages >= 2:
        yield (
            f"DDP averages gradients {measured.averages:.0f} times in each step. Once is enough,"
            " and costs no loss: put all batches but the last into `with model.no_sync():`, and"
            " measure again."
        )
    slowest, fastest = max(measured.local_s), min(measured.local_s)
    if slowest > UNEQUAL * fastest:
        yield (
            f"worker {measured.local_s.index(slowest)} computes a step in {_time(slowest)}, and the"
            f" fastest in {_time(fastest)}. The times above are those of the slowest, and one"
            " machine alone is the fastest."
        )
    if verdict.advice is None:
        return
    if measured.loop.steps is None:
        yield (
            "profile cannot see how long this script trains, and the best settings depend on that."
            " Give the number of steps before the script's name: profile --steps 5000"
        )


def _listed(paths: Sequence[Path]) -> str:
    """The paths, or their folders if they are many."""
    names = [_short(path) for path in paths]
    if len(names) > MOST_PATHS:
        names = [*dict.fromkeys(f"files in {_short(path.parent)}" for path in paths)]
    more = [f"{len(names) - MOST_PATHS} more"] if len(names) > MOST_PATHS else []
    return ", ".join(names[:MOST_PATHS] + more)


def _short(path: Path) -> str:
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)


def _time(seconds: float) -> str:
    return written(seconds, "seconds", 3)


def _wrapped(text: str) -> str:
    return textwrap.fill(text, WIDTH, break_on_hyphens=False, break_long_words=False)
