"""Does decentral work on your GPUs? Run this first on a machine with 2, 4 or 8 of them.

    pip install 'transformers[torch]>=5.0'
    python -m benchmarks.correctness.on_gpus

It takes at most 10 minutes, and prints a table to paste into an issue. Each check runs in processes
of its own, so an error or a hang in one of them leaves the others alone. Without GPUs, all checks
run on CPUs over gloo, with small models.
"""

import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import psutil
import torch
import torch.distributed as dist
import typer
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import decentral
from benchmarks.common import machine

ROOT = Path(__file__).parents[2]
TORCHRUN = "-m", "torch.distributed.run", "--standalone", "--nproc_per_node"
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
RESULT = "result of the check: "  # starts the line that a check prints
KILLED = 1, 30  # the worker, and its step
STEPS = 2000


class Seen(NamedTuple):
    """holds: None if the check only measures something, or cannot be made here."""

    holds: bool | None
    text: str


class Check(NamedTuple):
    """run: on each of so many processes if `uses_torchrun`, or in one."""

    what: str
    run: Callable[[int], Seen]
    gpus: int = 2
    uses_torchrun: bool = True


# Each on all processes of torchrun.


def same_as_gloo(n: int) -> Seen:
    """The largest difference between models that NCCL and gloo have averaged."""
    largest = torch.zeros(1, device=DEVICE)
    for method, options in (
        ("gossip_pga", {"topology": "ring", "period": 4}),
        ("gossip_pga", {"topology": "ring", "period": 4, "bits": 2, "overlap": True}),
        ("local_sgd", {"period": 4, "overlap": True}),
        ("diloco", {"period": 4}),
        ("diloco", {"period": 4, "bits": 4}),
    ):
        ends = []
        for group in (dist.group.WORLD, dist.new_group(backend="gloo")):
            torch.manual_seed(0)
            model = nn.Sequential(nn.Linear(32, 64), nn.Tanh(), nn.Linear(64, 8)).to(DEVICE)
            model.double()
            bare = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
            optimizer = decentral.wrap(model, bare, method, mesh=group, **options)
            draws = torch.Generator().manual_seed(dist.get_rank())
            for _ in range(18):
                x = torch.randn(16, 32, generator=draws, dtype=torch.float64).to(DEVICE)
                optimizer.zero_grad()
                model(x).square().mean().backward()
                optimizer.step()
            ends.append(torch.cat([p.detach().flatten() for p in model.parameters()]))
            optimizer.average()  # ends the exchange in flight
        largest = torch.maximum(largest, (ends[0] - ends[1]).abs().max().float())
    dist.all_reduce(largest, dist.ReduceOp.MAX)
    return Seen(float(largest) < 1e-6, f"largest difference {float(largest):.0e}")


