"""How much of DDP's gain over one machine do quantized gradients and DiLoCo keep?

    python benchmarks/equal_steps.py --text novels.txt --cifar cifar10.npz \
        --plays tinyshakespeare.txt --out benchmarks/results/equal_steps.json

All methods of a task take the same number of steps, with a warm-up and a linear decay.
LoRA runs on real processes, and the other tasks in the simulator.
 Sending takes no time here: two_machines.py measures that. One machine has one worker's
batch, and trains for several lengths, which give each method's worth (worth.py). Each method and
length gets its best learning rate with the first seed, and then runs with the other seeds.

Each run is saved when it ends, and the same command trains those that are missing.
"""

import functools
import math
import statistics
import sys
import time
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import language_models
import machine
import torch
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel
from worth import best_rate, length_for

import decentral
from decentral.algorithms.outer_advice import outer_settings
from decentral.tasks.text import next_character_loss

sys.path.insert(0, str(Path(__file__).parents[1] / "tests"))

from processes import run_on_ranks

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
HELD_OUT = 64  # samples, for the pretrained model
PERIOD = 30
QUANTIZED = ("4 bits", "2 bits", "1 bit")
QUANTIZED_DILOCO = "diloco, 2 bits"


class Setting(NamedTuple):
    """A training. `lengths` are those of one machine, in multiples of `steps`."""

    config: dict[str, Any]
    workers: int
    steps: int
    first_rate: float
    methods: tuple[str, ...]
    lengths: tuple[float, ...] = ()
    metric: str = "eval_loss"


def settings(text: Path, cifar: Path, plays: Path) -> dict[str, Setting]:
    adamw = {"optimizer": {"name": "adamw"}}
    sgd = {"optimizer": {"name": "sgd", "momentum": 0.9}}
    gpt = adamw | {"task": {"name": f"{__name__}:characters", "file": str(text), "batch_size": 2}}
    large_batch = adamw | {"task": gpt["task"] | {"batch_size": 8}}
    adapters = adamw | {"file": str(plays)}
    model = {"name": "cnn", "channels": [16, 32]}
    task = {"name": "images", "file": str(cifar), "model": model, "batch_size": 4}
    cnn = sgd | {"task": task}
    non_iid = sgd | {"task": task | {"partition": {"kind": "dirichlet", "alpha": 0.1}}}
    task = {"name": "table", "sklearn": "breast_cancer", "rows": 560, "batch_size": 35}
    task |= {"standardize": True, "l2": 0.001, "partition": {"kind": "dirichlet", "alpha": 0.3}}
    table = {"optimizer": {"name": "sgd"}, "task": task, "dtype": "float64"}
    every = ("ddp", "8 bits", *QUANTIZED, "diloco")
    few = ("ddp", "2 bits", "1 bit")
    return {
        "gpt_2": Setting(gpt, 2, 1200, 0.004, every, (1, 1.5, 2.25)),
        "gpt_8": Setting(gpt, 8, 600, 0.008, (*every, QUANTIZED_DILOCO), (1, 2, 4, 8)),
        "gpt_2_short": Setting(large_batch, 2, 300, 0.008, (*few, "diloco"), (1, 1.5, 2.25)),
        "cnn": Setting(cnn, 2, 1500, 0.008, (*few, "diloco"), (1, 1.5, 2.25)),
        "cnn_non_iid": Setting(non_iid, 8, 600, 0.016, few),
        "table": Setting(table, 16, 1000, 8.0, ("ddp", "8 bits", *QUANTIZED), (), "optimality_gap"),
        "lora": Setting(adapters, 2, 30, 0.002, ("ddp", "2 bits"), (1, 2.25)),
    }


def algorithm(method: str, setting: Setting) -> dict[str, Any]:
    outer = outer_settings(setting.steps / PERIOD, setting.workers)._asdict()
    if method == QUANTIZED_DILOCO:
        options = {"period": PERIOD, "fragments": 1, "delay": 0, "keep": 0.0}
        options |= {"wire": {"name": "rotated", "bits": 2}, "outer": {"name": "diloco", **outer}}
        return {"name": "streaming_diloco", **options}
    if method == "diloco":
        return {"name": "diloco", "period": PERIOD, **outer}
    return {"name": "parallel_sgd", "bits": int(method[0]) if "bit" in method else None}


def characters(workers: int, seed: int, *, file: str) -> decentral.Task:
    """A GPT of 110,000 parameters predicts the next ASCII character of a text."""
    text = torch.frombuffer(bytearray(Path(file).read_bytes()), dtype=torch.uint8)
    samples = text[text < 128].unfold(0, 65, 65).long()
    samples = samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]
    test, train = samples[:512], samples[512:]
    return decentral.Task(
        model=language_models.gpt(64, seed, context=64, vocabulary=128),
        loss=next_character_loss,
        train=(train[:, :-1], train[:, 1:]),
        test=(test[:, :-1], test[:, 1:]),
    )


@functools.cache
def samples_of(file: str) -> Tensor:
    from transformers import AutoTokenizer

    text = Path(file).read_text(encoding="utf-8")
    tokens = AutoTokenizer.from_pretrained(PRETRAINED)(text, return_tensors="pt").input_ids[0]
    samples = tokens.unfold(0, 32, 32)
    return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]


