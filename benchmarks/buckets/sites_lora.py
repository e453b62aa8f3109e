"""What does fine-tuning with LoRA lose at three unreliable sites that share a bucket?

    pip install 'transformers[torch]>=5.0' peft
    python -m benchmarks.buckets.sites_lora --text book.txt \
        --out benchmarks/results/buckets/sites_lora.json

All sites run the Trainer of transformers as docs/sites.md shows it. One is slow, one is killed and
starts again, and one joins late. `decentral export` then writes the adapters, and peft loads them.
Their held-out loss is compared with that of one worker without decentral, which takes as many steps
with the same batch size and schedule.

Each site also logs its samples and learning rates. So the benchmark tells whether a sample was
trained twice, and how far a site's schedule was from the steps that all had taken by then. It needs
an S3 server (see tests/helpers/s3.py), or `--url`.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from multiprocessing.process import BaseProcess
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import safetensors.torch
import torch
import typer
from peft import LoraConfig, PeftModel, get_peft_model
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    PrinterCallback,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

import decentral
import decentral.hf
from benchmarks.common import machine
from decentral.wrapper.bucket.overview import Overview
from tests.helpers import s3
from tests.helpers.processes import new_context

BATCH, HELD_OUT, LR = 2, 128, 3e-4


class Site(NamedTuple):
    """A site starts and is killed when all sites have taken these shares of the run's steps."""

    slower: float = 1.0
    starts: float = 0.0
    killed: float = float("inf")


SITES = {
    "slow": Site(slower=3.0),
    "killed": Site(killed=0.3),
    "restarted": Site(starts=0.3),
    "late": Site(starts=0.5),
}


class Settings(NamedTuple):
    """All sites have these in common; see the options of the command."""

    text: str
    model: str
    steps: int
    period: int
    length: int
    step_s: float


