"""How much faster is the simulator than a plain loop, on users' own models?

Both run gossip SGD with momentum on a ring, with batches of 16, and may use all cores. The loop has
one model and one optimizer for each worker. They take turns, and a ratio is the median over rounds.
The simulator's start is not timed. programs.py has the models.

    python -m benchmarks.simulator own_models --out benchmarks/results/simulator/own_models.json
"""

import copy
import statistics
from collections.abc import Callable
from typing import Annotated, Any

import torch
import typer
from torch.utils.data import DataLoader, TensorDataset, default_collate

import decentral
from benchmarks.common.driver import Models, Report, Rounds, Workers, console
from benchmarks.common.timing import median_ratio, timed
from benchmarks.simulator.programs import OTHERS, SAMPLES, TUNED, Program

BATCH = 16
SGD: dict[str, Any] = {"lr": 0.01, "momentum": 0.9}
PARTS = 5  # of a turn, whose median counts


def run(
    workers: Workers = None,
    models: Models = None,
    rounds: Rounds = 3,
    seconds: Annotated[float, typer.Option(min=0, help="Time of one turn of the loop.")] = 2,
) -> Report:
    """Compare a simulated step with a plain loop over the workers' models.

    The defaults are all 15 models, with 16 and 64 workers.
    """
    programs = TUNED | OTHERS
    rows: list[dict[str, Any]] = []
    for n in workers or [16, 64]:
        ratios = {}
        for name in models or programs:
            torch.manual_seed(0)
            row = {"model": name, "workers": n} | measure(programs[name](), n, rounds, seconds)
            console.print(
                f"{n} workers, {name:16} simulator {row['step_ms']:7.2f} ms, "
                f"loop {row['loop_ms']:7.2f} ms, ratio {row['ratio']:5.2f}"
            )
            rows.append(row)
            ratios[name] = row["ratio"]
        for title, group in ("tuned", TUNED), ("other", OTHERS):
            if found := [ratios[name] for name in group if name in ratios]:
                mean = statistics.geometric_mean(found)
                console.print(f"geometric mean of {len(found)} {title} models: {mean:.2f}")
    settings = {"rounds": rounds, "seconds": seconds, "batch": BATCH, "optimizer": SGD}
    return Report({"settings": settings, "sizes": rows})


def measure(program: Program, n: int, rounds: int, seconds: float) -> dict[str, float]:
    step = plain_loop(program, n)
    step()
    steps = max(2, round(seconds / PARTS / timed(step).wall_s))
    loop_s, simulated_s = [], []
    for _ in range(rounds):
        loop_s.append(statistics.median(timed(step, steps).wall_s for _ in range(PARTS)))
        simulated_s.append(simulated_step_s(program, n, 2 * steps))
    return {
        "step_ms": statistics.median(simulated_s) * 1e3,
        "loop_ms": statistics.median(loop_s) * 1e3,
        "ratio": median_ratio(loop_s, simulated_s),
    }


def plain_loop(program: Program, n: int) -> Callable[[], None]:
    """Return a function that takes one step of all workers, in plain PyTorch."""
    models = [copy.deepcopy(program.model) for _ in range(n)]
    optimizers = [torch.optim.SGD(model.parameters(), **SGD) for model in models]

    def batch() -> Any:
        indices = torch.randint(SAMPLES, (BATCH,))
        if isinstance(program.data, TensorDataset) and program.collate is None:
            return program.data[indices]
        return (program.collate or default_collate)([program.data[i] for i in indices.tolist()])

    def step() -> None:
        for model, optimizer in zip(models, optimizers, strict=True):
            inputs, targets = batch()
            optimizer.zero_grad()
            program.loss(model(inputs), targets).backward()
            optimizer.step()
        with torch.no_grad():
            for copies in zip(*(model.parameters() for model in models), strict=True):
                x = torch.stack(copies)
                torch._foreach_copy_(copies, ((x + x.roll(1, 0) + x.roll(-1, 0)) / 3).unbind())

    return step


def simulated_step_s(program: Program, n: int, steps: int) -> float:
    """Return the seconds of a step, as the median over `PARTS` records of `steps` steps each."""
    loader = DataLoader(program.data, BATCH, shuffle=True, collate_fn=program.collate)
    result = decentral.run(
        {"workers": n, "algorithm": "gossip_sgd", "topology": "ring", "engine": "sim"},
        task=decentral.Task(program.model, program.loss, loader),
        optimizer={"name": "sgd"} | SGD,
        steps=(PARTS + 1) * steps,
        record={"every": steps},
        watcher=decentral.Watcher(),
    )
    return float(result.metrics.time_s.diff().median()) / steps
