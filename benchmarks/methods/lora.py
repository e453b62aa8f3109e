"""What does fine-tuning with LoRA lose if two workers average only now and then?

    pip install 'transformers[torch]>=5.0' peft
    python -m benchmarks.methods.lora --text book.txt --out benchmarks/results/methods/lora.json

They have the model, the adapters and the learning rate of examples/lora.py. `parallel_sgd` averages
the gradients in each step. So it trains as one worker does whose batch has the batches of both. All
methods train on the same samples, and are tested on others, from the beginning of the text.

LoRA adds s B A to a frozen weight W. The mean of all B times the mean of all A is not the mean of
all B A. In "local_sgd, exact", the workers add the rest to W at each average, as in FedEx-LoRA
(arXiv 2410.09432). `rest` is its size beside that of the mean of s B A, at the last average.

With `--quantized`, it measures the worth of DDP with exact and with two-bit gradients instead: how
many times as many steps one machine needs for the same loss. Each training has a whole schedule and
its best learning rate, found in steps of a factor of 2. The other tasks of that comparison are
sweeps (benchmarks/methods/quantized/); this one uses the communication hook on real processes.

Each run is saved when it ends, and the same command trains those that are missing.
"""

import statistics
import tempfile
import time
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
import torch.distributed as dist
import typer
from peft import LoraConfig, get_peft_model
from peft.tuners.lora import LoraLayer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import decentral
from benchmarks.common import machine
from decentral.analysis.results.worth import length_for
from decentral.wrapper import AveragingOptimizer
from tests.helpers.processes import run_on_ranks

EXACT = "local_sgd, exact"
METHODS = ("parallel_sgd", "diloco", "local_sgd", EXACT)
WORKERS, BATCH, HELD_OUT, LR = 2, 8, 128, 3e-4
AVERAGES, PERIOD = 3, 20


class Training(NamedTuple):
    """A training of `--quantized`. `length` is a multiple of QUANTIZED_STEPS."""

    workers: int
    bits: int | None
    length: float
    rate: float


QUANTIZED_STEPS, QUANTIZED_BATCH, QUANTIZED_HELD_OUT = 30, 2, 64
QUANTIZED = {
    "DDP": Training(WORKERS, None, 1, 0.004),
    "2 bits": Training(WORKERS, 2, 1, 0.004),
    "one machine": Training(1, None, 1, 0.004),
    "one machine, 2.25 times the steps": Training(1, None, 2.25, 0.002),
}


def read_samples(text: str, settings: dict[str, Any]) -> Tensor:
    """Cut the tokens of a text file into samples [samples, length]."""
    tokenizer = AutoTokenizer.from_pretrained(settings["model"])
    tokens = tokenizer(Path(text).read_text(encoding="utf-8"), return_tensors="pt").input_ids[0]
    return torch.stack(tokens.split(settings["length"])[:-1])


def with_adapters(name: str, seed: int) -> tuple[nn.Module, list[nn.Parameter]]:
    """Load a model, and add adapters to all linear layers. Return the model and the adapters."""
    torch.manual_seed(seed)
    model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear"))
    return model, [parameter for parameter in model.parameters() if parameter.requires_grad]


def finetune(
    rank: int, method: str, seed: int, text: str, folder: str, settings: dict[str, Any]
) -> dict[str, Any]:
    """Train on one rank. All models are the same at the end. `folder` is for a checkpoint."""
    period, samples = settings["period"], read_samples(text, settings)
    held_out, train = samples[rank:HELD_OUT:WORKERS], samples[HELD_OUT:]

    model, adapters = with_adapters(settings["model"], seed)
    optimizer = torch.optim.AdamW(adapters, lr=LR)
    if method != EXACT:
        options = {} if method == "parallel_sgd" else {"period": period}
        optimizer = decentral.wrap(model, optimizer, method, **options)
    found = {"loss_before": loss_on(held_out, model)}
    draws = torch.Generator().manual_seed(seed)
    for step in range(1, settings["averages"] * period + 1):
        batch = train[torch.randint(len(train), (WORKERS, BATCH), generator=draws)[rank]]
        optimizer.zero_grad()
        model(input_ids=batch, labels=batch).loss.backward()
        optimizer.step()
        if method == EXACT and step % period == 0:
            found["rest"] = average_exactly(model)
    found["loss"] = loss_on(held_out, model)
    if isinstance(optimizer, AveragingOptimizer):
        found["sent_mb"] = optimizer.bytes_sent / 1e6
        decentral.save(folder, model, optimizer, frozen=False).result()
        files = [file for file in Path(folder).rglob("*") if file.is_file()]
        found["saved_mb"] = sum(file.stat().st_size for file in files) / 1e6
    return found


def finetune_quantized(
    rank: int, method: str, seed: int, text: str, settings: dict[str, Any]
) -> dict[str, Any]:
    """Run a training of QUANTIZED on one rank, with DDP and the communication hook."""
    workers, bits, length, rate = QUANTIZED[method]
    steps, samples = round(length * QUANTIZED_STEPS), read_samples(text, settings)
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    held_out, train = samples[rank:QUANTIZED_HELD_OUT:workers], samples[QUANTIZED_HELD_OUT:]

    model, adapters = with_adapters(settings["model"], seed)
    ddp = DistributedDataParallel(model)
    hook = None if bits is None else decentral.compress_gradients(ddp, bits, machine=rank)
    optimizer = torch.optim.AdamW(adapters, rate, fused=True)
    scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    order = torch.randperm(len(train))[: steps * workers * QUANTIZED_BATCH]
    for chosen in order.view(steps, workers, QUANTIZED_BATCH):
        optimizer.zero_grad()
        ddp(input_ids=train[chosen[rank]], labels=train[chosen[rank]]).loss.backward()
        optimizer.step()
        scheduler.step()
    exact = 2 * (workers - 1) / workers * steps * sum(each.nbytes for each in adapters)
    sent = exact if hook is None else hook.bytes_sent
    return {"loss": loss_on(held_out, model), "sent_mb": sent / 1e6}


