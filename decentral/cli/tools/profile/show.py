"""The output of `decentral profile`: the measurements, the verdict, and the code to add."""

import os
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from decentral.cli.tools.plan.candidates import Candidate
from decentral.cli.tools.plan.language_models import model_copies
from decentral.cli.tools.plan.quality import cost_in_words, evidence_in_words
from decentral.cli.tools.plan.worth import one_machine_is_as_good
from decentral.cli.tools.profile.files import Files
from decentral.cli.tools.profile.loops import changes, name_of_wrapped
from decentral.cli.tools.profile.measurements import Loop, Measurements
from decentral.cli.tools.profile.verdict import MIN_WAITING_SHARE, Option, Verdict
from decentral.utils.units import first_few, written

WIDTH = 80
MAX_PATHS = 6  # in one list
DDP_COPIES = 4  # of the model: parameters, gradients and AdamW's two moments
MAX_COLLECTIVES_SHARE = 0.05  # of a step; above it, the script's own collectives get a note
MAX_SPEED_RATIO = 1.2  # a ratio of slowest to fastest worker above this gets a note


def report(measured: Measurements, verdict: Verdict) -> str:
    """Format the measurements and the verdict as the text that the command prints."""
    parts = [*map(_wrapped, _one_machine_notice(measured, verdict)), _table(measured)]
    if verdict.network_is_slow:
        parts += [_options(verdict), _wrapped(evidence_in_words())]
    if verdict.advice is None:
        parts.append(_wrapped(_why_ddp_stays(measured, verdict)))
    else:
        parts += _advice(measured, verdict.advice)
    parts += [_wrapped(f"Note: {note}") for note in _notes(measured, verdict)]
    return "\n\n".join(parts)


def as_json(measured: Measurements, verdict: Verdict) -> dict[str, Any]:
    """Return the measurements and the verdict in JSON types. `advice` is None to keep DDP."""

    def described(option: Option) -> dict[str, Any]:
        return {
            "method": option.candidate.method,
            "options": option.candidate.options,
            "step_s": option.step_s,
            "speed_up": measured.ddp_s / option.step_s,  # of a step
            "time_over_ddp": option.time_over_ddp._asdict(),
            "time_over_one_machine": option.time_over_one._asdict(),
        }

    advice = None
    if verdict.advice is not None:
        lines = changes(measured, verdict.advice.candidate)
        advice = described(verdict.advice) | {"changes": [change._asdict() for change in lines]}
    return asdict(measured) | {
        "codecs": [codec._asdict() for codec in measured.codecs],
        "compared": [described(option) for option in (verdict.ddp, *verdict.remedies)],
        "advice": advice,
    }


def left_behind(files: Files, unsynced_from: int | None) -> str:
    """Return a warning about the files that the script has touched; empty if there are none.

    `unsynced_from` is the step after which the workers stopped averaging, or None.
    """
    kinds = {"created": files.created, "changed": files.changed, "removed": files.removed}
    lists = [f"  {kind}: {_listed(paths)}" for kind, paths in kinds.items() if paths]
    if not lists:
        return ""
    if files.backup is not None:
        lists.append(f"  earlier versions: {_short(files.backup)}")
    text = "The script has touched these files. Do not use the checkpoints or results that it wrote"
    if unsynced_from is not None:
        text += f": after step {unsynced_from}, the workers did not average"
    return "\n".join(["", _wrapped(f"{text}."), *lists])


def _table(measured: Measurements) -> str:
    """Format the measured step times and bandwidth as a table."""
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


def _one_machine_notice(measured: Measurements, verdict: Verdict) -> Iterator[str]:
    """Yield a paragraph that recommends one machine, if it is likely to match the best option."""
    best = verdict.advice or verdict.ddp
    if one_machine_is_as_good(best.time_over_one):
        one, many = ("machine", "machines") if measured.machines > 1 else ("process", "processes")
        yield (
            f"One {one} alone is likely to be as good or better, if the training fits on it. With"
            f" {_name(best.candidate)}, {measured.workers} {many} need {best.time_over_one} of"
            f" its time to reach the same loss."
        )


def _options(verdict: Verdict) -> str:
    """Format a table that compares DDP with each alternative."""
    rows = [
        ("", "", "time to reach the same loss", ""),
        ("", "step time", "(DDP = 100%)", "(one machine = 100%)"),
    ]
    for option in (verdict.ddp, *verdict.remedies):
        times = _time(option.step_s), str(option.time_over_ddp), str(option.time_over_one)
        rows.append((_name(option.candidate), *times))
    return "\n".join(f"  {a:<10}{b:<12}{c:<16}{d}".rstrip() for a, b, c, d in rows)


def _name(candidate: Candidate) -> str:
    """Return the label of `candidate` in the report: "DDP", a bit width, or "DiLoCo"."""
    return "DDP" if candidate.is_ddp else candidate.precision or "DiLoCo"


def _why_ddp_stays(measured: Measurements, verdict: Verdict) -> str:
    """Explain why the script should keep DDP."""
    if measured.machines == 1:
        return (
            "Keep DDP: there is no network between these processes. To measure one, start profile"
            " on each machine."
        )
    if verdict.network_is_slow:
        return (
            "Keep DDP, although it waits: no remedy is likely to reach the same loss 5% sooner."
            " `decentral plan --hosts` compares further methods, which send fewer bytes."
        )
    which = " for the gradients" if measured.collectives >= 1 else ""
    text = f"Keep DDP: the network is no problem{which}."
    if measured.ddp_s < (1 + MIN_WAITING_SHARE) * max(measured.local_s):
        return f"{text} Sending less would gain little time."
    return (
        f"{text} The link is faster than this waiting, which comes from DDP's own work or from"
        " steps of unequal length."
    )


