"""Compares the simulator on a GPU with the CPU. `decentral doctor --gpus` runs this on a worker."""

from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import torch
from torch import Tensor, nn

import decentral
from decentral.engines.cluster.processes.actor import ProcessActor
from decentral.engines.torch_settings import apply_settings
from decentral.errors import first_line
from decentral.records.progress import Watcher
from decentral.tasks import Task

# Rounding in float32 stays far below this, because the models are smooth and have no dropout.
# float64 would not use the kernels that training uses, such as those of attention.
TOLERANCE = 1e-2
WITHOUT_TF32 = {"matmul precision": "highest", "cudnn.allow_tf32": False}
SAMPLES, LENGTH, WIDTH, CLASSES = 256, 8, 16, 4
STEPS = 10
CONFIG = {
    "workers": 4,
    "steps": STEPS,
    "engine": "sim",
    "dtype": "float32",
    "task": {"name": f"{__name__}:task", "batch_size": 16},
    "optimizer": {"name": "sgd", "lr": 0.05, "momentum": 0.9},
    "algorithm": {"name": "gossip_pga", "period": 4},
    "topology": "ring",
    "network": {"compute_ms": 1},
    "diagnostics": {"every": STEPS, "gradient_norms": {"batches": 2}},
}
COMPARED_METRICS = "loss", "eval_loss", "gradient_square_stochastic"


class Recurrent(nn.Module):
    """An LSTM that returns its output at each position."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(WIDTH, WIDTH, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        return self.lstm(x)[0]


def transformer() -> nn.Module:
    layer = nn.TransformerEncoderLayer(WIDTH, 2, 32, 0.0, "gelu", batch_first=True)
    return nn.TransformerEncoder(layer, 1, enable_nested_tensor=False)


def cnn() -> nn.Module:
    convolution = nn.Conv2d(LENGTH, LENGTH, 3, padding=1, bias=False)
    return nn.Sequential(nn.Unflatten(2, (4, -1)), convolution, nn.BatchNorm2d(LENGTH), nn.Tanh())


WEIGHTED = "weighted loss"
# The layers before the classifier. Each keeps the number of features of a sample.
BODIES: dict[str, Callable[[], nn.Module]] = {
    "transformer": transformer,
    "CNN": cnn,
    "LSTM": Recurrent,
    WEIGHTED: lambda: nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()),
}


def task(workers: int, seed: int, body: str) -> Task:
    """Return a task that classifies sequences with one of the BODIES."""
    torch.manual_seed(seed)
    model = nn.Sequential(BODIES[body](), nn.Flatten(), nn.Linear(LENGTH * WIDTH, CLASSES))
    weight = torch.arange(1.0, CLASSES + 1) if body == WEIGHTED else None
    x = torch.randn(SAMPLES, LENGTH, WIDTH)
    data = x, x[:, 0, :CLASSES].argmax(1)
    return Task(model, nn.CrossEntropyLoss(weight), data, data)


class Comparison(NamedTuple):
    """The result for one model.

    Attributes:
        difference: The largest relative difference from the CPU.
        used_graph: Whether a CUDA graph was replayed.
        error: Why the model could not be compared, if so.
    """

    difference: float = torch.nan
    used_graph: bool = False
    error: str | None = None

    def __str__(self) -> str:
        return f"{self.difference:.0e}" if self.error is None else f"failed ({self.error})"


def compare_with_cpu(process: ProcessActor, cuda_graph: bool) -> dict[str, Comparison]:
    """Simulate each of the BODIES on the GPU of `process` and on the CPU, and compare the runs."""
    apply_settings(WITHOUT_TF32)
    comparisons = {}
    for body in BODIES:
        try:
            comparisons[body] = _compare(body, cuda_graph)
        except Exception as error:
            comparisons[body] = Comparison(error=f"{type(error).__name__}: {first_line(error)}")
    return comparisons


def _compare(body: str, cuda_graph: bool) -> Comparison:
    on_cpu = _simulate(body, device="cpu")
    graph = torch.cuda.CUDAGraph
    with mock.patch.object(graph, "replay", autospec=True, side_effect=graph.replay) as replay:
        on_gpu = _simulate(body, device="cuda", cuda_graph=cuda_graph)
    initial = task(1, 0, body).model
    expected, found = change_from(initial, on_cpu.model), change_from(initial, on_gpu.model)
    differences = [float((found - expected).norm() / expected.norm())]
    for name in COMPARED_METRICS:
        if name not in on_gpu.summary["final"]:
            return Comparison(error=f"no {name}: {'; '.join(on_gpu.summary.get('warnings', ()))}")
        differences.append(abs(on_gpu.summary["final"][name] / on_cpu.summary["final"][name] - 1))
    return Comparison(float(torch.tensor(differences).max()), replay.called)  # keeps a NaN


def _simulate(body: str, **sim: object) -> decentral.Result:
    keys = {"task": CONFIG["task"] | {"body": body}, "sim": sim}
    return decentral.run(CONFIG | keys, watcher=Watcher())


def change_from(initial: nn.Module, model: nn.Module) -> Tensor:
    """Return the parameters of `model` minus those of `initial`, as a flat tensor on the CPU."""
    pairs = zip(model.parameters(), initial.parameters(), strict=True)
    return torch.cat([(new.cpu() - old).detach().flatten() for new, old in pairs])
