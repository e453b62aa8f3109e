"""Which settings of AdamW let Gossip-PGA train a language model with 4,096 words as well as DDP?

    python -m benchmarks.methods.vocabulary --books books.jsonl \
        --out benchmarks/results/methods/vocabulary.json

common/books.py builds the file. Runs that are already in the result are not repeated. The
stored result also has the runs with which the rows were tuned, by the first seed's validation loss.
"""

from functools import cache
from pathlib import Path
from statistics import fmean
from typing import Annotated, Any, NamedTuple

import torch
import typer
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out
from benchmarks.common.words import CONTEXT, VOCABULARY, word_passages
from decentral.algorithms import Algorithm, Averaging
from decentral.algorithms.rules.adapt_then_combine import AdaptThenCombine
from decentral.algorithms.schedules import Every
from decentral.tasks.text import GPT, next_character_loss
from decentral.training.replica import Replica

DDP, PGA = "DDP", "Gossip-PGA"
METHODS = {
    DDP: {"name": "parallel_sgd"},
    PGA: {"name": "gossip_pga", "period": 8},
    "period 1": {"name": "local_sgd", "period": 1},
    "shared moment": {"name": f"{__name__}:with_shared_moment", "period": 8, "every": 32},
}
FIRST_RANKS = (64, 512)  # of the second and third band of words, by frequency


class Run(NamedTuple):
    """The settings of a run. `tokens` is a worker's batch, and the defaults are a usual recipe."""

    method: str
    workers: int
    tokens: int
    steps: int
    lr: float
    beta1: float = 0.9
    beta2: float = 0.95
    eps: float = 1e-8
    weight_decay: float = 0.1
    embedding_lr: float | None = None
    seed: int = 0


TUNED_PGA = (
    Run(PGA, 8, 64, 800, 0.002, beta2=0.999, eps=3e-4, embedding_lr=0.08),
    Run(PGA, 8, 512, 300, 0.0025, beta2=0.999, embedding_lr=0.12),
    Run(PGA, 4, 64, 800, 0.002, beta2=0.999, eps=3e-4, embedding_lr=0.08),
    Run(PGA, 4, 512, 300, 0.002, beta2=0.999, embedding_lr=0.1),
)
ROWS = (
    *(Run(DDP, workers, 64, 800, 0.005) for workers in (8, 4)),
    *(Run(DDP, workers, 512, 300, 0.01) for workers in (8, 4)),
    *(Run(PGA, workers, 64, 800, 0.01) for workers in (8, 4)),
    *(Run(PGA, workers, 512, 300, 0.01) for workers in (8, 4)),
    Run(DDP, 8, 64, 800, 0.0008, beta2=0.999, embedding_lr=0.035),
    Run(DDP, 8, 512, 300, 0.002, beta2=0.999, embedding_lr=0.06),
    Run(DDP, 4, 64, 800, 0.001, beta2=0.999, embedding_lr=0.05),
    Run(DDP, 4, 512, 300, 0.001, beta2=0.999, embedding_lr=0.06),
    *TUNED_PGA,
)
ROWS_OF_ONE_SEED = (
    Run("period 1", 8, 64, 800, 0.01),
    Run(PGA, 8, 64, 800, 0.015, beta2=0.999, eps=3e-4),
    Run(PGA, 8, 512, 300, 0.03, beta2=0.999, eps=3e-4),
    Run("shared moment", 8, 64, 800, 0.002, beta2=0.999, embedding_lr=0.08),
    *(run._replace(steps=round(1.15 * run.steps)) for run in TUNED_PGA),
    TUNED_PGA[0]._replace(steps=1200),
)


class SharedMoment(AdaptThenCombine):
    """Gossip-PGA in which all workers also average Adam's second moment every `every` steps."""

    plain_average = False

    def __init__(self, every: int):
        self.every = every

    def step(self, replica: Replica) -> None:
        super().step(replica)
        if (replica.step + 1) % self.every == 0:
            # A step rule has no public access to the optimizer's state.
            for state in replica._local_optimizer.optimizer.state.values():
                replica.mean_(state["exp_avg_sq"])