def quantized_gradients(n: int) -> Seen:
    """Check `compress_gradients` against the exact mean, and time it beside DDP.

    Each process is a machine of its own, and then pairs of processes are one.
    """
    size, batch, width = (224, 64, 64) if DEVICE == "cuda" else (32, 2, 8)
    x, y = torch.randn(batch, 3, size, size, device=DEVICE), torch.arange(batch, device=DEVICE)
    rank, gradients, times = dist.get_rank(), [], []
    for label in (None, rank, rank // 2 if n > 2 else rank):
        torch.manual_seed(0)
        model = DistributedDataParallel(resnet50(width).to(DEVICE))
        if label is not None:
            decentral.compress_gradients(model, bits=2, machine=label)
        optimizer, taken = torch.optim.SGD(model.parameters(), lr=0), []
        for _ in range(20 if DEVICE == "cuda" else 3):
            began = time.perf_counter()
            take_step(model, optimizer, x, y)
            synchronize()
            taken.append(time.perf_counter() - began)
        times.append(statistics.median(taken) * 1000)
        gradients.append(torch.cat([p.grad.flatten() for p in model.parameters()]))
    exact, *quantized = gradients
    error = max(float((each - exact).square().sum() / exact.square().sum()) for each in quantized)
    highest, lowest = torch.stack(quantized), torch.stack(quantized)
    dist.all_reduce(highest, dist.ReduceOp.MAX)
    dist.all_reduce(lowest, dist.ReduceOp.MIN)
    are_equal = torch.equal(highest, lowest)
    text = (
        f"{'equal' if are_equal else 'different'} on all processes, relative squared error"
        f" {error:.2f}; a step of ResNet-50 takes {times[1]:.1f} ms, with DDP {times[0]:.1f} ms"
    )
    return Seen(are_equal and 0 < error < 0.5, text)


def outer_models_on_the_host(n: int) -> Seen:
    """Memory that `state_dict` and `save` take on the GPU, with FSDP and outer_device="cpu"."""
    mesh = init_device_mesh(DEVICE, (2, n // 2), mesh_dim_names=("worker", "shard"))
    width = 8192 if DEVICE == "cuda" else 64
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(4))).to(DEVICE)
    fully_shard(model, mesh=mesh["shard"])
    bare = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = decentral.wrap(model, bare, "diloco", period=2, outer_device="cpu")
    for _ in range(2):
        model(torch.randn(1, width, device=DEVICE)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    before = torch.cuda.memory_allocated() if DEVICE == "cuda" else 0
    if DEVICE == "cuda":
        torch.cuda.reset_peak_memory_stats()
    optimizer.state_dict()
    folder = [tempfile.mkdtemp()]
    dist.broadcast_object_list(folder, device=torch.device(DEVICE))
    decentral.save(f"{folder[0]}/checkpoint", model, optimizer).result()
    if DEVICE == "cpu":
        return Seen(None, "both work; their memory needs a GPU")
    taken = torch.cuda.max_memory_allocated() - before
    copies = taken / (4 * 4 * width**2 / (n // 2))
    return Seen(copies < 0.5, f"they take {copies:.2f} copies of the model on the GPU")


def time_of_a_step(n: int) -> Seen:
    """Time a ResNet-50 step in turns: bare, with gossip, and with bits and overlap."""
    size, batch, width = (224, 64, 64) if DEVICE == "cuda" else (32, 2, 8)
    x, y = torch.randn(batch, 3, size, size, device=DEVICE), torch.arange(batch, device=DEVICE)
    steps = []
    both = {"name": "gossip_pga", "period": 8, "bits": 2, "overlap": True}
    for method in (None, "gossip_sgd", both):
        model = resnet50(width).to(DEVICE)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
        if method is not None:
            optimizer = decentral.wrap(model, optimizer, method, topology="ring")
        steps.append(partial(take_step, model, optimizer, x, y))
    rounds = []
    for _ in range(6):
        times = []
        for step in steps:
            synchronize()
            began = time.perf_counter()
            for _ in range(10 if DEVICE == "cuda" else 1):
                step()
            synchronize()
            times.append((time.perf_counter() - began) * (100 if DEVICE == "cuda" else 1000))
        rounds.append(times)
    bare, gossip, overlapped = (statistics.median(times) for times in zip(*rounds[1:], strict=True))
    text = f"bare {bare:.1f} ms, with gossip {gossip:.1f} ms"
    return Seen(None, f"{text}, Gossip-PGA with 2 bits and overlap {overlapped:.1f} ms")


def take_step(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    with torch.autocast(DEVICE, torch.bfloat16):
        loss = nn.functional.cross_entropy(model(x), y)
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


def synchronize() -> None:
    if DEVICE == "cuda":
        torch.cuda.synchronize()


def slow_worker_rests(n: int) -> Seen:
    """With pace="by_speed", a worker that is three times slower trains in fewer steps."""
    model = nn.Linear(64, 1).to(DEVICE)
    bare = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = decentral.wrap(model, bare, "local_sgd", period=10, pace="by_speed")
    trained, rank = torch.zeros(n, device=DEVICE), dist.get_rank()
    for _ in range(100):
        if not optimizer.rests():
            time.sleep(0.03 if rank == 1 else 0.01)
            model(torch.randn(4, 64, device=DEVICE)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            trained[rank] += 1
    dist.all_reduce(trained)
    slow, fast = trained[1].item(), trained[0].item()
    text = f"the slow worker trained in {slow:.0f} of {optimizer.steps} steps, others in {fast:.0f}"
    return Seen(slow < 0.6 * fast, text)


# Each in one process.


def pretraining(n: int) -> Seen:
    """examples/pretrain.py with two workers, each of which shares its model by FSDP."""
    with tempfile.TemporaryDirectory() as folder:
        text = Path(folder, "book.txt")
        text.write_text("".join(path.read_text() for path in sorted(ROOT.glob("docs/*.md"))))
        command = [sys.executable, *TORCHRUN, str(n), str(ROOT / "examples" / "pretrain.py")]
        options = ["--workers", "2", "--steps", "60", "--out", f"{folder}/checkpoint"]
        done = subprocess.run([*command, str(text), *options], stdout=subprocess.PIPE, text=True)
    found = [line for line in done.stdout.splitlines() if line.startswith("perplexity")]
    if done.returncode or not found:
        return Seen(False, "it failed; see above")
    perplexity = float(found[0].split()[1])
    return Seen(perplexity < 100, f"two workers of {n // 2} processes: {found[0]}")


def lost_in_a_run(n: int) -> Seen:
    """`decentral run`, in which a worker is killed."""
    killed: list[int] = []

    def kill(progress: decentral.Progress) -> None:
        if not killed:
            killed.append(min(actors()))
            os.kill(killed[0], signal.SIGKILL)

    config = {
        "workers": n,
        "steps": 300,
        "engine": "ray",
        "task": {"name": "digits", "model": {"name": "mlp", "hidden": [64]}},
        "optimizer": {"name": "sgd", "lr": 0.1},
        "algorithm": {"name": "gossip_pga", "period": 5},
        "topology": {"name": "ring"},
        "ray": {"gpus_per_worker": int(DEVICE == "cuda")},
    }
    summary = decentral.run(config, callbacks=[kill]).summary
    pauses = [failure["recovery_s"] for failure in summary["failures"]]
    holds = len(pauses) == 1 and summary["final"]["step"] == config["steps"]
    text = f"the others trained on after {sum(pauses):.1f} s, to step {summary['final']['step']}"
    return Seen(holds, text)


def lost_in_a_loop(n: int) -> Seen:
    """`launch`, in which a worker is killed and replaced. The outer models are on the host."""
    with tempfile.TemporaryDirectory() as folder:
        loop = partial(loop_with_a_loss, killed=f"{folder}/killed")
        ends = decentral.launch(loop, n, gpus_per_worker=int(DEVICE == "cuda"))
        was_killed = Path(folder, "killed").exists()
    text = f"{len(ends)} workers have finished {min(ends)} steps"
    return Seen(was_killed and ends == [STEPS] * n, text)


def loop_with_a_loss(worker: Any, killed: str) -> int:
    """What each worker runs. Returns the steps that it has seen."""
    model = nn.Linear(64, 1).to(worker.device)
    bare = torch.optim.SGD(model.parameters(), lr=0.01)
    optimizer = decentral.wrap(model, bare, "diloco", period=5, outer_device="cpu")
    for step, number in worker.steps(int, STEPS):
        time.sleep(0.02)  # the run must not end before the new worker has started
        if (worker.number, step) == KILLED and not os.path.exists(killed):
            Path(killed).touch()
            os.kill(os.getpid(), signal.SIGKILL)
        draws = torch.Generator().manual_seed(number)
        x = torch.randn(4, 64, generator=draws).to(worker.device)
        model(x).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return optimizer.steps


class Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int):
        super().__init__()
        self.body = nn.Sequential(
            *convolution(inputs, width, 1),
            nn.ReLU(),
            *convolution(width, width, 3, stride),
            nn.ReLU(),
            *convolution(width, 4 * width, 1),
        )
        self.short = nn.Sequential(*convolution(inputs, 4 * width, 1, stride))

    def forward(self, x: Tensor) -> Tensor:
        return (self.body(x) + self.short(x)).relu()


def convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> list[nn.Module]:
    own = nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False)
    return [own, nn.BatchNorm2d(outputs)]


def resnet50(width: int) -> nn.Module:
    """ResNet-50 if `width` is 64, but for a convolution on each way around a block."""
    layers, inputs = [*convolution(3, width, 7, 2), nn.ReLU(), nn.MaxPool2d(3, 2, 1)], width
    for stage, blocks in enumerate((3, 4, 6, 3)):
        for block in range(blocks):
            layers.append(Bottleneck(inputs, width * 2**stage, 2 if stage and not block else 1))
            inputs = 4 * width * 2**stage
    return nn.Sequential(*layers, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000))


CHECKS = {
    "gloo": Check("`wrap` trains the same over NCCL and gloo", same_as_gloo),
    "hook": Check("`compress_gradients` gives all the same mean", quantized_gradients),
    "step": Check("A step of ResNet-50", time_of_a_step),
    "pace": Check('`pace="by_speed"`', slow_worker_rests),
    "memory": Check('`state_dict` and `save` with `outer_device="cpu"`', outer_models_on_the_host),
    "run": Check("`decentral run` survives a killed worker", lost_in_a_run, uses_torchrun=False),
    "launch": Check("`launch` replaces a killed worker", lost_in_a_loop, uses_torchrun=False),
    "pretrain": Check("FSDP inside two workers", pretraining, gpus=4, uses_torchrun=False),
}


def run_check(name: str, n: int) -> None:
    """What the processes of a check do: they print the result."""
    check = CHECKS[name]
    if not check.uses_torchrun:
        print(RESULT + json.dumps(check.run(n)), flush=True)
        return
    if DEVICE == "cuda":
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl" if DEVICE == "cuda" else "gloo")
    torch.manual_seed(dist.get_rank())  # each worker needs data of its own
    seen = check.run(n)
    if dist.get_rank() == 0:
        print(RESULT + json.dumps(seen), flush=True)
    dist.destroy_process_group()


def result_of(name: str, n: int, seconds: float) -> Seen:
    """Run a check in processes of its own, for at most so many seconds."""
    launcher = [*TORCHRUN, str(n)] if CHECKS[name].uses_torchrun else []
    command = [
        sys.executable,
        *launcher,
        "-m",
        __spec__.name,
        "--processes",
        str(n),
        "--check",
        name,
    ]
    started = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, start_new_session=True)
    try:
        printed, _ = started.communicate(timeout=seconds)
    except subprocess.TimeoutExpired:
        os.killpg(started.pid, signal.SIGKILL)
        started.communicate()
        return Seen(False, f"not finished after {seconds:.0f} s")
    found = [line for line in printed.splitlines() if line.startswith(RESULT)]
    if started.returncode or not found:
        return Seen(False, "it failed; see above")
    return Seen(*json.loads(found[-1].removeprefix(RESULT)))


def main(
    processes: Annotated[int | None, typer.Option(help="One for each GPU, or 4.")] = None,
    only: Annotated[list[str] | None, typer.Option(help=f"Of {', '.join(CHECKS)}")] = None,
    seconds: Annotated[float, typer.Option(help="For all checks together.")] = 600,
    out: Annotated[Path | None, typer.Option(help="Write the results there, as JSON.")] = None,
    check: Annotated[str | None, typer.Option(hidden=True)] = None,
) -> None:
    """Run the checks, and print the table."""
    n = processes or torch.cuda.device_count() or 4
    if check is not None:
        run_check(check, n)
        return
    load, began, rows = os.getloadavg()[0], time.monotonic(), []
    for name in only or CHECKS:
        started, what = time.monotonic(), CHECKS[name].what
        left = seconds - (started - began)
        if n < CHECKS[name].gpus:
            seen = Seen(None, f"needs {CHECKS[name].gpus} GPUs")
        elif left < 10:
            seen = Seen(None, "no time was left")
        else:
            seen = result_of(name, n, min(left, seconds / 3))
        taken = time.monotonic() - started
        rows.append({"check": name, "what": what, **seen._asdict(), "seconds": taken})
        print(f"{what}: {seen.text}", flush=True)
    gpus = [torch.cuda.get_device_name(gpu) for gpu in range(torch.cuda.device_count())]
    nccl = ".".join(map(str, torch.cuda.nccl.version())) if gpus else None
    about = machine.describe(load) | {"gpus": gpus, "nccl": nccl}
    where = f"{len(gpus)} x {gpus[0]}, NCCL {nccl}" if gpus else f"{n} processes without GPUs, gloo"
    print(f"\n{where}, torch {torch.__version__}, decentral {decentral.__version__}\n")
    print("| check | holds | seen | seconds |\n|---|---|---|---|")
    for row in rows:
        holds = {True: "yes", False: "**no**", None: ""}[row["holds"]]
        print(f"| {row['what']} | {holds} | {row['text']} | {row['seconds']:.0f} |")
    if out is not None:
        settings = {"processes": n, "device": DEVICE}
        result = {"benchmark": "on_gpus", "settings": settings, "checks": rows, "machine": about}
        machine.write(result, out)


def actors() -> list[int]:
    """Return the process ids of the workers that descend from this process."""
    found = []
    for process in psutil.Process().children(recursive=True):
        try:
            if process.cmdline()[:1] and process.cmdline()[0].startswith("ray::Process"):
                found.append(process.pid)
        except psutil.Error:
            continue
    return sorted(found)


if __name__ == "__main__":
    typer.run(main)
