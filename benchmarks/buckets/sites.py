"""What do slow lines, slow GPUs and failures cost sites that share a bucket?

Sites train a small GPT on the source code of Python's standard library, through an S3 server. Two
have lines with 50 Mbit/s and 100 ms, and one of them has NaN for a while. One is four times slower.
One is killed halfway, and another one joins then.

    python -m benchmarks.buckets.sites --out benchmarks/results/buckets/sites.json

The final loss is compared with that of DiLoCo with four workers, without faults and without a
bucket, after as many tokens. Time in `optimizer.step` counts as lost, but for that of the inner
optimizer. Sites sleep for most of a step, so that two cores carry all. Hosts are network namespaces
on this machine. Needs root, iproute2 and an S3 server: see tests/helpers/s3.py.
"""

import contextlib
import itertools
import math
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import numpy as np
import torch
import typer
from rich import box
from rich.console import Console
from rich.table import Table
from torch import Tensor, nn

import decentral
from benchmarks.common import machine, ranks
from benchmarks.common.ranks import distance
from decentral.tasks.text import GPT, next_character_loss
from decentral.wrapper import AveragingOptimizer
from decentral.wrapper.bucket.manifests import Contribution
from decentral.wrapper.bucket.overview import Overview
from tests.helpers import s3
from tests.helpers.processes import new_context, run_on_ranks

URL, SERVER = "s3://sites/run", "10.77.0.1"
WORKERS = 4  # at a time
CONTEXT, BATCH, LETTERS = 64, 4, 128
TOKENS = CONTEXT * BATCH  # of a step
HELD_OUT = 1024  # passages


class Site(NamedTuple):
    """host: 0 has the bucket. starts, ends, broken: when, as shares of the time of the trial."""

    host: int = 0
    slower: float = 1.0
    starts: float = 0.0
    ends: float = 1.0
    broken: tuple[float, float] = (0.0, 0.0)


SITES = {
    "far": Site(host=1),
    "far-nan": Site(host=2, broken=(0.3, 0.4)),
    "slow": Site(slower=4.0),
    "killed": Site(ends=0.5),
    "late": Site(starts=0.5),
}


def main(
    seconds: Annotated[float, typer.Option(min=1, help="That the sites train.")] = 180,
    step_ms: Annotated[float, typer.Option(min=0, help="Of a site that is not slow.")] = 250,
    period: Annotated[int, typer.Option(min=1, help="Steps in a round.")] = 20,
    grace: Annotated[float | None, typer.Option(min=0, help="Seconds, as in `Bucket`.")] = None,
    width: Annotated[int, typer.Option(min=4, help="Of the model.")] = 128,
    rate: Annotated[float, typer.Option(min=1, help="Mbit/s of the far sites.")] = 50,
    round_trip: Annotated[float, typer.Option(min=0, help="ms to the far sites.")] = 100,
    out: Annotated[Path | None, typer.Option(help="Write the figures there, as JSON.")] = None,
) -> None:
    """Train at sites with faults, and compare with DiLoCo without."""
    ranks.check_hosts()
    if (reason := s3.why_not()) is not None:
        typer.echo(f"no S3 server can be started here: {reason}", err=True)
        raise typer.Exit(1)
    load, start = os.getloadavg()[0], time.perf_counter()
    settings = Settings(seconds, step_ms / 1e3, period, grace, width)
    with distance.far_hosts(3, round_trip) as made:
        for host in (1, 2):
            made.set_rate(rate, host)
        found = run_trial(settings, made.names)
    same_tokens, same_rounds = found["tokens"] / (WORKERS * period * TOKENS), len(found["rounds"])
    ends = {math.floor(same_tokens), math.ceil(same_tokens), same_rounds}
    losses = run_on_ranks(WORKERS, train_together, settings, ends, timeout_s=3600)[0]
    found["without_faults"] = {
        "loss_after_as_many_tokens": float(np.interp(same_tokens, *zip(*losses, strict=True))),
        "loss_after_as_many_rounds": dict(losses)[same_rounds],
    }
    console = Console()
    show(found, console)
    if out is not None:
        result = {
            "benchmark": "sites",
            "settings": {"mbit": rate, "round_trip_ms": round_trip, **settings._asdict()},
            **found,
            "seconds": time.perf_counter() - start,
            "machine": machine.describe(load),
        }
        machine.write(result, out)
        console.print(f"written to {out}")


