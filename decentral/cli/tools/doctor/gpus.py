"""`decentral doctor --gpus`: trains on the GPUs of a Ray cluster, and checks the results."""

import os
import re
import signal
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any, Literal, NamedTuple

import ray
import torch
from torch import Tensor, nn

import decentral
from decentral.cli.tools.doctor.gpu_simulator import TOLERANCE, change_from, compare_with_cpu
from decentral.cli.tools.doctor.gpu_task import (
    COMPILE_DISABLED,
    TIMED_STEPS,
    WARM_UP_STEPS,
    ddp_step_seconds,
    task,
)
from decentral.config.reading import load
from decentral.config.schema import RayConfig
from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.cluster.processes.ray_processes import Needs
from decentral.engines.cluster.processes.worker_group import WorkerGroup
from decentral.engines.loop.callbacks import Progress
from decentral.network.codecs.quantization import NOT_COMPILED, is_worth_compiling
from decentral.records.progress import Watcher
from decentral.records.signals import handling
from decentral.utils.messages import muted

MAX_WORKERS = 16
TIMED_SIZE = {True: (2048, 2048), False: (256, 64)}  # width and batch size, with and without GPUs
CONFIG = {
    "steps": 10,
    "dtype": "float64",
    "task": {"name": f"{task.__module__}:task", "batch_size": 16},
    "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": "one_peer_exponential",
    "network": {"compute_ms": 1},
    "record": {"every": 8},
    "on_worker_failure": "stop",
}
# The keys of each option, and the largest difference from the simulator, relative to the distance
# that the weights travel. With bits, a difference in rounding leads to other quantization errors.
OPTIONS: dict[str, tuple[dict[str, Any], float]] = {
    "Gossip-PGA": ({}, 1e-8),
    "with bits": ({"algorithm.bits": 8}, 0.05),
    "with overlap": ({"algorithm.overlap": True}, 1e-8),
    "with float16": ({"dtype": "float32", "gradient.autocast": "float16"}, 0.02),
}
# The codec is compiled only for a long run, which the check then stops early.
QUANTIZED = {"algorithm": {"name": "parallel_sgd", "bits": 4}, "topology": None, "steps": 10**6}
QUANTIZED_CHECK = "4-bit gradients beside the fp16 hook"
COMPILE_S = 180  # added to the timeout of that check
TWO_PROCESSES = {"ray.processes_per_worker": 2, "ray.fsdp": False}
TWO_GPUS = TWO_PROCESSES | {"ray.gpus_per_worker": 2}
ADDRESS = r"\b\d{1,3}(\.\d{1,3}){3}\b|(?<![\w:])([0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}\b"

Status = Literal["passed", "failed", "not shown"]
Outcome = tuple[Status, str]


class Row(NamedTuple):
    """The result of one check."""

    check: str
    status: Status
    details: str
    seconds: int


