"""What do the small collectives of trainers cost in steps in which the method sends nothing?

    pip install -e '.[dev]'
    sudo python -m benchmarks.networks.local_steps \
        --out benchmarks/results/networks/local_steps.json

Two hosts with a round trip of 100 ms train a tiny model with Local SGD. Each trainer runs twice: as
decentral runs it, and with the collectives that decentral leaves out. The time is the median over
local steps. An all-reduce or an all-gather counts as one collective.
"""

import contextlib
import logging
import os
import statistics
import tempfile
import time
import warnings
from collections.abc import Callable
from itertools import pairwise
from multiprocessing import get_context
from pathlib import Path
from typing import Annotated, Any
from unittest import mock

import datasets
import lightning
import torch
import torch.distributed as dist
import trl
import typer
from peft import LoraConfig
from rich import box
from rich.console import Console
from rich.table import Table
from torch import nn
from transformers import PrinterCallback, TrainerCallback

import decentral
import decentral.hf
import decentral.lightning
from benchmarks.common import machine
from benchmarks.common.ranks import distance
from decentral.network.transport import Transport
from decentral.wrapper.peers.peers import Peers
from tests.helpers.pretrained import write_model, write_text

METHOD: dict[str, Any] = {"algorithm": "local_sgd", "period": 1000}
WARM_UP = 3  # steps
Note = Callable[[Any], None]  # gets the wrapped optimizer, after each step


def main(
    round_trip: Annotated[float, typer.Option(help="in ms")] = 100,
    steps: int = 12,
    out: Path | None = None,
) -> None:
    load, context = os.getloadavg()[0], get_context("fork")
    results = context.SimpleQueue()
    with tempfile.TemporaryDirectory() as name, distance.far_hosts(2, round_trip) as hosts:
        workers = [
            context.Process(target=work, args=(rank, hosts, Path(name), steps + WARM_UP, results))
            for rank in range(2)
        ]
        for worker in workers:
            worker.start()
        while all(worker.exitcode in (None, 0) for worker in workers) and results.empty():
            time.sleep(0.2)
        for worker in workers:
            worker.kill()
            worker.join()
    if results.empty():
        raise SystemExit("a worker has failed")
    rows = results.get()
    table = Table("", "collectives", "step, ms", "with them", "step, ms", box=box.SIMPLE)
    for row in rows:
        both = row["decentral"], row["with_collectives"]
        table.add_row(row["trainer"], *(f"{n:.0f}" for each in both for n in each.values()))
    Console().print(table)
    if out is not None:
        figures = {"benchmark": "local_steps", "round_trip_ms": round_trip, "steps": steps}
        machine.write(figures | {"rows": rows, "machine": machine.describe(load)}, out)


def work(rank: int, hosts: distance.FarHosts, folder: Path, steps: int, results: Any) -> None:
    distance.enter(hosts.names[rank])
    torch.set_num_threads(1)
    datasets.disable_progress_bars()
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")  # of the trainers
    os.environ.update(RANK=str(rank), GROUP_RANK=str(rank), WORLD_SIZE="2", LOCAL_RANK="0")
    os.environ.update(MASTER_ADDR=hosts.addresses[0], MASTER_PORT="29500", LOCAL_WORLD_SIZE="1")
    os.environ.update(GLOO_SOCKET_IFNAME="eth0", TORCHELASTIC_RUN_ID="0", OMP_NUM_THREADS="1")
    if rank == 0:
        write_model(folder / "base", write_text(folder / "text"))
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    agrees = mock.patch.object(Peers, "_is_alone_in_step", return_value=False)
    gathers = mock.patch("decentral.wrapper.trainers.trl_metrics.ONLY_METRICS", ())
    trainers = {
        "GradScaler": (with_scaler, agrees),
        "Lightning": (in_lightning, mock.patch.object(decentral.lightning.Average, "setup")),
        "SFTTrainer": (lambda *more: in_trl("SFT", folder, *more), gathers),
        "DPOTrainer": (lambda *more: in_trl("DPO", folder, *more), gathers),
    }
    rows = [
        {
            "trainer": name,
            "decentral": measure(train, steps, contextlib.nullcontext()),
            "with_collectives": measure(train, steps, patch),
        }
        for name, (train, patch) in trainers.items()
    ]
    dist.barrier()
    if rank == 0:
        results.put(rows)


def measure(train: Callable[[int, Note], None], steps: int, context: Any) -> dict[str, float]:
    notes, start_sum = [], Transport.start_sum

    def note(optimizer: Any) -> None:
        count = optimizer.strategy.optimizers.collectives.between_workers()
        notes.append((count, sums.call_count, 1e3 * time.perf_counter()))

    # Between distant workers decentral has a group of its own, which torch does not list.
    counting = mock.patch.object(Transport, "start_sum", autospec=True, side_effect=start_sum)
    with context, counting as sums:
        train(steps, note)
    of_torch, own, step_ms = (
        statistics.median(after - before for before, after in pairwise(values))
        for values in zip(*notes[WARM_UP - 1 :], strict=True)
    )
    return {"collectives": max(of_torch, own), "step_ms": step_ms}


def with_scaler(steps: int, note: Note) -> None:
    model, scaler = nn.Linear(64, 64), torch.GradScaler("cpu")
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), **METHOD)
    for batch in torch.randn(steps, 8, 64) + dist.get_rank():
        optimizer.zero_grad()
        scaler.scale(model(batch).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()
        note(optimizer)


def in_lightning(steps: int, note: Note) -> None:
    average = decentral.lightning.Average(**METHOD)

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = nn.Linear(64, 64)

        def training_step(self, batch: Any, _: int) -> torch.Tensor:
            return self.layer(batch).square().mean()

        def on_train_batch_end(self, *_: Any) -> None:
            note(average.optimizer)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters())

    options: dict[str, Any] = {"accelerator": "cpu", "strategy": "ddp", "devices": 1}
    options |= {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    trainer = lightning.Trainer(num_nodes=2, max_steps=steps, callbacks=[average], **options)
    data: Any = torch.randn(16 * steps, 64)
    trainer.fit(Module(), torch.utils.data.DataLoader(data, 8))


def in_trl(kind: str, folder: Path, steps: int, note: Note) -> None:
    class Noting(TrainerCallback):
        def on_step_end(self, *_: Any, **others: Any) -> None:
            note(others["optimizer"].optimizer)

    words = (folder / "text").read_text().split()
    texts = [" ".join(words[start : start + 8]) for start in range(600)]
    data = {"text": texts}
    if kind == "DPO":
        data = {"prompt": texts[:200], "chosen": texts[200:400], "rejected": texts[400:]}
    options = {"max_steps": steps, "logging_strategy": "no", "per_device_train_batch_size": 2}
    options |= {"save_strategy": "no", "use_cpu": True, "bf16": False, "disable_tqdm": True}
    trainer = getattr(trl, f"{kind}Trainer")(
        str(folder / "base"),
        args=getattr(trl, f"{kind}Config")(str(folder), report_to="none", **options),
        train_dataset=datasets.Dataset.from_dict(data),
        peft_config=LoraConfig(r=8),
        callbacks=[decentral.hf.Average(**METHOD), Noting()],
    )
    trainer.remove_callback(PrinterCallback)
    trainer.train()


if __name__ == "__main__":
    typer.run(main)
