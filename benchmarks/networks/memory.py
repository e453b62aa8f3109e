"""How much memory do a worker and the driver need in each phase of a run, beside DDP?

    python -m benchmarks.networks.memory --out benchmarks/results/networks/memory.json

An MLP of four layers trains with AdamW on a tiny batch, so activations do not count. A figure is
the peak within a phase, in multiples of the model. On CPUs it is a process's resident memory, above
that of the same job with a tiny model. On the pretended GPU of tests/helpers/pretended_gpu.py it is
the size of the tensors on the device. Linux only. Eight workers need 10 GB.
"""

import json
import multiprocessing
import os
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import torch
import torch.distributed as dist
import typer
from torch import Tensor, nn

import decentral
from benchmarks.common import machine
from benchmarks.common.driver import Out, console
from decentral.engines.cluster.calls import training
from decentral.engines.cluster.engine import RayEngine
from decentral.engines.cluster.worker import ClusterWorker
from tests.helpers import pretended_gpu

TASK = "benchmarks.networks.memory:task"
LAYERS, DEEP_LAYERS, TINY_WIDTH = 4, 24, 32
STEPS, PERIOD = 4, 3  # so that the evaluation at the end must average different models
PHASES = ["start", "timing", "step", "evaluation", "checkpoint", "end", "resume", "replacement"]
# The methods whose calls begin a phase.
SHARED_PHASES = {"step_seconds": "timing", "run": "step", "evaluate": "evaluation"}
SHARED_PHASES |= {"save": "checkpoint", "load": "resume"}
WORKER_PHASES = SHARED_PHASES | {"average": "evaluation", "digests": "checkpoint"}
WORKER_PHASES |= {"model_for_driver": "end"}
DRIVER_PHASES = SHARED_PHASES | {"average_model": "end"}

Peaks = dict[str, dict[str, float]]  # by process ("worker" or "driver"), and then by phase


class Case(NamedTuple):
    """A job. Without `algorithm`, it uses DDP. If it `recovers`, it resumes and loses a worker."""

    algorithm: dict[str, Any] | None
    topology: str | None = None
    workers: int = 3
    on_gpu: bool = False
    recovers: bool = False
    bucket_views: bool = False  # DDP's `gradient_as_bucket_view`
    is_deep: bool = False  # whether the model has DEEP_LAYERS, and is sent early

    def shape(self, width: int) -> tuple[int, int]:
        """Return the layers and the width of a model with the size of LAYERS of `width`."""
        layers = DEEP_LAYERS if self.is_deep else LAYERS
        return layers, round(width * (LAYERS / layers) ** 0.5)


PGA = {"name": "gossip_pga", "period": PERIOD}
CASES = {
    "DDP": Case(None),
    "DDP, bucket views": Case(None, bucket_views=True),
    "complete, deep": Case(PGA, "complete", 4, is_deep=True),
    "Local SGD": Case({"name": "local_sgd", "period": PERIOD}),
    "ring": Case(PGA, "ring", recovers=True),
    "exponential": Case(PGA, "exponential", 8, recovers=True),
    "exponential, 4 bits": Case(PGA | {"bits": 4}, "exponential", 8),
    "ring, overlap": Case(PGA | {"overlap": True}, "ring"),
    "one peer, overlap": Case(PGA | {"overlap": True}, "one_peer_exponential", 4),
    "ring, GPU": Case(PGA, "ring", on_gpu=True, recovers=True),
    "exponential, GPU": Case(PGA, "exponential", 8, on_gpu=True),
    "ring, 4 bits, GPU": Case(PGA | {"bits": 4}, "ring", on_gpu=True),
}


class PeakLog:
    """Appends the peak memory of each phase of this process to a file in `folder`."""

    def __init__(self, folder: str, process: str):
        self._file = Path(folder, f"{os.getpid()}.jsonl")
        self._process = process
        self._phase = "start"

    def begin(self, phase: str) -> None:
        """Log the peak since the last call, and attribute what follows to `phase`."""
        if torch.cuda.is_available():
            peak = pretended_gpu.peak_bytes()
        else:
            status = Path("/proc/self/status").read_text()
            peak = 1024 * int(status.partition("VmHWM:")[2].split()[0])
            Path("/proc/self/clear_refs").write_text("5")  # resets the peak
        with self._file.open("a") as file:
            print(json.dumps([self._process, self._phase, peak]), file=file)
        self._phase = phase

    def watch(self, owner: type, phases: Mapping[str, str]) -> None:
        """Begin a phase at each call of the methods of `owner` that `phases` names."""
        for name, phase in phases.items():
            setattr(owner, name, self._in_phase(getattr(owner, name), phase))

    def _in_phase(self, method: Callable[..., Any], phase: str) -> Callable[..., Any]:
        @wraps(method)
        def logged(*args: Any, **kwargs: Any) -> Any:
            self.begin(phase)
            result = method(*args, **kwargs)
            self.begin(phase)  # the process may be killed before the next phase
            return result

        return logged


def mlp(layers: int, width: int) -> nn.Module:
    return nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))


def squared_error(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).square().mean()


def task(workers: int, seed: int, layers: int, width: int, folder: str) -> decentral.Task:
    """Build the task. In a worker, also start logging, and end the process if the driver asks."""
    if not Path(folder, f"driver-{os.getpid()}").exists():
        PeakLog(folder, "worker").watch(ClusterWorker, WORKER_PHASES)
        run = training.run_segments

        def run_or_die(*args: Any) -> Any:
            try:
                Path(folder, "kill").unlink()
            except FileNotFoundError:
                return run(*args)
            os._exit(1)

        training.run_segments = wraps(run)(run_or_die)
    x = torch.randn(4 * workers, width)
    return decentral.Task(mlp(layers, width), squared_error, (x, x), (x, x))