@torch.no_grad()
def average_exactly(model: nn.Module) -> float:
    """Average A and B, and add to each W what the mean of all s B A has beside that.

    Returns the size of what it has added, relative to the mean of all s B A.
    """
    rests, means = [], []
    for layer in model.modules():
        if isinstance(layer, LoraLayer):
            a, b = layer.lora_A["default"].weight, layer.lora_B["default"].weight
            scale = layer.scaling["default"]
            mean = scale * mean_of_all(b @ a)
            for parameter in (a, b):
                parameter.copy_(mean_of_all(parameter))
            rest = mean - scale * b @ a
            layer.get_base_layer().weight += rest
            rests.append(rest.norm())
            means.append(mean.norm())
    return float(torch.stack(rests).norm() / torch.stack(means).norm())


def mean_of_all(value: Tensor) -> Tensor:
    total = value.clone()
    dist.all_reduce(total)
    return total / dist.get_world_size()


@torch.no_grad()
def loss_on(samples: Tensor, model: nn.Module) -> float:
    """The mean over the samples of all ranks."""
    losses = [model(input_ids=part, labels=part).loss for part in samples.split(16)]
    return float(mean_of_all(torch.stack(losses).mean()))


def table_of(runs: list[dict[str, Any]]) -> Table:
    """Medians over the seeds that all methods have."""
    by_method = {method: [run for run in runs if run["method"] == method] for method in METHODS}
    seeds = min(map(len, by_method.values()))
    table = Table(title=f"Held-out loss, median of {seeds} seeds", box=box.SIMPLE)
    for column in ("", "loss", "beside parallel_sgd", "MB sent by each", "MB saved", "rest"):
        table.add_column(column, justify="right" if column else "left")
    for method in METHODS if seeds else ():
        own = by_method[method][:seeds]
        pairs = zip(own, by_method["parallel_sgd"], strict=False)
        table.add_row(
            method,
            f"{statistics.median(run['loss'] for run in own):.3f}",
            f"{statistics.median(run['loss'] - other['loss'] for run, other in pairs):+.3f}",
            *(f"{own[0][key]:.1f}" if key in own[0] else "" for key in ("sent_mb", "saved_mb")),
            f"{statistics.median(run['rest'] for run in own):.2%}" if "rest" in own[0] else "",
        )
    return table


def table_of_worths(runs: list[dict[str, Any]]) -> Table:
    """Tabulate the runs of `--quantized`, with means over the seeds that all methods have."""
    by_method = {method: [run for run in runs if run["method"] == method] for method in QUANTIZED}
    seeds = min(map(len, by_method.values()))
    table = Table("", "loss", "worth", "MB sent by each", box=box.SIMPLE)
    table.title = f"Held-out loss, mean of {seeds} seeds"
    if not seeds:
        return table
    losses = {m: statistics.fmean(r["loss"] for r in own[:seeds]) for m, own in by_method.items()}
    alone = {each.length: losses[m] for m, each in QUANTIZED.items() if each.workers == 1}
    for method, loss in losses.items():
        worth, sent = length_for(loss, alone), by_method[method][0]["sent_mb"]
        table.add_row(method, f"{loss:.3f}", f"{worth:.2f}" if worth else "", f"{sent:.1f}")
    return table


def main(
    text: Annotated[Path, typer.Option(help="A text file.")],
    model: Annotated[str, typer.Option()] = "HuggingFaceTB/SmolLM2-135M-Instruct",
    averages: Annotated[int, typer.Option(min=1)] = AVERAGES,
    period: Annotated[int, typer.Option(help="Steps between two averages.")] = PERIOD,
    length: Annotated[int, typer.Option(help="Tokens in a sample.")] = 32,
    quantized: Annotated[bool, typer.Option(help="Measure quantized gradients instead.")] = False,
    seeds: Annotated[int, typer.Option(help="Seeds 0, 1, ...")] = 3,
    minutes: Annotated[float, typer.Option(help="Start no run after so many.")] = float("inf"),
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
) -> None:
    """Train the runs that are missing, and print the table."""
    if quantized and (averages, period) != (AVERAGES, PERIOD):
        raise typer.BadParameter(
            "--quantized averages in each step; remove --averages and --period"
        )
    started = time.perf_counter()
    settings = {
        "text": text.name,
        "model": model,
        "averages": averages,
        "period": period,
        "length": length,
    }
    if quantized:
        del settings["averages"], settings["period"]
    results = machine.FinishedRuns("lora", settings, out)
    finished = {(run["method"], run["seed"]) for run in results.runs}
    for seed in range(seeds):
        for method in QUANTIZED if quantized else METHODS:
            if (method, seed) in finished or time.perf_counter() - started > 60 * minutes:
                continue
            began = time.perf_counter()
            arguments = method, seed, str(text.resolve())
            with tempfile.TemporaryDirectory() as folder:
                if quantized:
                    job = QUANTIZED[method].workers, finetune_quantized, *arguments, settings
                else:
                    job = WORKERS, finetune, *arguments, folder, settings
                found, *_ = run_on_ranks(*job, timeout_s=3600)
            run = {"method": method, "seed": seed, **found}
            results.add(run | {"seconds": time.perf_counter() - began})
            print(f"{method}, seed {seed}: {found['loss']:.3f}", flush=True)
    Console(width=120).print((table_of_worths if quantized else table_of)(results.runs))


if __name__ == "__main__":
    typer.run(main)