def main(
    text: Annotated[Path, typer.Option(help="A text file.")],
    model: Annotated[str, typer.Option()] = "HuggingFaceTB/SmolLM2-135M-Instruct",
    steps: Annotated[int, typer.Option(min=1, help="Of all sites together.")] = 240,
    period: Annotated[int, typer.Option(min=1, help="Steps in a round.")] = 10,
    length: Annotated[int, typer.Option(min=2, help="Tokens in a sample.")] = 64,
    step_ms: Annotated[float, typer.Option(min=0, help="A step takes at least so long.")] = 0,
    url: Annotated[str | None, typer.Option(help="Keep the run here, to watch it.")] = None,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train at the sites, export, and compare with one worker."""
    if url is None and (reason := s3.why_not()) is not None:
        typer.echo(f"no S3 server can be started here: {reason}", err=True)
        raise typer.Exit(1)
    load, start = os.getloadavg()[0], time.perf_counter()
    torch.set_num_threads(1)
    settings = Settings(str(text), model, steps, period, length, step_ms / 1e3)
    with tempfile.TemporaryDirectory() as name, bucket(url) as run:
        folder = Path(name)
        run_sites(settings, run, folder)
        found = count(settings, run, read_logs(folder))
        held_out = read_samples(settings)[:HELD_OUT]
        found["loss"] = exported_losses(settings, run, folder, held_out)
        alone = new_model(settings)
        found["loss"]["untrained"] = loss_on(held_out, alone)
        train(alone, settings._replace(steps=found["steps_counted"]), folder / "alone", [])
        found["loss"]["one_worker"] = loss_on(held_out, alone)
    show(found)
    if out is not None:
        result = {
            "benchmark": "sites_lora",
            "settings": settings._replace(text=text.name)._asdict(),
            **found,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)


@contextlib.contextmanager
def bucket(url: str | None) -> Iterator[str]:
    """Yield the URL of the run. If none is given, it is on an S3 server on this machine."""
    if url is not None:
        yield url
        return
    with tempfile.TemporaryDirectory() as folder, s3.server(Path(folder)) as environment:
        os.environ.update(environment)
        yield f"s3://{s3.BUCKET}/run"


def run_sites(settings: Settings, url: str, folder: Path) -> None:
    """Start and kill the sites as the run goes on, until all have ended."""
    started: dict[str, BaseProcess] = {}
    while not started or any(process.is_alive() for process in started.values()):
        done = len(read_logs(folder)) / settings.steps
        for name, site in SITES.items():
            if name not in started and done >= site.starts:
                call = settings, url, folder, name
                started[name] = new_context().Process(target=train_at_site, args=call, daemon=True)
                started[name].start()
            if done >= site.killed:
                started[name].kill()
            elif name in started and started[name].exitcode:
                raise SystemExit(f"the site {name} has failed")
        time.sleep(0.2)


def train_at_site(settings: Settings, url: str, folder: Path, name: str) -> None:
    torch.set_num_threads(1)
    model = new_model(settings)
    over = decentral.Bucket(url, total_steps=settings.steps, site=name)
    average = decentral.hf.Average("local_sgd", period=settings.period, over=over)
    log = StepLog(model, folder / f"{name}.jsonl", SITES[name].slower, settings.step_s)
    train(model, settings, folder / name, [average, log])


def train(
    model: nn.Module, settings: Settings, folder: Path, callbacks: list[TrainerCallback]
) -> None:
    arguments = TrainingArguments(
        str(folder),
        max_steps=settings.steps,
        learning_rate=LR,
        per_device_train_batch_size=BATCH,
        save_strategy="no",
        disable_tqdm=True,
        use_cpu=True,
    )
    data: Any = [{"input_ids": row, "labels": row} for row in read_samples(settings)[HELD_OUT:]]
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=callbacks)
    trainer.remove_callback(PrinterCallback)
    trainer.train()


class StepLog(TrainerCallback):
    """Writes the samples and the learning rate of each step into a file, and slows the site."""

    def __init__(self, model: nn.Module, file: Path, slower: float, step_s: float):
        self.file, self.slower, self.step_s = file, slower, step_s
        model.register_forward_pre_hook(self.note_batch, with_kwargs=True)

    def note_batch(self, _: nn.Module, __: Any, inputs: dict[str, Tensor]) -> None:
        self.samples, self.began = inputs["input_ids"].tolist(), time.perf_counter()

    def on_pre_optimizer_step(self, *_: Any, optimizer: Any, **__: Any) -> None:
        took = time.perf_counter() - self.began
        time.sleep(self.slower * max(took, self.step_s) - took)
        step = {"time": time.time(), "lr": optimizer.param_groups[0]["lr"], "samples": self.samples}
        with self.file.open("a") as file:
            file.write(json.dumps(step) + "\n")


def read_logs(folder: Path) -> list[dict[str, Any]]:
    """Return the steps of all sites, in the order in which they were taken."""
    steps = [
        {"site": file.stem, **json.loads(line)}
        for file in folder.glob("*.jsonl")
        for line in file.read_text().split("\n")[:-1]  # the last one may be half written
    ]
    return sorted(steps, key=lambda step: step["time"])


def count(settings: Settings, url: str, steps: list[dict[str, Any]]) -> dict[str, Any]:
    """Compare the steps that the sites have logged with the rounds in the bucket."""
    overview = Overview(url)
    overview.update()
    rounds = [closed.counted for closed in overview.rounds[0] if closed]
    samples = [tuple(sample) for step in steps for sample in step["samples"]]
    # The Trainer's learning rate falls linearly to 0, so it tells where a site takes the run to be.
    errors = [
        abs((1 - step["lr"] / LR) * settings.steps - min(taken, settings.steps))
        for taken, step in enumerate(steps)
    ]
    sites = [
        {
            "site": name,
            "steps_taken": sum(step["site"] == name for step in steps),
            "steps_counted": sum(c.steps for each in rounds for c in each if c.site == name),
            "rounds": sum(c.site == name for each in rounds for c in each),
        }
        for name in SITES
    ]
    return {
        "sites": sites,
        "rounds": len(rounds),
        "steps_counted": sum(site["steps_counted"] for site in sites),
        "samples": len(samples),
        "samples_trained_twice": len(samples) - len(set(samples)),
        "schedule_error_steps": {"median": statistics.median(errors), "largest": max(errors)},
    }


def exported_losses(
    settings: Settings, url: str, folder: Path, held_out: Tensor
) -> dict[str, float]:
    """Load the exported adapters as the documentation says, and again from a folder of peft."""
    file, model = folder / "adapters.safetensors", new_model(settings)
    subprocess.run([sys.executable, "-m", "decentral", "export", url, "--out", file], check=True)
    loaded = model.load_state_dict(safetensors.torch.load_file(file), strict=False)
    assert not loaded.unexpected_keys
    model.save_pretrained(str(folder / "adapters"))
    again = PeftModel.from_pretrained(base_model(settings), folder / "adapters")
    return {"exported": loss_on(held_out, model), "saved_by_peft": loss_on(held_out, again)}


def base_model(settings: Settings) -> Any:
    return AutoModelForCausalLM.from_pretrained(settings.model, dtype=torch.float32)


def new_model(settings: Settings) -> Any:
    torch.manual_seed(0)
    return get_peft_model(base_model(settings), LoraConfig(r=8, target_modules="all-linear"))


def read_samples(settings: Settings) -> Tensor:
    """Cut the text into samples, [count, length], and shuffle them the same way everywhere."""
    tokenizer = AutoTokenizer.from_pretrained(settings.model)
    text = Path(settings.text).read_text(encoding="utf-8")
    tokens = tokenizer(text, return_tensors="pt", verbose=False).input_ids[0]
    samples = torch.stack(tokens.split(settings.length)[:-1])
    return samples[torch.randperm(len(samples), generator=torch.Generator().manual_seed(0))]


@torch.no_grad()
def loss_on(samples: Tensor, model: nn.Module) -> float:
    losses = [model.eval()(input_ids=part, labels=part).loss for part in samples.split(16)]
    return float(torch.stack(losses).mean())


def show(found: dict[str, Any]) -> None:
    console, table = Console(), Table(title=f"{found['rounds']} rounds", box=box.SIMPLE_HEAD)
    for column in found["sites"][0]:
        table.add_column(column.replace("_", " "), justify="left" if column == "site" else "right")
    for site in found["sites"]:
        table.add_row(*map(str, site.values()))
    console.print(table)
    console.print(f"{found['samples_trained_twice']} of {found['samples']} samples came twice.")
    median, largest = found["schedule_error_steps"].values()
    console.print(f"The schedule was off by {median:.0f} steps (median), at most {largest:.0f}.")
    for name, loss in found["loss"].items():
        console.print(f"Held-out loss, {name.replace('_', ' ')}: {loss:.4f}")


if __name__ == "__main__":
    typer.run(main)