class GpuChecks:
    """The checks for the cluster that this process has joined. `config` selects the backend."""

    def __init__(self, config: RayConfig):
        self._nodes = [node for node in ray.nodes() if node["Alive"]]
        self._gpus = [int(node["Resources"].get("GPU", 0)) for node in self._nodes]
        total = sum(self._gpus)
        share = {"gpus_per_worker": min(1, total / 2), "cpus_per_worker": 0, "send_early": True}
        keys = {"workers": min(max(total, 2), MAX_WORKERS), "engine": "ray"}
        # `nccl` differs from `auto` only for workers of several processes, which have own checks.
        chosen = {"backend": "gloo" if config.backend == "gloo" else "auto", "env": config.env}
        self._config = load(CONFIG | keys | {"ray": share | chosen})
        self._pairs = min(sum(gpus // 2 for gpus in self._gpus), MAX_WORKERS // 2)
        self.checks: dict[str, Callable[[], Outcome]] = {
            "the simulator on a GPU": partial(self._compare_simulator, cuda_graph=False),
            "the simulator with CUDA graphs": partial(self._compare_simulator, cuda_graph=True),
            **{name: partial(self._compare, *option) for name, option in OPTIONS.items()},
            "a machine as a worker": self._compare_machines,
            "a killed worker, then a resume": partial(self._kill_and_resume, {}),
            "a step beside DDP": self._time_step,
            QUANTIZED_CHECK: self._time_quantized_step,
            "machines over NCCL": partial(self._over_nccl, partial(self._compare, tolerance=1e-8)),
            "a killed machine over NCCL": partial(self._over_nccl, self._kill_and_resume),
            "a step over NCCL beside gloo": partial(self._over_nccl, self._time_backends),
        }

    def describe(self) -> dict[str, str]:
        """Return the versions, the hardware, and what the checks cannot show on it."""
        config, total, prefix = self._config, sum(self._gpus), "accelerator_type:"
        names = {name for node in self._nodes for name in node["Resources"]}
        kinds = "".join(f" {n.removeprefix(prefix)}" for n in sorted(names) if prefix in n)
        missing = {
            "anything on a GPU": not total,
            "NCCL": config.ray.peer_backend != "nccl",
            "GPUs on several machines": sum(map(bool, self._gpus)) < 2
            or max(self._gpus) >= config.workers,
            "FSDP, wrap, launch and compress_gradients": True,
        }
        return {
            "versions": ", ".join(f"{m.__name__} {m.__version__}" for m in (decentral, torch, ray)),
            "cluster": f"machines: {len(self._nodes)}, GPUs: {total}{kinds}",
            "workers": f"{config.workers}, over {config.ray.peer_backend}",
            "not shown": "; ".join(what for what, is_missing in missing.items() if is_missing),
        }

    def run(self, name: str, timeout_s: float) -> Row:
        """Run one of `checks`. It fails if it raises an error, or takes more than `timeout_s`."""
        began = time.monotonic()
        try:
            with deadline(timeout_s + (COMPILE_S if name == QUANTIZED_CHECK else 0)):
                status, details = self.checks[name]()
        except Exception as error:
            status, details = "failed", f"{type(error).__name__}: {error}"
        if status == "failed":
            hosts = [n[f"NodeManager{key}"] for n in self._nodes for key in ("Address", "Hostname")]
            details = redact(details, hosts)
        return Row(name, status, details, round(time.monotonic() - began))

    def _train(self, keys: dict[str, Any], **options: Any) -> decentral.Result:
        return decentral.run(load(self._config, keys), watcher=Watcher(), **options)

    def _compare(self, keys: dict[str, Any], tolerance: float) -> Outcome:
        real, simulated = (_change(self._train(keys | {"engine": e}).model) for e in ("ray", "sim"))
        error = float((real - simulated).norm() / simulated.norm())
        details = f"differs from the simulator by {error:.0e}; {tolerance:.0e} is allowed"
        return "passed" if error <= tolerance else "failed", details

    def _compare_simulator(self, cuda_graph: bool) -> Outcome:
        """Simulate in a worker's process, because the driver may have no GPU."""
        if not any(self._gpus):
            return "not shown", "needs a GPU"
        models = self._call_on_worker(1, partial(compare_with_cpu, cuda_graph=cuda_graph))
        differences = ", ".join(f"{name} {each}" for name, each in models.items())
        details = f"differences from the CPU: {differences}; {TOLERANCE:.0e} is allowed"
        if not all(each.difference <= TOLERANCE for each in models.values()):
            return "failed", details
        if not cuda_graph:
            return "passed", details
        if with_graph := [name for name, each in models.items() if each.used_graph]:
            return "passed", f"{details}; with a graph: {', '.join(with_graph)}"
        return "not shown", "no model has used a CUDA graph"

    def _compare_machines(self) -> Outcome:
        if not any(self._gpus):
            return self._compare(TWO_PROCESSES, 1e-8)
        if not self._pairs:
            return "not shown", "needs a machine with two GPUs"
        return self._compare(TWO_GPUS | {"workers": self._pairs}, 1e-8)

    def _over_nccl(self, check: Callable[[dict[str, Any]], Outcome]) -> Outcome:
        """Call `check` with the keys of workers that have two GPUs and `ray.backend=nccl`."""
        if self._config.ray.backend == "gloo":
            return "not shown", "the config sets ray.backend=gloo"
        if self._pairs < 2:
            return "not shown", "needs two workers with two GPUs each"
        return check(TWO_GPUS | {"workers": self._pairs, "ray.backend": "nccl"})

    def _kill_and_resume(self, keys: dict[str, Any]) -> Outcome:
        """Kill a worker at the learning rate 0, at which any change of a weight is corruption."""
        keys = keys | {"optimizer.lr": 0, "task.kill_at": 5, "on_worker_failure": "shrink"}
        # The working directory is the most likely one to be shared by all machines.
        shared = os.getcwd() if len(self._nodes) > 1 and os.access(".", os.W_OK) else None
        with tempfile.TemporaryDirectory(prefix="decentral-", dir=shared) as out:
            result = self._train(keys, out=out, callbacks=[lambda progress: progress.stop()])
            if (lost := [w for each in result.summary["failures"] for w in each["lost"]]) != [1]:
                return "failed", f"worker 1 should have failed, but the run has lost {lost}"
            recovery_s = result.summary["failures"][0]["recovery_s"]
            if has_checkpoint := "checkpoint_error" not in result.summary:
                result = decentral.resume(out, watcher=Watcher())
        if not (moved := float(_change(result.model).abs().max())) < 1e-12:
            return "failed", f"a weight has moved by {moved:.0e} at the learning rate 0"
        details = f"no weight has moved, and the recovery took {recovery_s:.1f} s"
        if not has_checkpoint:
            return "not shown", f"{details}; the resume needs a folder that all machines share"
        return "passed", details

    def _timed_run(self, keys: dict[str, Any], **options: Any) -> decentral.Result:
        """Train the larger model whose steps are timed."""
        width, batch_size = TIMED_SIZE[any(self._gpus)]
        size = {"task.width": width, "task.batch_size": batch_size, "dtype": "float32"}
        return self._train(size | {"steps": WARM_UP_STEPS + TIMED_STEPS} | keys, **options)

    def _time_backends(self, keys: dict[str, Any]) -> Outcome:
        runs = (self._timed_run(keys | {"ray.backend": name}) for name in ("nccl", "auto"))
        nccl_s, gloo_s = map(_step_seconds, runs)
        details = f"{nccl_s * 1e3:.1f} ms with ray.backend=nccl, and {gloo_s * 1e3:.1f} ms without"
        return "passed", f"{details}, for {self._pairs} workers with two GPUs each"

    def _time_step(self) -> Outcome:
        step_s, ddp_s = _step_seconds(self._timed_run({})), self._ddp_step_seconds(fp16=False)
        width, batch_size = TIMED_SIZE[any(self._gpus)]
        details = f"{step_s * 1e3:.1f} ms, and {ddp_s * 1e3:.1f} ms with DDP"
        return "passed", f"{details}, for an MLP of width {width} and a batch of {batch_size}"

    def _time_quantized_step(self) -> Outcome:
        def stop_when_timed(progress: Progress) -> None:
            if progress.step >= WARM_UP_STEPS + TIMED_STEPS:
                progress.stop()

        result = self._timed_run(QUANTIZED, callbacks=[stop_when_timed])
        step_s, ddp_s = _step_seconds(result), self._ddp_step_seconds(fp16=True)
        details = f"{step_s * 1e3:.1f} ms, and {ddp_s * 1e3:.1f} ms with DDP and its fp16 hook"
        warnings = result.summary.get("warnings", ())
        if any(NOT_COMPILED in warning for warning in warnings):
            return "not shown", f"{details}, but torch.compile has failed for the codec"
        size = sum(parameter.numel() for parameter in result.model.parameters())
        if not is_worth_compiling(size) or COMPILE_DISABLED in warnings:
            return "passed", f"{details}; the codec was not compiled"
        return "passed", f"{details}; the codec was compiled"

    def _ddp_step_seconds(self, fp16: bool) -> float:
        width, batch_size = TIMED_SIZE[any(self._gpus)]
        timed = partial(ddp_step_seconds, width=width, batch_size=batch_size, fp16=fp16)
        return self._call_on_worker(self._config.workers, timed)

    def _call_on_worker[T](self, processes: int, function: Callable[[ProcessActor], T]) -> T:
        """Call `function` in all `processes` of a new worker, and return the first one's result."""
        config = self._config
        needs = Needs(
            1,
            [processes],
            0,
            config.ray.gpus_per_worker,
            on_failure="stop",
            variables=config.ray.env or (),
            allows_nccl=config.ray.peer_backend == "nccl",
        )
        with muted(), closing(WorkerGroup(needs, 1, lambda _: None, stays_connected=True)) as group:
            group.start(0)
            (handle := group.workers[0]).call(function)
            while not handle.has_answered:
                list(group.poll())
        return handle.answers[0]


def _step_seconds(result: decentral.Result) -> float:
    """Return the mean seconds of a run's steps after its first record."""
    first, last = result.metrics.iloc[0], result.metrics.iloc[-1]
    return (last["time_s"] - first["time_s"]) / (last["step"] - first["step"])


def _change(model: nn.Module) -> Tensor:
    """Return the difference between the parameters of `model` and the initial ones."""
    return change_from(task(1, 0).model, model)


@contextmanager
def deadline(seconds: float) -> Iterator[None]:
    """Interrupt the main thread after `seconds`, as Ctrl-C would, and raise TimeoutError."""
    timer = threading.Timer(seconds, signal.pthread_kill, [threading.get_ident(), signal.SIGUSR1])
    end = time.monotonic() + seconds
    with handling([signal.SIGUSR1], signal.default_int_handler):
        try:
            timer.start()
            yield
        except KeyboardInterrupt:
            if time.monotonic() < end:
                raise
            message = f"not finished after {seconds:g} s; free the GPUs, or raise --timeout"
            raise TimeoutError(message) from None
        finally:
            timer.cancel()
            timer.join()


def redact(text: str, hosts: list[str]) -> str:
    """Shorten an error to one line, without addresses, `hosts`, secrets or the home directory."""
    secrets = [v for name, v in os.environ.items() if re.search("TOKEN|SECRET|KEY|PASSW", name)]
    private = [*hosts, *(each for each in (*secrets, os.path.expanduser("~")) if len(each) > 4)]
    words = [rf"(?<!\w){re.escape(each)}(?!\w)" for each in sorted(private, key=len, reverse=True)]
    text = " ".join(re.sub("|".join([ADDRESS, *words, "[0-9a-f]{32,}"]), "(hidden)", text).split())
    return text if len(text) <= 800 else f"{text[:400]} ... {text[-400:]}"
