"""What workers get from the driver: environment variables, and the definitions of a script."""

import os
import random
import sys
from typing import Any

import pytest
import ray
import torch
from ray import cloudpickle

import decentral
from decentral import UserError, WorkerError
from decentral.cli import main
from decentral.cli.tools.bucket_models import export
from decentral.engines.cluster.shipping import MIN_PIECE_BYTES, Shipped, StoredTensors
from tests.helpers.pages import ROOT
from tests.helpers.peak_bytes import PeakBytes
from tests.helpers.pretrained import write_text

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("cluster")]

SECRET = "made-up" * 3  # not a literal, because a run directory has a copy of this file
CONFIG = {"workers": 1, "steps": 3, "engine": "ray", "algorithm": "parallel_sgd"}
CONFIG |= {"optimizer": {"name": "sgd", "lr": 0.1}, "network": {"compute_ms": 1}}


def reading_variables(workers, seed, driver: int):
    token = os.environ["MY_TOKEN"]

    def loss(output, target):
        if os.getpid() != driver and torch.is_grad_enabled():
            raise OSError(f"{token} {os.environ.get('HF_TOKEN')} {os.environ['DECENTRAL_CACHE']}")
        return output.mean()

    return decentral.Task(torch.nn.Linear(1, 1), loss, (torch.ones(64, 1), torch.ones(64)))


def test_workers_get_only_caches_and_named_variables_whose_values_are_not_stored(
    tmp_path, monkeypatch
):
    for name, value in {"MY_TOKEN": SECRET, "HF_TOKEN": "unasked", "DECENTRAL_CACHE": "."}.items():
        monkeypatch.setenv(name, value)
    config = CONFIG | {"task": {"name": reading_variables, "driver": os.getpid()}}
    with pytest.raises(WorkerError, match=r"(?s)KeyError: 'MY_TOKEN'.* ray.env=\[NAME\]$"):
        decentral.run(config)
    with pytest.raises(WorkerError, match=f"OSError: {SECRET} (?!unasked)"):
        decentral.run(config, ray={"env": ["MY_TOKEN"]}, out=tmp_path)
    stored = b"".join(path.read_bytes() for path in tmp_path.rglob("*") if path.is_file())
    assert b"$MY_TOKEN" in stored
    assert SECRET.encode() not in stored
    for name, remedy in {"MY_TOKEN=x": "takes only names", "NOT_SET": "export it"}.items():
        with pytest.raises(UserError, match=remedy):
            decentral.run(config, ray={"env": [name]})


SCRIPT = """
import argparse, dataclasses, os, torch, decentral
argparse.ArgumentParser().parse_args()
torch.set_default_dtype(torch.float64)

@dataclasses.dataclass
class Settings:
    lr: float = 0.1

SETTINGS = Settings()

def doubled(samples):
    return 2 * torch.tensor(samples)

def train(worker):
    model = torch.nn.Linear(1, 1)
    optimizer = decentral.wrap(model, torch.optim.SGD(model.parameters()), "local_sgd", period=2)
    for _, number in worker.steps(int, 2):
        model(number * torch.ones(1)).backward()
        optimizer.step()
    optimizer.average()
    if worker.is_first and os.path.exists("save"):
        torch.save(SETTINGS, "settings.pt")
        assert torch.load("settings.pt", weights_only=False) == SETTINGS
        spawning = {"num_workers": 1, "multiprocessing_context": "spawn"}
        [batch] = torch.utils.data.DataLoader([21], collate_fn=doubled, **spawning)
        torch.save([batch.item(), model.weight.dtype, os.environ["MY_TOKEN"]], "found.pt")
    return SETTINGS
"""


def launch(*words):
    with pytest.raises(SystemExit, match=r"^0$"):
        main(["launch", *words])


@pytest.mark.nightly
def test_the_example_of_launch_ends_with_a_trained_model(tmp_path):
    transformers = pytest.importorskip("transformers")
    text = write_text(tmp_path / "text")
    options = "--workers=2", "--processes-per-worker=2", f"--out={tmp_path}/run", f"text={text}"
    launch(f"{ROOT}/examples/launched.py:train", *options, "steps=25", f"save_to={tmp_path}/model")
    ids = torch.tensor([[*text.read_bytes()[:100]]])
    model = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    assert model(ids, labels=ids).loss < 4  # an untrained model has log(256) = 5.5


