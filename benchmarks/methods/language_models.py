"""Which method with little communication trains small language models best, with equal tokens?

    python -m benchmarks.methods.language_models --texts books.jsonl \
        --out benchmarks/results/methods/language_models.json

benchmarks/common/books.py builds books.jsonl. The eight authors with the most text are used.

Every run trains the same small GPT on 20 tokens for each parameter, counted over all workers. The
batch of a step is also the same over all workers, so more workers have smaller batches. The table
shows the loss of the workers' averaged model on passages that nobody trained on.

Only learning rates are tuned: those of parallel_sgd and diloco, for each optimizer, with 8 workers
and one seed, on other held-out passages. The other methods use the one of diloco. Outer learning
rates and momenta are those of the papers. Papers take an outer step every 30 to 500 steps. These
runs are short, so they take one every 32 steps: about 51 outer steps.

Each run is saved when it ends, and the same command trains those that are missing.
"""

import functools
import hashlib
import itertools
import json
import random
import time
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from tokenizers import Tokenizer, models, pre_tokenizers, trainers
from torch import Tensor

import decentral
from benchmarks.common import machine
from decentral.tasks import seeded
from decentral.tasks.text import GPT, next_character_loss

AUTHORS, PASSAGES = 8, 1000  # the text of an author is cut into so many passages
HELD_OUT = 5  # passages of each author for the test, and as many to choose learning rates
CHARACTERS = 1_000_000  # of each author to train on, at most; a run of width 48 reads half
VOCABULARY, CONTEXT, LAYERS = 512, 64, 2
BATCH = 16  # samples in a step of all workers
TOKENS_PER_PARAMETER, PERIOD = 20, 32
RATES = (2e-3, 4e-3, 8e-3)
MILDER = "diloco, momentum 0.8"  # instead of 0.9; only with 8 workers


def methods(period: int) -> dict[str, dict[str, Any]]:
    """The keys of the config for each row of the table."""
    streaming = {"name": "streaming_diloco", "period": period}
    rows: dict[str, dict[str, Any]] = {
        "parallel_sgd": {"algorithm": {"name": "parallel_sgd"}},
        "diloco": {"algorithm": {"name": "diloco", "period": period}},
        MILDER: {"algorithm": {"name": "diloco", "period": period, "momentum": 0.8}},
        "isoloco": {"algorithm": {"name": "isoloco", "period": period}},
        "streaming_diloco": {"algorithm": streaming},
        "streaming_diloco, 4 bits": {"algorithm": streaming | {"wire": {"name": "int4"}}},
        "sparseloco": {"algorithm": {"name": "sparseloco", "period": period}},
    }
    for name in ("noloco", "gasloc"):
        for partners, topology in (("fixed", "ring"), ("new", "random_matchings")):
            rows[f"{name}, {partners} partners"] = {
                "algorithm": {"name": name, "period": period},
                "topology": {"name": topology},
            }
    return rows


class Cell(NamedTuple):
    """A cell of the table. by_author: each worker has the texts of one author."""

    method: str
    muon: bool = False
    workers: int = AUTHORS
    by_author: bool = False

    @property
    def tuned(self) -> "Cell":
        """The cell whose best learning rate this one uses."""
        return Cell("parallel_sgd" if self.method == "parallel_sgd" else "diloco", self.muon)


METHODS = list(methods(PERIOD))
MAIN = ("parallel_sgd", "diloco", "streaming_diloco, 4 bits", "noloco, new partners")
WITH_SEEDS = [Cell(method) for method in (*MAIN, MILDER)]  # the others have one seed
CELLS = [  # in the order of training
    *WITH_SEEDS,
    *(Cell(method) for method in METHODS if method not in (*MAIN, MILDER)),
    *(Cell(method, by_author=True) for method in MAIN),
    *(Cell(method, muon=True) for method in MAIN),
    *(Cell(m, workers=workers) for workers in (4, 2) for m in METHODS if m != MILDER),
]


