"""The output of `decentral plan --hosts`: tables, notes on their sources, and example code."""

from collections.abc import Iterator

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from decentral.cli.tools.plan.language_models import HostEstimate, sent_as
from decentral.cli.tools.plan.options import HostOptions
from decentral.cli.tools.plan.planning import HostPlan
from decentral.cli.tools.plan.quality import DELAY_COSTS, evidence_in_words
from decentral.cli.tools.plan.show_plan import (
    ASSUMED_CODEC,
    empty_table,
    one_machine_notice,
    wrapped,
)
from decentral.cli.tools.plan.worth import Range, kept, steps_over_one_machine
from decentral.utils.units import written

COLUMNS = (
    "method",
    "average\nevery",
    "delay",
    "sent as",
    "total\ntime",
    "spent on\ncomputing",
    "memory\nper GPU",
    "loss",
)


def tables(plan: HostPlan, top: int) -> list[RenderableType]:
    """Render a host plan with the `top` best candidates, including the best of each method."""
    rows = _rows(plan.estimates, top)
    text = "\n".join(["", *_notes(plan, rows), "", *_how_to_start(plan)])
    output: list[RenderableType] = [*one_machine_notice(_time_over_one(plan))]
    output += [_table(plan, rows), Text(text)]
    if plan.buckets:
        output += [Text(""), _bucket_table(plan), Text("\n".join(_bucket_notes(plan)))]
    return output


def _time_over_one(plan: HostPlan) -> Range:
    """Return the best candidate's time to reach a loss, relative to a single host."""
    best = plan.estimates[0]
    return steps_over_one_machine(best.candidate, plan.cluster.workers).times(1 / best.computing)


def _rows(estimates: list[HostEstimate], top: int) -> list[HostEstimate]:
    """Select the best estimate of each method, and fill up to `top` rows, keeping the order."""
    best_of_each: dict[str, HostEstimate] = {}
    for estimate in estimates:
        best_of_each.setdefault(
            "DDP" if estimate.candidate.is_ddp else estimate.candidate.method, estimate
        )
    others = [e for e in estimates if e not in best_of_each.values()]
    selected = [*best_of_each.values(), *others[: max(0, top - len(best_of_each))]]
    return [e for e in estimates if e in selected]


def _table(plan: HostPlan, rows: list[HostEstimate]) -> Table:
    """Build the table of time, memory and loss, with one row for each estimate in `rows`."""
    options = plan.options
    title = (
        f"{options.hosts} hosts with {options.gpus_per_host} GPUs each,"
        f" {options.wan_gbps:g} Gbit/s between hosts,\n"
        f"a model of {_short(plan.parameters)} parameters"
    )
    hidden = len(plan.estimates) - len(rows)
    caption = f"{hidden} more choices: --top {len(plan.estimates)}" if hidden else None
    table = empty_table(title, caption, COLUMNS)
    for e in rows:
        candidate = e.candidate
        table.add_row(
            candidate.method,
            "step" if candidate.method == "parallel_sgd" else f"{candidate.period} steps",
            f"{candidate.delay} steps" if candidate.delay else "-",
            sent_as(candidate, options.dtype),
            written(e.seconds, "seconds", 3),
            f"{e.computing:.0%}" if e.computing >= 0.1 else f"{e.computing:.1%}",
            f"{e.bytes_per_gpu / 1e9:.1f} GB",
            _loss(e),
        )
    return table


def _bucket_table(plan: HostPlan) -> Table:
    """Build the table of costs for the same training through a bucket."""
    columns = (
        "method",
        "average\nevery",
        "sent as",
        "total\ntime",
        "through\nthe bucket",
        "price",
        "requests",
    )
    title = "without connections between the hosts: through a bucket"
    table = empty_table(title, None, columns)
    for e in plan.buckets:
        table.add_row(
            e.candidate.method,
            f"{e.every:,.0f} steps",
            sent_as(e.candidate, plan.options.dtype),
            written(e.seconds, "seconds", 3),
            f"{e.gigabytes:,.0f} GB",
            f"${e.price:,.0f}",
            f"${e.requests:,.2f}",
        )
    return table


def _bucket_notes(plan: HostPlan) -> Iterator[str]:
    """Yield the lines that explain the bucket table."""
    yield from _wrapped(
        "Hosts do not wait for each other there, so they compute all the time. If exchanges take"
        " longer than the period, there are fewer of them."
    )
    yield from _wrapped(
        f"price: ${plan.options.price_per_gb:g} for each GB that leaves the bucket. If yours has"
        " another one, add --price-per-gb. requests: what those of all hosts cost at S3's prices."
    )


def _loss(estimate: HostEstimate) -> str:
    """Format the published loss increase over DDP for a table cell, or a placeholder text.

    An asterisk marks a result that was published for fewer workers or a shorter period.
    """
    if estimate.candidate.method == "parallel_sgd":
        return "baseline" if estimate.candidate.is_ddp else "see below"
    if estimate.reported is None:
        return "unknown"
    return f"{estimate.reported.increase:+.1%}" + "*" * estimate.reported.is_milder