@pytest.mark.nightly
def test_a_launched_script_has_its_classes_and_settings_and_can_save_afterwards(
    tmp_path, monkeypatch, request
):
    request.addfinalizer(lambda: torch.set_default_dtype(torch.float32))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setenv("MY_TOKEN", SECRET)
    (tmp_path / "own_script.py").write_text(SCRIPT)
    options = "--workers=2", "--out=out", "--env=MY_TOKEN"
    launch("own_script.py:train", *options)
    with pytest.raises(UserError, match="Then run decentral launch --resume out"):
        export("out", tmp_path / "model.safetensors")
    (tmp_path / "save").touch()
    launch("--resume=out")
    assert torch.load("found.pt") == [42, torch.float64, SECRET]
    assert "own_script" not in sys.modules, "results do not make the driver run the script again"


def test_a_large_value_reaches_workers_in_pieces():
    value = random.Random(0).randbytes(2**20)
    shipped = Shipped(value)
    assert len(shipped._pickled) == 3
    reference: Any = ray.put(shipped)
    assert ray.get(ray.remote(Shipped.unpickle).remote(reference)) == value


def test_a_model_is_shipped_in_pieces_without_another_copy():
    model: Any = torch.nn.Sequential(*(torch.nn.Linear(1000, 1000) for _ in range(4)))
    model[1].weight = model[0].weight
    model[2].weight = torch.nn.Parameter(model[2].weight.detach().T, requires_grad=False)
    model[3].bfloat16()
    model.register_buffer("counts", torch.arange(10**5))
    model.register_buffer("expanded", torch.rand(100).expand(1000, 100))
    model.vars = {"same": model.counts}
    with PeakBytes() as sending:
        shipped = Shipped(model)
    assert sending.peak < 4 * MIN_PIECE_BYTES
    assert len(cloudpickle.dumps(shipped._pickled)) < MIN_PIECE_BYTES
    pieces = ray.get(shipped._tensors._pieces)
    sizes = [sum(block.values.nbytes for block in piece.blocks) for piece in pieces]
    assert max(sizes) <= MIN_PIECE_BYTES
    assert sum(sizes) == (4 + 4 + 2) * 10**6 + model.counts.nbytes
    found = shipped.unpickle()
    torch.testing.assert_close(
        found.state_dict(), model.state_dict(), rtol=0, atol=0, check_stride=True
    )
    assert found[1].weight is found[0].weight
    assert found.vars["same"] is found.counts
    assert [p.requires_grad for p in found.parameters()] == [
        p.requires_grad for p in model.parameters()
    ]


def test_stored_weights_overwrite_others_except_equal_expanded_ones():
    def weights():
        return [torch.rand(500, 700), torch.ones(3).expand(10**5, 3), torch.rand(()), torch.rand(0)]

    expected, found = weights(), weights()
    StoredTensors(expected).copy_to(found)
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


TYPED_SCRIPT = """
from dataclasses import dataclass
from typing import TYPE_CHECKING
import torch
import decentral
if TYPE_CHECKING:
    from collections.abc import Sequence
    from torch import Tensor

@dataclass
class Scale:
    factor: Tensor | float

class Line(torch.nn.Linear):
    scale: Scale | Tensor = Scale(2.0)

    def forward(self, x: Tensor) -> Tensor:
        return self.scale.factor * super().forward(x)

def loss(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).square().mean()

def error(output: Tensor, target: Tensor) -> Tensor:
    return (output - target).abs().mean()

def task(workers: int, seed: int, shape: Sequence[int] | None = None) -> decentral.Task:
    data = torch.ones(shape), torch.ones(shape)
    return decentral.Task(Line(1, 1), loss, data, data, metrics={"error": error})
"""


def test_annotations_may_have_names_that_only_type_checkers_know():
    exec(TYPED_SCRIPT, script := {"__name__": "__main__"})
    config = CONFIG | {"task": {"name": script["task"], "shape": [64, 1]}}
    simulated, on_ray = (decentral.run(config, engine=engine) for engine in ("sim", "ray"))
    assert [*on_ray.metrics.loss] == pytest.approx([*simulated.metrics.loss])