class Settings(NamedTuple):
    """What all sites have in common; see the options of the command."""

    seconds: float
    step_s: float
    period: int
    grace_s: float | None
    width: int


class Part:
    """Runs a function on a host, in a process of its own. The function gets a pipe to tell what it
    finds.

    environment: in which s3fs finds the bucket.
    """

    def __init__(
        self,
        host: str,
        environment: dict[str, str],
        function: Callable[..., None],
        *arguments: Any,
    ):
        context = new_context()
        self.pipe, theirs = context.Pipe()
        call = host, environment, function, theirs, *arguments
        self.process = context.Process(target=on_host, args=call)
        self.process.start()
        theirs.close()

    def last(self) -> Any:
        """What it has told last, when it has ended."""
        found = None
        with contextlib.suppress(EOFError):
            while True:
                found = self.pipe.recv()
        return found


def on_host(
    host: str, environment: dict[str, str], function: Callable[..., None], *arguments: Any
) -> None:
    os.environ.update(environment)
    distance.enter(host)
    function(*arguments)


def run_trial(settings: Settings, hosts: list[str]) -> dict[str, Any]:
    """Start the sites on their hosts, and see what they have done."""
    bucket = Part(hosts[0], {}, serve)
    found = bucket.pipe.recv()
    parts, began = dict[str, Part](), time.time()
    for moment in sorted({when for site in SITES.values() for when in (site.starts, site.ends)}):
        time.sleep(max(0.0, began + moment * settings.seconds - time.time()))
        for name in parts:
            if SITES[name].ends == moment < 1:
                parts[name].process.kill()
        new = {
            name: Part(hosts[site.host], found, train_at_site, settings, name)
            for name, site in SITES.items()
            if site.starts == moment
        }
        for part in new.values():
            part.pipe.recv()  # it has joined
        began = began if parts else time.time()
        for part in new.values():
            part.pipe.send(began)
        parts |= new
    told = {name: parts[name].last() for name in SITES}
    rounds, loss = Part(hosts[0], found, read, settings).last()
    bucket.pipe.send("end")
    return {
        "sites": [{"site": name, **told[name], **rounds_of(name, rounds)} for name in SITES],
        "rounds": [[each.site for each in contributions] for contributions in rounds],
        "tokens": sum(
            contribution.tokens for contributions in rounds for contribution in contributions
        ),
        "loss": loss,
    }


def serve(pipe: Connection) -> None:
    """Tell the environment in which the S3 server is found, and wait for the end."""
    with tempfile.TemporaryDirectory() as folder, s3.server(Path(folder), SERVER) as environment:
        pipe.send(environment)
        pipe.recv()


def read(pipe: Connection, settings: Settings) -> None:
    """Tell the closed rounds, and the loss of the model that the sites have in common."""
    rounds, (model, bare) = closed_rounds(), new_model(settings)
    with joined(settings, model, bare, "reader").averaged():
        pipe.send((rounds, held_out_loss(model)))


def closed_rounds() -> list[list[Contribution]]:
    overview = Overview(URL)
    overview.update()
    return [closed.counted for closed in overview.rounds[0] if closed]


def rounds_of(name: str, rounds: list[list[Contribution]]) -> dict[str, int]:
    """In how many a site took part. missed: between its first and last one."""
    numbers = [
        n for n, contributions in enumerate(rounds) if name in {c.site for c in contributions}
    ]
    between = numbers[-1] - numbers[0] + 1 if numbers else 0
    return {"rounds": len(numbers), "missed": between - len(numbers)}


