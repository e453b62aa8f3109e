"""What does fine-tuning with LoRA lose if two workers average their gradients in two bits?

    pip install 'transformers[torch]>=5.27' peft
    python -m benchmarks.methods.lora --text book.txt

It measures the worth of DDP with exact and with two-bit gradients: how many times as many steps one
machine needs for the same loss. Each training has a whole schedule and its best learning rate,
found in steps of a factor of 2. The other tasks of that comparison are sweeps
(benchmarks/methods/quantized/); this one uses the communication hook on real processes.

Each run is saved when it ends, and the same command trains those that are missing.
"""

import statistics
import time
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
import torch.distributed as dist
import typer
from peft import LoraConfig, get_peft_model
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import decentral
from benchmarks.common import machine
from decentral.analysis.results.worth import length_for
from tests.helpers.processes import run_on_ranks

WORKERS, STEPS, BATCH, HELD_OUT = 2, 30, 2, 64


class Training(NamedTuple):
    """The settings of a row. `length` is a multiple of STEPS."""

    workers: int
    bits: int | None
    length: float
    rate: float


TRAININGS = {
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
    rank: int, method: str, seed: int, text: str, settings: dict[str, Any]
) -> dict[str, Any]:
    """Run a training of TRAININGS on one rank, with DDP and the communication hook."""
    workers, bits, length, rate = TRAININGS[method]
    steps, samples = round(length * STEPS), read_samples(text, settings)
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    held_out, train = samples[rank:HELD_OUT:workers], samples[HELD_OUT:]

    model, adapters = with_adapters(settings["model"], seed)
    ddp = DistributedDataParallel(model)
    hook = None if bits is None else decentral.compress_gradients(ddp, bits, machine=rank)
    optimizer = torch.optim.AdamW(adapters, rate, fused=True)
    scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    order = torch.randperm(len(train))[: steps * workers * BATCH]
    for chosen in order.view(steps, workers, BATCH):
        optimizer.zero_grad()
        ddp(input_ids=train[chosen[rank]], labels=train[chosen[rank]]).loss.backward()
        optimizer.step()
        scheduler.step()
    exact = 2 * (workers - 1) / workers * steps * sum(each.nbytes for each in adapters)
    sent = exact if hook is None else hook.bytes_sent
    return {"loss": loss_on(held_out, model), "sent_mb": sent / 1e6}


def mean_of_all(value: Tensor) -> Tensor:
    total = value.clone()
    dist.all_reduce(total)
    return total / dist.get_world_size()


@torch.no_grad()
def loss_on(samples: Tensor, model: nn.Module) -> float:
    """The mean over the samples of all ranks."""
    losses = [model(input_ids=part, labels=part).loss for part in samples.split(16)]
    return float(mean_of_all(torch.stack(losses).mean()))


def table_of_worths(runs: list[dict[str, Any]]) -> Table:
    """Tabulate the runs, with means over the seeds that all methods have."""
    by_method = {method: [run for run in runs if run["method"] == method] for method in TRAININGS}
    seeds = min(map(len, by_method.values()))
    table = Table("", "loss", "worth", "MB sent by each", box=box.SIMPLE)
    table.title = f"Held-out loss, mean of {seeds} seeds"
    if not seeds:
        return table
    losses = {m: statistics.fmean(r["loss"] for r in own[:seeds]) for m, own in by_method.items()}
    alone = {each.length: losses[m] for m, each in TRAININGS.items() if each.workers == 1}
    for method, loss in losses.items():
        worth, sent = length_for(loss, alone), by_method[method][0]["sent_mb"]
        table.add_row(method, f"{loss:.3f}", f"{worth:.2f}" if worth else "", f"{sent:.1f}")
    return table


def main(
    text: Annotated[Path, typer.Option(help="A text file.")],
    model: Annotated[str, typer.Option()] = "HuggingFaceTB/SmolLM2-135M-Instruct",
    length: Annotated[int, typer.Option(help="Tokens in a sample.")] = 32,
    seeds: Annotated[int, typer.Option(help="Seeds 0, 1, ...")] = 3,
    minutes: Annotated[float, typer.Option(help="Start no run after so many.")] = float("inf"),
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
) -> None:
    """Train the runs that are missing, and print the table."""
    started = time.perf_counter()
    settings = {"text": text.name, "model": model, "length": length}
    results = machine.FinishedRuns("lora", settings, out)
    finished = {(run["method"], run["seed"]) for run in results.runs}
    for seed in range(seeds):
        for method, training in TRAININGS.items():
            if (method, seed) in finished or time.perf_counter() - started > 60 * minutes:
                continue
            began = time.perf_counter()
            arguments = method, seed, str(text.resolve()), settings
            found, *_ = run_on_ranks(training.workers, finetune, *arguments, timeout_s=3600)
            run = {"method": method, "seed": seed, **found}
            results.add(run | {"seconds": time.perf_counter() - began})
            print(f"{method}, seed {seed}: {found['loss']:.3f}", flush=True)
    Console(width=120).print(table_of_worths(results.runs))


if __name__ == "__main__":
    typer.run(main)
