"""`compress_gradients` in the Trainers of transformers and Lightning, and with Accelerate."""

import importlib.util
import os
import pickle
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import decentral
from tests.helpers.processes import run_on_ranks, torchrun_environment, with_accelerate

pytestmark = pytest.mark.slow

STEPS, BATCH, LR = 6, 4, 0.1


def needs(package):
    return pytest.mark.skipif(not importlib.util.find_spec(package), reason=f"needs {package}")


class Regression(nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(40, 3, dtype=torch.float64)

    def forward(self, x):
        return {"loss": (super().forward(x) - x[:, :3]).square().mean()}


def samples():
    generator = torch.Generator().manual_seed(1)
    return torch.randn(STEPS * 2 * BATCH, 40, dtype=torch.float64, generator=generator)


def batches():
    return samples().view(STEPS, 2, BATCH, 40)[:, dist.get_rank()]


def compress(model):
    return decentral.compress_gradients(model, machine=dist.get_rank())


def loop(model, backward=torch.Tensor.backward):
    compression, optimizer = compress(model), torch.optim.SGD(model.parameters(), LR)
    for x in batches():
        optimizer.zero_grad()
        backward(model(x)["loss"])
        optimizer.step()
    return result(model, compression)


def result(model, compression):
    return nn.utils.parameters_to_vector(model.parameters()).tolist(), compression.bytes_sent


def plain(rank, finds_unused=False):
    return loop(DistributedDataParallel(Regression(), find_unused_parameters=finds_unused))


@pytest.fixture(scope="module")
def expected():
    """The weights and the bytes of a plain loop with the hook."""
    ends = run_on_ranks(2, plain)
    # Each step also sends a checksum, and the first step a flag for each parameter.
    assert ends[0][1] == STEPS * (3 * 13 + 3 * 2 + 8) + 2
    return ends


def in_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    return loop(accelerator.prepare(Regression()), accelerator.backward)


@needs("accelerate")
def test_accelerate_trains_as_a_plain_loop(expected):
    assert run_on_ranks(2, with_accelerate, in_accelerate) == expected


def in_transformers(folder):
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments(
        str(folder),
        max_steps=STEPS,
        per_device_train_batch_size=BATCH,
        train_sampling_strategy="sequential",
        optim="sgd",
        learning_rate=LR,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_steps=4,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Trainer(Regression(), arguments, train_dataset=[{"x": x} for x in samples()])
    compression = compress(trainer)
    trainer.train()
    ends = result(trainer.model, compression)
    trainer.train()
    assert compression.bytes_sent > ends[1], "a second training is quantized too"
    return ends


@needs("transformers")
def test_the_trainer_of_transformers_trains_as_a_plain_loop(tmp_path):
    expected = run_on_ranks(2, plain, True)
    assert run_on_ranks(2, with_accelerate, in_transformers, tmp_path) == expected


def in_lightning(rank):
    from lightning.pytorch import LightningModule, Trainer

    class Module(LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Regression()

        def training_step(self, x):
            return self.model(x)["loss"]

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), LR)

    with mock.patch.dict(os.environ, torchrun_environment(rank, 2)):
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        nodes = {"accelerator": "cpu", "strategy": "ddp", "devices": 1, "num_nodes": 2}
        trainer = Trainer(max_epochs=1, use_distributed_sampler=False, **quiet, **nodes)
        compression = decentral.compress_gradients(trainer)
        pickle.dumps(trainer.callbacks[0])  # as the strategy ddp_spawn does
        trainer.fit(module := Module(), DataLoader(batches(), batch_size=None))
    return result(module, compression)


@needs("lightning")
def test_the_trainer_of_lightning_trains_as_a_plain_loop(expected):
    assert run_on_ranks(2, in_lightning) == expected