@functools.cache
def read(file: str) -> dict[str, Tensor]:
    """Samples of CONTEXT + 1 tokens: `train` [authors, samples, tokens], `validation` and `test`
    [samples, tokens]."""
    texts: dict[str, str] = defaultdict(str)
    with open(file, encoding="utf-8") as lines:
        for book in map(json.loads, lines):
            texts[book["author"]] += book["text"]
    if len(texts) < AUTHORS:
        raise SystemExit(f"{file} has texts of {len(texts)} authors, but {AUTHORS} are needed")
    train, validation, test = [], [], []
    for text in sorted(texts.values(), key=len, reverse=True)[:AUTHORS]:
        size = -(-len(text) // PASSAGES)
        passages = [text[start : start + size] for start in range(0, len(text), size)]
        random.Random(0).shuffle(passages)
        test += passages[:HELD_OUT]
        validation += passages[HELD_OUT : 2 * HELD_OUT]
        train.append("".join(passages[2 * HELD_OUT :])[:CHARACTERS])

    tokenizer = Tokenizer(models.BPE())
    tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel()
    trainer = trainers.BpeTrainer(vocab_size=VOCABULARY, show_progress=False)
    tokenizer.train_from_iterator(train, trainer)

    def samples(texts: list[str]) -> Tensor:
        tokens = [token for text in tokenizer.encode_batch(texts) for token in text.ids]
        return torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT + 1).contiguous()

    authors = [samples([text]) for text in train]
    fewest = min(map(len, authors))
    return {
        "train": torch.stack([author[:fewest] for author in authors]),
        "validation": samples(validation),
        "test": samples(test),
    }


def gpt(width: int, seed: int, context: int = CONTEXT, vocabulary: int = VOCABULARY) -> GPT:
    with seeded(seed):
        model = GPT(context, vocabulary, width, LAYERS, heads=width // 16)
    for parameter in model.parameters():
        if parameter.dim() == 2:
            parameter.data *= 5  # GPT-2's initial values suit a width of 768, and are small here
    return model


def books(workers: int, seed: int, *, file: str, width: int, by_author: bool) -> decentral.Task:
    """The task: predict the next token."""
    train = read(file)["train"]
    x = train.flatten(0, 1)
    return decentral.Task(
        model=gpt(width, seed),
        loss=next_character_loss,
        train=(x[:, :-1], x[:, 1:]),
        shards=torch.arange(len(x)).split(train.shape[1]) if by_author else None,
    )


@torch.no_grad()
def loss_on(samples: Tensor, model: torch.nn.Module) -> float:
    """Mean loss of a token."""
    parts = samples.split(256)
    losses = [next_character_loss(model(part[:, :-1]), part[:, 1:]).item() for part in parts]
    return float(np.average(losses, weights=[len(part) for part in parts]))


def digest(tensors: Iterable[Tensor]) -> str:
    values = b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)
    return hashlib.sha256(values).hexdigest()[:16]


class Results(machine.FinishedRuns):
    """The finished runs, and what they say about a cell.

    cells: the planned ones, in the order of training. rates: the learning rates to choose from.
    """

    cells = CELLS
    rates: tuple[float, ...] = RATES

    def config(self, cell: Cell, lr: float, seed: int) -> dict[str, Any]:
        """The keys of the config that differ between runs. They identify a run."""
        adamw = {"name": "adamw", "lr": lr, "betas": [0.9, 0.99], "weight_decay": 0.1}
        # With this scale, Muon needs about the same learning rate as AdamW.
        muon = {"name": "muon", "lr": lr, "adjust_lr_fn": "match_rms_adamw"}
        return methods(self.settings["period"])[cell.method] | {
            "workers": cell.workers,
            "seed": seed,
            "optimizer": {"matrices": muon, "others": adamw} if cell.muon else adamw,
            "task.batch_size": BATCH // cell.workers,
            "task.by_author": cell.by_author,
        }

    def find(self, cell: Cell, lr: float, seed: int) -> dict[str, Any] | None:
        config = self.config(cell, lr, seed)
        return next((run for run in self.runs if run["config"] == config), None)

    def best_rate(self, cell: Cell) -> float | None:
        """The learning rate of a cell, or None before all have been tried."""
        runs = {lr: self.find(cell.tuned, lr, 0) for lr in self.rates}
        losses = {run["validation_loss"]: lr for lr, run in runs.items() if run is not None}
        return losses[min(losses)] if None not in runs.values() else None

    def losses(self, cell: Cell, seeds: int) -> list[float]:
        """The test losses of a cell: of the first seeds, as far as they have finished."""
        lr = self.best_rate(cell)
        runs = [self.find(cell, lr, seed) for seed in range(seeds)] if lr is not None else []
        return [run["test_loss"] for run in runs if run is not None]