def with_shared_moment(period: int, every: int) -> Algorithm:
    return Algorithm(SharedMoment(every), Averaging.NEIGHBOURS, Every(period))


passages = cache(word_passages)


def task(workers: int, seed: int, books: str) -> "decentral.Task":
    torch.manual_seed(seed)
    model = GPT(CONTEXT, VOCABULARY, width=64, layers=2, heads=2)
    for layer in model.modules():
        if isinstance(layer, nn.Linear):
            layer.reset_parameters()  # GPT-2's initial weights suit a width of 768
    return decentral.Task(model, next_character_loss, passages(Path(books))["train"])


@torch.no_grad()
def token_losses(model: nn.Module, x: Tensor, y: Tensor) -> Tensor:
    """Return the loss of each target, [N * CONTEXT]."""
    batches = zip(x.split(16), y.split(16), strict=True)
    return torch.cat(
        [cross_entropy(model(a).flatten(0, 1), b.flatten(), reduction="none") for a, b in batches]
    )


def simulate(run: Run, books: Path) -> dict[str, Any]:
    """Return the validation loss, the test loss, its mean in each band of words, and the bytes."""
    optimizer = {"name": "adamw", "lr": run.lr, "betas": [run.beta1, run.beta2], "eps": run.eps}
    optimizer["weight_decay"] = run.weight_decay
    if run.embedding_lr is not None:
        optimizer["param_groups"] = {"embedding": {"params": "characters", "lr": run.embedding_lr}}
    algorithm = METHODS[run.method]
    gossips = algorithm["name"] not in ("parallel_sgd", "local_sgd")
    result = decentral.run(
        {
            "workers": run.workers,
            "steps": run.steps,
            "seed": run.seed,
            "task": {"name": task, "books": str(books), "batch_size": run.tokens // CONTEXT},
            "algorithm": algorithm,
            "topology": "one_peer_exponential" if gossips else None,
            "optimizer": optimizer,
            "gradient": {"clip_norm": 1.0},
            "lr_schedule": {"name": "linear_to_zero", "warmup_ratio": 0.1},
            "network": {"compute_ms": 1},
            "record": {"every": run.steps, "train_samples": 1},
        }
    )
    model, sets = result.model.eval(), passages(books)
    test = token_losses(model, *sets["test"])
    bands = torch.bucketize(sets["test"][1].flatten(), torch.tensor(FIRST_RANKS), right=True)
    return {
        "validation": token_losses(model, *sets["validation"]).mean().item(),
        "test": test.mean().item(),
        "bands": [test[bands == band].mean().item() for band in range(len(FIRST_RANKS) + 1)],
        "bytes_sent": int(result.metrics.bytes_sent.iloc[-1]),
    }


def main(
    books: Annotated[Path, typer.Option(help="A JSON file with a book on each line.")],
    seeds: Annotated[int, typer.Option(min=1)] = 3,
    steps: Annotated[int | None, typer.Option(min=1, help="Replaces each run's steps.")] = None,
    out: Out = None,
) -> None:
    """Simulate each row, and print its mean test loss, in all and for each band of words."""
    done = machine.FinishedRuns("vocabulary", {"steps": steps}, out)

    def result_of(run: Run) -> dict[str, Any]:
        keys = run._asdict().items()
        if not any(keys <= each.items() for each in done.runs):
            done.add(run._asdict() | simulate(run, books))
        return next(each for each in done.runs if keys <= each.items())

    for row in (*ROWS, *ROWS_OF_ONE_SEED):
        count = seeds if row in ROWS else 1
        row = row._replace(steps=steps or row.steps)
        results = [result_of(row._replace(seed=seed)) for seed in range(count)]
        bands = map(fmean, zip(*(each["bands"] for each in results), strict=True))
        loss = fmean(each["test"] for each in results)
        print(row, f"{loss:.3f}", *(f"{band:.2f}" for band in bands))


if __name__ == "__main__":
    typer.run(main)