def fine_tune(rank: int, config: dict[str, Any]) -> dict[str, float]:
    """Train adapters of rank 8 in all linear layers, with DDP and the hook of decentral."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM, get_linear_schedule_with_warmup

    steps, workers, samples = config["steps"], config["workers"], samples_of(config["file"])
    held_out, train = samples[rank:HELD_OUT:workers], samples[HELD_OUT:]
    torch.manual_seed(config["seed"])
    model = AutoModelForCausalLM.from_pretrained(PRETRAINED, dtype=torch.float32)
    model = get_peft_model(model, LoraConfig(r=8, target_modules="all-linear"))
    ddp, bits, hook = DistributedDataParallel(model), config["algorithm"]["bits"], None
    if bits is not None:
        hook = decentral.compress_gradients(ddp, bits, machine=rank)
    adapters = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.AdamW(adapters, config["optimizer"]["lr"], fused=True)
    scheduler = get_linear_schedule_with_warmup(optimizer, steps // 10, steps)
    for chosen in torch.randperm(len(train))[: 2 * steps * workers].view(steps, workers, 2):
        optimizer.zero_grad()
        ddp(input_ids=train[chosen[rank]], labels=train[chosen[rank]]).loss.backward()
        optimizer.step()
        scheduler.step()
    with torch.no_grad():
        loss = model(input_ids=held_out, labels=held_out).loss.item()
    exact = 2 * (workers - 1) / workers * steps * sum(each.nbytes for each in adapters)
    return {"loss": loss, "bytes": exact if hook is None else hook.bytes_sent}


def train(setting: Setting, method: str, length: float, rate: float, seed: int) -> dict[str, float]:
    steps = round(length * setting.steps)
    config = setting.config | {
        "workers": 1 if method == "one machine" else setting.workers,
        "steps": steps,
        "seed": seed,
        "algorithm": algorithm(method, setting),
        "optimizer": setting.config["optimizer"] | {"lr": rate},
        "lr_schedule": {"name": "linear_to_zero", "warmup": steps // 10},
        "record": {"every": steps, "train_samples": 2 if setting.metric == "eval_loss" else None},
    }
    if "task" not in config:  # the simulator needs a minute to start with a pretrained model
        ranks = run_on_ranks(config["workers"], fine_tune, config, timeout_s=3600)
        loss = statistics.fmean(each["loss"] for each in ranks)
        return {"loss": loss, "bytes": round(sum(each["bytes"] for each in ranks))}
    try:
        last = decentral.run(config).metrics.iloc[-1]
    except decentral.RunError:  # it has diverged
        return {"loss": math.inf, "bytes": 0}
    return {"loss": float(last[setting.metric]), "bytes": int(last["bytes_sent"])}


def measure(finished: machine.FinishedRuns, name: str, setting: Setting, seeds: int) -> Table:
    """Train the missing runs of a task, and return its table."""

    def run(method: str, length: float, rate: float, seed: int = 0) -> dict[str, Any]:
        key = {"task": name, "method": method, "length": length, "rate": rate, "seed": seed}
        if not any(key.items() <= each.items() for each in finished.runs):
            began = time.perf_counter()
            result = train(setting, method, length, rate, seed)
            finished.add(key | result | {"seconds": time.perf_counter() - began})
            print(finished.runs[-1], flush=True)
        return next(each for each in finished.runs if key.items() <= each.items())

    def tuned(method: str, length: float = 1) -> list[dict[str, Any]]:
        rate = best_rate(lambda rate: run(method, length, rate)["loss"], setting.first_rate)
        return [run(method, length, rate, seed) for seed in range(seeds)]

    def mean_loss(runs: list[dict[str, Any]]) -> float:
        return statistics.fmean(each["loss"] for each in runs)

    results = {method: tuned(method) for method in setting.methods}
    alone = {length: tuned("one machine", length) for length in setting.lengths}
    curve = {length: mean_loss(runs) for length, runs in alone.items()}
    results |= {f"one machine, {length} times the steps": runs for length, runs in alone.items()}
    ddp, ddp_worth = results["ddp"], length_for(mean_loss(results["ddp"]), curve)
    table = Table(title=f"{name}: {setting.workers} workers", box=box.SIMPLE_HEAD)
    for column in ("", "rate", setting.metric, "±", "over DDP", "fewer bytes", "worth", "kept"):
        table.add_column(column, justify="right" if column else "left")
    for method, runs in results.items():
        loss, sent = mean_loss(runs), runs[0]["bytes"]
        worth = length_for(loss, curve)
        table.add_row(
            method,
            f"{runs[0]['rate']:g}",
            f"{loss:.4g}",
            f"{statistics.pstdev(each['loss'] for each in runs):.2g}",
            f"{loss / mean_loss(ddp) - 1:+.1%}" if setting.metric == "eval_loss" else "",
            f"{ddp[0]['bytes'] / sent:.1f}" if sent else "",
            f"{worth:.2f}" if worth else "",
            f"{(worth - 1) / (ddp_worth - 1):.0%}" if worth and ddp_worth else "",
        )
    return table


def main(
    text: Annotated[Path, typer.Option(exists=True, help="For the GPT to learn.")],
    cifar: Annotated[Path, typer.Option(exists=True, help="CIFAR-10, as an .npz file.")],
    plays: Annotated[Path, typer.Option(exists=True, help="The text to fine-tune on.")],
    task: Annotated[list[str] | None, typer.Option(help="Only this one.")] = None,
    seeds: Annotated[int, typer.Option(min=1, help="Seeds 0, 1, ...")] = 3,
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
) -> None:
    """Train the runs that are missing, and print a table for each task."""
    known = settings(text, cifar, plays)
    if unknown := {*(task or ())} - {*known}:
        raise typer.BadParameter(f"--task is one of {', '.join(known)}; got {unknown}")
    torch.set_num_threads(1)
    sizes = {"text_bytes": text.stat().st_size, "plays_bytes": plays.stat().st_size}
    finished = machine.FinishedRuns("equal_steps", sizes, out)
    for name in task or known:
        Console(width=120).print(measure(finished, name, known[name], seeds))


if __name__ == "__main__":
    typer.run(main)