def _notes(plan: HostPlan, rows: list[HostEstimate]) -> Iterator[str]:
    """Yield the lines that explain the sources of the table's numbers."""
    options = plan.options
    low, high = (written(each, "seconds", 2) for each in plan.estimates[0].seconds_to_loss)
    yield from _wrapped(
        f"The first choice reaches the final loss of data parallel training in"
        f" {low if low == high else f'{low} to {high}'}, which is {_time_over_one(plan)} of the"
        f" time that one host needs. {evidence_in_words()}"
    )
    yield from _wrapped(
        "order: by the time to the same loss. Of the choices within 10% of the shortest time, the"
        " one closest to data parallel training comes first."
    )
    length = f"{_short(plan.tokens)} tokens in {plan.steps:,.0f} steps"
    step = f"a step computes for {written(plan.cluster.compute_s, 'seconds', 3)}"
    if options.compute_ms is None:
        default = HostOptions.model_fields["gpu_tflops"].default
        gpu = "H100 GPUs" if options.gpu_tflops == default else "GPUs"
        step += (
            f", assuming {gpu} ({options.gpu_tflops:g} TFLOP/s) that reach"
            f" {options.utilization:.0%} of their speed. If you have measured it, add --compute-ms"
        )
    yield from _wrapped(f"time: {length}; {step}.")
    yield from _wrapped(
        "memory: parameters, gradients, AdamW's state and the method's copies, without activations."
    )
    quantized = [e.candidate for e in rows if e.candidate.bits is not None]
    if quantized:
        shares = ", ".join(f"{c.precision} {kept(c)}" for c in quantized)
        yield from _wrapped(
            f"bits: share of data parallel training's gain over one host that was kept: {shares}."
            + f" {ASSUMED_CODEC}" * (options.codec_ms is None)
        )
    known = [e for e in rows if e.reported is not None]
    if known:
        yield "loss: reported increase over data parallel training (parallel_sgd), for"
    for method in dict.fromkeys(e.candidate.method for e in known):
        reports = [e.reported for e in known if e.candidate.method == method and e.reported]
        first = reports[0]
        periods = " or ".join(str(period) for period in sorted({r.period for r in reports}))
        yield from _wrapped(
            f"{method}: {_short(first.parameters)} parameters, {first.workers} workers, an average"
            f" every {periods} steps{first.details} ({first.source})",
            indent="  ",
        )
    if any(e.candidate.delay for e in known):
        yield from _wrapped(f"a delay of up to 10 steps added less than {DELAY_COSTS}", indent="  ")
    for e in rows:
        if (outer := e.candidate.outer) is not None:
            yield from _wrapped(
                f"diloco with an average every {e.candidate.period} steps: set"
                f" lr={outer.lr}, momentum={outer.momentum}",
                indent="  ",
            )
    if any(e.reported.is_milder for e in known if e.reported):
        yield "* expect more: the report is for fewer workers or more frequent averages"


def _how_to_start(plan: HostPlan) -> Iterator[str]:
    """Yield example code for the best candidate, and the command that starts it."""
    options, candidate = plan.options, plan.estimates[0].candidate
    yield f"To train with {candidate.method}, shard the model over the GPUs of each host,"
    yield "which together are one worker:"
    yield ""
    yield f'    mesh = init_device_mesh("cuda", ({options.hosts}, {options.gpus_per_host}),'
    yield '                            mesh_dim_names=("worker", "shard"))'
    if candidate.is_ddp:
        yield "    fully_shard(model, mesh=mesh)  # averages gradients over the hosts"
        yield "    optimizer = torch.optim.AdamW(model.parameters())"
    else:
        yield '    fully_shard(model, mesh=mesh["shard"])'
        yield "    optimizer = torch.optim.AdamW(model.parameters())"
        yield "    optimizer = decentral.wrap("
        yield f'        model, optimizer, "{candidate.method}", mesh=mesh["worker"],'
        yield f"        {', '.join(f'{key}={_code(v)}' for key, v in candidate.options.items())},"
        yield "    )"
    yield ""
    yield "examples/pretrain.py is a complete script. Start yours on every host:"
    yield ""
    yield f"    torchrun --nnodes {options.hosts} --nproc_per_node {options.gpus_per_host} \\"
    yield "        --rdzv_backend c10d --rdzv_endpoint FIRST_HOST:29500 train.py"
    if candidate.bits is not None:
        yield ""
        yield from wrapped(
            "Call optimizer.average_gradients() before you clip gradients. If the model fits on one"
            " GPU, keep DistributedDataParallel instead, and add"
            f" decentral.compress_gradients(model, bits={candidate.bits}). That also overlaps"
            " sending with the backward pass."
        )
    elif not candidate.is_ddp:
        yield ""
        yield from wrapped(
            "Hosts have different models between averages. Evaluate inside `with"
            " optimizer.averaged():`, pass a moving average (EMA) to that call too, and save with"
            " decentral.save."
        )


def _code(value: object) -> str:
    """Format `value` as Python source with double quotes."""
    return repr(value).replace("'", '"')


def _wrapped(text: str, indent: str = "") -> list[str]:
    """Wrap `text` into lines with `indent`, indenting all but the first by two more spaces."""
    return wrapped(text, indent, hanging="  ")


def _short(count: float) -> str:
    """Abbreviate a count, such as `1.3B` for 1.3e9."""
    for size, unit in ((1e12, "T"), (1e9, "B"), (1e6, "M")):
        if count >= size:
            return f"{count / size:.3g}{unit}"
    return f"{count:,.0f}"