def missing(results: Results, seeds: int) -> Iterator[tuple[Cell, float, int]]:
    """The runs that are to be trained: cell, learning rate and seed."""
    for seed in range(seeds):
        for cell in results.cells if seed == 0 else WITH_SEEDS:
            for lr in results.rates:
                if results.find(cell.tuned, lr, 0) is None:
                    yield cell.tuned, lr, 0
            lr = results.best_rate(cell)
            assert lr is not None, "all rates have been tried"
            if results.find(cell, lr, seed) is None:
                yield cell, lr, seed


def table_of(results: Results, seeds: int) -> Table:
    """Mean and deviation over seeds, and the difference to parallel_sgd with the same seeds."""
    table = Table(title="Test loss, and difference to parallel_sgd", box=box.SIMPLE)
    for name in ("method", "2 workers", "4 workers", "8 workers", "8, an author each"):
        table.add_column(name, no_wrap=True)
    for muon in (False, True):
        for method in METHODS:
            texts = []
            for workers, by_author in ((2, False), (4, False), (8, False), (8, True)):
                cell = Cell(method, muon, workers, by_author)
                planned = seeds if cell in WITH_SEEDS else 1 if cell in results.cells else 0
                losses = results.losses(cell, planned)
                reference = results.losses(cell._replace(method="parallel_sgd"), len(losses))
                text = f"{np.mean(losses):.3f}" if losses else ""
                if len(losses) > 1:
                    text += f" ± {np.std(losses, ddof=1):.3f}"
                if losses and len(losses) == len(reference) and method != "parallel_sgd":
                    text += f" {100 * (np.mean(losses) / np.mean(reference) - 1):+.1f}%"
                if len(losses) < planned:
                    text += f" ({planned - len(losses)} missing)"
                texts.append(text)
            if any(texts):
                table.add_row(f"{method}{', Muon' * muon}", *texts)
    return table


def main(
    texts: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    out: Annotated[Path | None, typer.Option(help="Keep the runs here, as JSON.")] = None,
    minutes: Annotated[float, typer.Option(help="Start no run after so many.")] = float("inf"),
    seeds: Annotated[int, typer.Option(help="Of the main methods, with 8 workers.")] = 3,
    width: Annotated[int, typer.Option(help="Of the model, a multiple of 16.")] = 48,
    lr: Annotated[
        float | None,
        typer.Option(help="Train only the main methods, with 8 workers and this learning rate."),
    ] = None,
    steps: Annotated[int | None, typer.Option(min=8, help="Of every run, for a try.")] = None,
    runs: Annotated[int | None, typer.Option(help="Train at most so many, for a try.")] = None,
) -> None:
    """Train the runs that are missing, and print the table."""
    started, file = time.perf_counter(), str(texts.resolve())
    data = read(file)
    initial = list(gpt(width, seed=0).parameters())
    parameters = sum(parameter.numel() for parameter in initial)
    if steps is None:
        tokens = TOKENS_PER_PARAMETER * parameters
        steps = PERIOD * round(tokens / (BATCH * CONTEXT * PERIOD))
    settings = {
        "texts": digest(data.values()),
        "initial_model": digest(initial),
        "parameters": parameters,
        "steps": steps,
        "tokens": steps * BATCH * CONTEXT,
        "period": min(PERIOD, steps),
        "lr_schedule": {"name": "cosine", "warmup": steps // 10, "T_max": steps - steps // 10},
    }
    common = {
        "steps": steps,
        "task": {"name": f"{__name__}:books", "file": file, "width": width},
        "lr_schedule": settings["lr_schedule"],
        "network": {"compute_ms": 1},  # measures no time
        "record": {"every": steps},
    }
    results = Results("language_models", settings, out)
    if lr is not None:
        results.cells, results.rates = WITH_SEEDS, (lr,)
    for cell, rate, seed in itertools.islice(missing(results, seeds), runs):
        if time.perf_counter() - started > 60 * minutes:
            break
        config, began = results.config(cell, rate, seed), time.perf_counter()
        model = decentral.run(common, **config).model
        run = {"method": cell.method, "config": config}
        run |= {f"{part}_loss": loss_on(data[part], model) for part in ("validation", "test")}
        results.add(run | {"seconds": time.perf_counter() - began})
        print(f"{cell}, lr {rate:g}, seed {seed}: {run['test_loss']:.3f}", flush=True)
    Console(width=120).print(table_of(results, seeds))


if __name__ == "__main__":
    typer.run(main)
