"""The callback for Lightning's Trainer, in real trainers, against plain loops with `wrap`."""

import importlib.util
import os
import warnings
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from processes import run_on_ranks
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

import decentral
from decentral import Bucket, UserError
from decentral.sites.overview import Overview

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not importlib.util.find_spec("lightning"), reason="needs lightning"),
]

DILOCO = {"algorithm": "diloco", "period": 4, "lr": 0.7}
EPOCHS, BATCHES = 3, 7  # of two workers
same = partial(pytest.approx, abs=1e-9, rel=0)


def network(dtype=torch.float64) -> nn.Module:
    torch.manual_seed(0)
    layers = nn.Linear(3, 5), nn.BatchNorm1d(5), nn.Tanh(), nn.Dropout(0.2), nn.Linear(5, 1)
    return nn.Sequential(*layers).to(dtype)


def samples(count=56, dtype=torch.float64) -> Any:
    return torch.randn(count, 3, dtype=dtype, generator=torch.Generator().manual_seed(count))


def loader(dtype=torch.float64) -> DataLoader:
    data = samples(dtype=dtype)
    return DataLoader(data, 4, sampler=DistributedSampler(data))


def loss_of(model, x):
    return (model(x) - x[:, :1]).square().mean()


def optimizers_of(model, count=1):
    parameters = [*model.parameters()]
    made = [torch.optim.AdamW(parameters[n::count], lr=0.05) for n in range(count)]
    return made, torch.optim.lr_scheduler.ExponentialLR(made[0], 0.9)


def numbers(state) -> list[float]:
    return torch.cat([t.flatten() for t in state.values() if t.is_floating_point()]).tolist()


def module(optimizers=0, dtype=torch.float64, **methods) -> Any:
    """optimizers: how many it steps by itself; 0 leaves one to Lightning."""
    from lightning.pytorch import LightningModule

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model, self.validated = network(dtype), []
            self.automatic_optimization = not optimizers

        def configure_optimizers(self):
            made, scheduler = optimizers_of(self.model, optimizers or 1)
            return made, [{"scheduler": scheduler, "interval": "step"}]

        def training_step(self, batch, _):
            loss = loss_of(self.model, batch)
            if optimizers:
                own: Any = self.optimizers() if optimizers > 1 else [self.optimizers()]
                self.zero_grad()
                self.manual_backward(loss)
                for optimizer in own:
                    with optimizer.toggle_model():
                        optimizer.step()
                self.lr_schedulers().step()
            return loss

        def validation_step(self, batch, _):
            self.validated.append(float(loss_of(self.model, batch)))

    return type("Module", (Module,), methods)()


def trainer(average: dict[str, Any] | None, *callbacks, **options) -> Any:
    """A trainer in the group of this process, which is a machine of its own."""
    from lightning.pytorch import Trainer

    from decentral.lightning import Average

    rank, n = str(dist.get_rank()), str(dist.get_world_size())
    os.environ.update(RANK=rank, GROUP_RANK=rank, WORLD_SIZE=n, LOCAL_RANK="0")
    os.environ.update(TORCHELASTIC_RUN_ID="test", LOCAL_WORLD_SIZE="1")
    usual = {"accelerator": "cpu", "strategy": "ddp", "devices": 1, "num_nodes": int(n)}
    usual |= {"max_epochs": EPOCHS, "logger": False, "num_sanity_val_steps": 0}
    usual |= {"enable_progress_bar": False, "enable_model_summary": False}
    usual |= {"enable_checkpointing": any("Checkpoint" in type(c).__name__ for c in callbacks)}
    own = [] if average is None else [Average(**average)]
    return Trainer(callbacks=[*own, *callbacks], use_distributed_sampler=False, **usual | options)


def held_out(dtype=torch.float64) -> DataLoader:
    return DataLoader(samples(9, dtype), 9, generator=torch.Generator())


def fitted(one, model=None, resume=None, dtype=torch.float64) -> tuple[list[float], list[float]]:
    """The model at the end, and its validation losses."""
    model = model or module()
    torch.manual_seed(dist.get_rank() + (100 if resume else 0))
    one.fit(model, loader(dtype), held_out(dtype), ckpt_path=resume)
    return numbers(model.state_dict()), model.validated