def train_at_site(pipe: Connection, settings: Settings, name: str) -> None:
    """Train until the trial ends. Tells its figures now and then, as it may be killed."""
    site, number = SITES[name], [*SITES].index(name)
    model, bare = new_model(settings)
    inner: list[float] = []  # its sum: seconds in which the inner optimizer has worked
    bare.register_step_pre_hook(lambda *_: inner.append(-time.perf_counter()))
    bare.register_step_post_hook(lambda *_: inner.append(time.perf_counter()))
    start = time.perf_counter()
    optimizer = joined(settings, model, bare, name)
    joined_in_s = time.perf_counter() - start
    batches = passages(read_text(held_out=False), BATCH, number)
    pipe.send("joined")
    began, start, in_step = pipe.recv(), time.perf_counter(), 0.0
    for steps in itertools.count(1):
        due = time.perf_counter() + settings.step_s * site.slower
        now = (time.time() - began) / settings.seconds
        loss = loss_of(model, next(batches))
        optimizer.zero_grad()
        (loss * math.nan if site.broken[0] <= now < site.broken[1] else loss).backward()
        time.sleep(max(0.0, due - time.perf_counter()))
        called_at = time.perf_counter()
        optimizer.step(loss=loss, tokens=TOKENS)
        end = time.perf_counter()
        in_step += end - called_at
        if steps % 20 == 1 or now >= 1:
            share = 1 - (in_step - sum(inner)) / (end - start)
            pipe.send({"steps": steps, "computing": share, "joined_in_s": joined_in_s})
        if now >= 1:
            optimizer.close()
            return


def train_together(rank: int, settings: Settings, ends: set[int]) -> list[tuple[int, float]]:
    """DiLoCo without a bucket: the held-out loss after so many rounds."""
    model, bare = new_model(settings)
    optimizer = decentral.wrap(model, bare, "diloco", period=settings.period)
    batches, done, losses = passages(read_text(held_out=False), BATCH, rank), 0, []
    for end in sorted(ends):
        for _ in range((end - done) * settings.period):
            optimizer.zero_grad()
            loss_of(model, next(batches)).backward()
            optimizer.step()
        done = end
        losses.append((end, held_out_loss(model) if rank == 0 else math.nan))
    return losses


def new_model(settings: Settings) -> tuple[GPT, torch.optim.Optimizer]:
    """The same everywhere."""
    torch.manual_seed(0)
    torch.set_num_threads(1)
    model = GPT(CONTEXT, LETTERS, settings.width, layers=4, heads=4)
    return model, torch.optim.AdamW(model.parameters(), lr=2e-3)


def joined(
    settings: Settings, model: GPT, bare: torch.optim.Optimizer, name: str
) -> AveragingOptimizer:
    over = decentral.Bucket(URL, grace_s=settings.grace_s, site=name)
    return decentral.wrap(model, bare, "diloco", period=settings.period, over=over)


def read_text(held_out: bool) -> Tensor:
    """The letters of the standard library, as numbers. Every tenth file is held out."""
    files = sorted(Path(os.__file__).parent.glob("*.py"))
    chosen = [file for n, file in enumerate(files) if (n % 10 == 0) == held_out]
    letters = np.frombuffer(b"".join(file.read_bytes() for file in chosen), np.uint8)
    return torch.from_numpy(letters[letters < LETTERS].astype(np.int64))


def passages(text: Tensor, count: int, seed: int) -> Iterator[Tensor]:
    """Random ones, [count, CONTEXT + 1], without end."""
    draws = torch.Generator().manual_seed(seed)
    while True:
        starts = torch.randint(len(text) - CONTEXT, (count, 1), generator=draws)
        yield text[starts + torch.arange(CONTEXT + 1)]


def loss_of(model: nn.Module, passages: Tensor) -> Tensor:
    return next_character_loss(model(passages[:, :-1]), passages[:, 1:])


@torch.no_grad()
def held_out_loss(model: nn.Module) -> float:
    return loss_of(model, next(passages(read_text(held_out=True), HELD_OUT, seed=0))).item()


def show(found: dict[str, Any], console: Console) -> None:
    grid = Table(title=f"{len(found['rounds'])} rounds", box=box.SIMPLE_HEAD)
    for column in ("site", "steps", "time computing", "took part in", "missed", "joined in"):
        grid.add_column(column, justify="left" if column == "site" else "right")
    for row in found["sites"]:
        cells = f"{row['computing']:.1%}", str(row["rounds"]), str(row["missed"])
        grid.add_row(row["site"], str(row["steps"]), *cells, f"{row['joined_in_s']:.1f} s")
    console.print(grid)
    console.print(f"Held-out loss after {found['tokens']:,} tokens: {found['loss']:.4f}")
    for name, loss in found["without_faults"].items():
        difference = found["loss"] / loss - 1
        said = name.replace("_", " ")
        console.print(f"DiLoCo without faults, {said}: {loss:.4f}, so this is {difference:+.2%}")


if __name__ == "__main__":
    typer.run(main)