def drive(case: Case, width: int, folder: str, resumes: bool) -> None:
    """Run `case` on Ray. If it `resumes`, kill a worker, and stop once that is replaced."""
    Path(folder, f"driver-{os.getpid()}").touch()
    log = PeakLog(folder, "driver")
    log.watch(RayEngine, DRIVER_PHASES)

    def replace_a_worker(progress: decentral.Progress) -> None:
        if progress.step == STEPS + 1:
            Path(folder, "kill").touch()
        elif progress.metrics["workers_waiting"]:
            time.sleep(3)
        elif progress.metrics["workers_lost"]:
            progress.stop()

    layers, width = case.shape(width)
    config = {
        "engine": "ray",
        "workers": case.workers,
        "steps": 1000 if resumes else STEPS,
        "task": {"name": TASK, "layers": layers, "width": width, "folder": folder, "batch_size": 2},
        "optimizer": {"name": "adamw", "lr": 1e-5},
        "algorithm": case.algorithm,
        "topology": case.topology,
        "record": {"every": 1},
        "checkpoint": {"every": 1000},
        "ray": {"gpus_per_worker": int(case.on_gpu), "send_early": case.is_deep or "auto"},
    }
    callbacks = [replace_a_worker] if resumes else []
    with pretended_gpu.gpu_cluster(case.workers) if case.on_gpu else nullcontext():
        decentral.run(config, out=f"{folder}/run", auto_resume=True, callbacks=callbacks)
    log.begin("end")


def train_with_ddp(case: Case, width: int, folder: str, rank: int) -> None:
    """Train, evaluate and save as one process of DDP on gloo."""
    log = PeakLog(folder, "worker")
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store", rank=rank, world_size=case.workers)
    module, x = mlp(LAYERS, width), torch.randn(2, width)
    model = nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=case.bucket_views)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-5, fused=True)
    log.begin("step")
    for _ in range(STEPS):
        squared_error(model(x), x).backward()
        optimizer.step()
        optimizer.zero_grad()
    log.begin("evaluation")
    with torch.no_grad():
        module(x)
    log.begin("checkpoint")
    if rank == 0:
        torch.save([module.state_dict(), optimizer.state_dict()], f"{folder}/state.pt")
    log.begin("end")
    dist.destroy_process_group()


def run_job(target: Callable[..., None], arguments: list[tuple[Any, ...]], folder: str) -> Peaks:
    """Call `target` in a new process for each of `arguments`, and return the peaks in bytes."""
    context = multiprocessing.get_context("spawn")
    processes = [context.Process(target=target, args=each) for each in arguments]
    for process in processes:
        process.start()
    for process in processes:
        process.join()
    if any(process.exitcode for process in processes):
        raise RuntimeError("the job has failed")
    peaks: Peaks = defaultdict(dict)
    for file in Path(folder).glob("*.jsonl"):
        for process, phase, peak in map(json.loads, file.read_text().splitlines()):
            peaks[process][phase] = max(peak, peaks[process].get(phase, 0))
        file.unlink()
    return peaks


def measure(case: Case, width: int) -> Peaks:
    """Return the peaks of `case` in bytes."""
    with tempfile.TemporaryDirectory() as folder:
        if case.algorithm is None:
            ranks = [(case, width, folder, rank) for rank in range(case.workers)]
            return run_job(train_with_ddp, ranks, folder)
        peaks = run_job(drive, [(case, width, folder, False)], folder)
        if case.recovers:
            for process, later in run_job(drive, [(case, width, folder, True)], folder).items():
                peaks[process]["resume"] = max(later["timing"], later["resume"])
                peaks[process]["replacement"] = later["step"]
        return peaks


def in_models(peaks: Peaks, tiny: Peaks, model_bytes: int, on_gpu: bool) -> Peaks:
    """Subtract the `tiny` model's peaks from resident memory, and divide by the model's size."""
    models: Peaks = defaultdict(dict)
    for process, by_phase in peaks.items():
        for phase in filter(by_phase.__contains__, PHASES):
            own = tiny[process].get(phase, tiny[process]["step"])
            is_device = on_gpu and process == "worker"
            models[process][phase] = (by_phase[phase] - (0 if is_device else own)) / model_bytes
    return models


def main(
    width: Annotated[int, typer.Option(help="3072 gives 38 million parameters.")] = 3072,
    case: Annotated[list[str] | None, typer.Option(help="Can be repeated.")] = None,
    out: Out = None,
) -> None:
    """Measure the peak memory of workers and of the driver in each phase."""
    load, rows = os.getloadavg()[0], []
    parameters = LAYERS * width * (width + 1)
    tiny: dict[bool, Peaks] = {}  # by whether the job uses DDP
    for name in case or CASES:
        chosen = CASES[name]
        is_ddp = chosen.algorithm is None
        if is_ddp not in tiny:
            tiny[is_ddp] = measure(chosen if is_ddp else Case(PGA, "ring"), TINY_WIDTH)
        peaks = in_models(measure(chosen, width), tiny[is_ddp], 4 * parameters, chosen.on_gpu)
        for process, by_phase in peaks.items():
            rows.append({"case": name, "process": process} | dict.fromkeys(PHASES) | by_phase)
            figures = ", ".join(f"{phase} {models:.1f}" for phase, models in by_phase.items())
            console.print(f"{name}, {process}: {figures}")
    if out is not None:
        result = {"benchmark": "memory", "settings": {"parameters": parameters}, "runs": rows}
        machine.write(result | {"machine": machine.describe(load)}, out)


if __name__ == "__main__":
    typer.run(main)