def _advice(measured: Measurements, advice: Option) -> Iterator[str]:
    """Yield the paragraphs that recommend `advice`, with the code to add."""
    candidate, steps = advice.candidate, measured.loop.steps
    if candidate.bits is not None:
        text = (
            f"Quantize the gradients to {candidate.precision}. All machines keep the same model,"
            " so the rest of the script stays as it is."
        )
    else:
        text = (
            f"Use {candidate.method}: each machine trains by itself, and they average their models"
            f" every {candidate.period} steps."
        )
    if steps is not None:
        text += (
            f" {steps:,} steps take {_time(steps * advice.step_s)} instead of"
            f" {_time(steps * measured.ddp_s)}, without evaluations and checkpoints."
        )
    yield _wrapped(text)
    if candidate.bits is None:
        memory = written((model_copies(candidate) - DDP_COPIES) * measured.size, "bytes", 2)
        cost = cost_in_words(measured.workers)
        yield _wrapped(f"The price: {cost} Each process needs about {memory} more memory.")
    for change in changes(measured, candidate):
        yield _wrapped(f"Add {change.where}:")
        yield "\n".join(f"    {line}" for line in change.lines)
    if candidate.bits is None:
        yield from _what_diloco_needs(measured.loop)


def _what_diloco_needs(loop: Loop) -> Iterator[str]:
    """Yield the changes that a script needs because the machines' models differ."""
    yield "Between two averages, each machine has a different model:"
    if loop.kind in ("transformers", "lightning"):
        handled = "Evaluations and checkpoints"
        if loop.kind == "lightning":
            handled = "Validation, checkpoints and the callback WeightAveraging"
        items = [
            f"{handled} get the mean of all machines.",
            "A moving average (EMA) or an export in your own callback sees only one machine's"
            " model. Use quantized gradients if you need them.",
        ]
    else:
        name = name_of_wrapped(loop)
        resume = "decentral.save and decentral.load"
        if loop.kind == "accelerate":
            resume = "accelerator.save_state and load_state"
        items = [
            "The loop must step the optimizer that wrap returns. If yours has another name, use"
            " that name on both sides of `=`.",
            f"To evaluate or save the mean inside the loop, let every process enter `with"
            f" {name}.averaged():`.",
            f"A moving average (EMA) is that of one machine. Pass it to both calls, as in"
            f" `{name}.average(ema)`, or `{name}.average(ema.shadow_params)` for diffusers.",
            f"To resume exactly, call {resume} on every process.",
        ]
    yield "\n".join(_wrapped(f"- {item}", indent="  ") for item in items)


def _notes(measured: Measurements, verdict: Verdict) -> Iterator[str]:
    """Yield caveats about the measurement, such as extra collectives or unequal workers."""
    # The sizes of the script's collectives are unknown. So if DDP is not the bottleneck, they
    # may be, whatever the latency.
    collectives_s = (
        measured.collectives * 2 * (measured.workers - 1) * measured.link.latency_ms * 1e-3
    )
    may_matter = verdict.advice is None or collectives_s > MAX_COLLECTIVES_SHARE * max(
        measured.local_s
    )
    if measured.collectives >= 1 and may_matter:
        times = "once" if measured.collectives < 1.5 else f"{measured.collectives:.0f} times"
        yield (
            f"beside DDP, the script or its trainer communicates {times} in each step, as"
            " SyncBatchNorm, ZeRO or a logged mean of the loss does. That counts as computing here,"
            " so one machine alone is faster than it seems."
        )
    if measured.averages >= 2:
        yield (
            f"DDP averages gradients {measured.averages:.0f} times in each step. Once is enough,"
            " and costs no loss: put all batches but the last into `with model.no_sync():`, and"
            " measure again."
        )
    slowest, fastest = max(measured.local_s), min(measured.local_s)
    if slowest > MAX_SPEED_RATIO * fastest:
        yield (
            f"worker {measured.local_s.index(slowest)} computes a step in {_time(slowest)}, and the"
            f" fastest in {_time(fastest)}. The times above are those of the slowest, and one"
            " machine alone is the fastest."
        )
    if verdict.network_is_slow and measured.diloco_refusal is not None:
        yield f"DiLoCo is left out, because it cannot train this script: {measured.diloco_refusal}."
    if verdict.advice is not None and verdict.advice.candidate.period and not measured.loop.steps:
        yield (
            "profile cannot see how long this script trains, and the best settings depend on that."
            " Give the number of steps before the script's name: profile --steps 5000"
        )


def _listed(paths: Sequence[Path]) -> str:
    """Join the paths into a short list, naming only their folders if there are many."""
    names = [_short(path) for path in paths]
    if len(names) > MAX_PATHS:
        names = [*dict.fromkeys(f"files in {_short(path.parent)}" for path in paths)]
    return first_few(names, MAX_PATHS)


def _short(path: Path) -> str:
    """Return `path` relative to the working directory if it is inside, and else unchanged."""
    return os.path.relpath(path) if path.is_relative_to(Path.cwd()) else str(path)


def _time(seconds: float) -> str:
    """Format a duration with a unit and three significant digits."""
    return written(seconds, "seconds", 3)


def _wrapped(text: str, indent: str = "") -> str:
    """Wrap `text` to the width of the report, and indent all lines but the first."""
    return textwrap.fill(
        text, WIDTH, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False
    )