def plain_loop(average, accumulate=1, clip=None, optimizers=1, ddp=False):
    """The same without Lightning, and the mean after each step."""
    model, data, validated, means = network(), loader(), [], {}
    forward = DistributedDataParallel(model) if ddp else model
    made, scheduler = optimizers_of(model, optimizers)
    optimizer = decentral.wrap(model, made, **average)
    torch.manual_seed(dist.get_rank())
    for epoch in range(EPOCHS):
        data.sampler.set_epoch(epoch)
        total = 0.0
        for number, batch in enumerate(data, 1):
            loss = loss_of(forward, batch) / accumulate
            loss.backward()
            total += loss.detach()
            if number % accumulate == 0 or number == len(data):
                if clip:
                    nn.utils.clip_grad_norm_(model.parameters(), clip)
                optimizer.step(loss=total)
                optimizer.zero_grad()
                scheduler.step()
                total = 0.0
                with optimizer.averaged():
                    means[optimizer.steps] = numbers(model.state_dict())
        with optimizer.averaged(), torch.no_grad():
            validated.append(float(loss_of(model.eval(), samples(9))))
        model.train()
    optimizer.average()
    return numbers(model.state_dict()), validated, means


def in_own_environment(rank, function, *arguments):
    with mock.patch.dict(os.environ), warnings.catch_warnings():  # other tests use the process too
        warnings.simplefilter("ignore")
        return function(*arguments)


def on_ranks(n, function, *arguments):
    return run_on_ranks(n, in_own_environment, function, *arguments)


def every(folder, **options) -> Any:
    from lightning.pytorch.callbacks import ModelCheckpoint

    return ModelCheckpoint(folder, "{step}", **{"save_top_k": -1} | options)


def stops_and_resumes(folder, average, optimizers, options, saves, step):
    arguments = options.get("accumulate_grad_batches", 1), options.get("gradient_clip_val")
    end, validated, means = plain_loop(average, *arguments, optimizers or 1)
    whole = fitted(trainer(average, every(folder, **saves), **options), module(optimizers))
    assert whole[0] == same(end)
    assert "val_check_interval" in options or whole[1] == same(validated)
    file = folder / f"step={step * (optimizers or 1)}.ckpt"
    assert numbers(torch.load(file)["state_dict"]) == same(means[step])
    with mock.patch("decentral.wrapper.training.log") as log:
        resumed = fitted(trainer(average, **options), module(optimizers), file)
    assert not log.warning.called
    assert resumed[0] == same(end)
    assert resumed[1][-1] == same(validated[-1])


def steps(count):
    return {"every_n_train_steps": count}


def further(*values):
    return pytest.param(*values, marks=pytest.mark.nightly)


CLIPPED = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}
STREAMING = {"algorithm": "streaming_diloco", "period": 4, "fragments": 2, "delay": 1}
CASES = {
    "after an epoch": (DILOCO, 0, {}, {}, 7),
    "in the first epoch": (DILOCO, 0, {}, steps(5), 5),
    "in a later epoch, with accumulation and clipping": (DILOCO, 0, CLIPPED, steps(3), 6),
    "after the last batch": (STREAMING, 0, {}, steps(7), 7),
    "after a validation": (DILOCO, 0, {"val_check_interval": 3}, {}, 10),
    "with max_steps": (DILOCO, 0, {"max_steps": 21, "max_epochs": -1}, {}, 7),
    "manual": ({"algorithm": "gradient_tracking", "topology": "ring"}, 1, {}, steps(9), 9),
    "two optimizers": (DILOCO, 2, {}, steps(18), 9),
    "a method that needs the loss": (
        {"algorithm": "gossip_aga", "topology": "ring"},
        0,
        {},
        {},
        14,
    ),
}


@pytest.mark.parametrize(
    ("average", "optimizers", "options", "saves", "step"), CASES.values(), ids=CASES
)
def test_lightning_equals_a_plain_loop_also_after_a_stop(
    tmp_path, average, optimizers, options, saves, step
):
    """Shuffled batches, dropout, BatchNorm and a schedule. Validation and the file have the mean."""
    on_ranks(2, stops_and_resumes, tmp_path, average, optimizers, options, saves, step)
