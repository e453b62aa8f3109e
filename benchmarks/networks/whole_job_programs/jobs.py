"""The jobs of beside_ray_train.py and headline.py, and the config of their runs."""

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

import decentral
from benchmarks.networks.whole_job_programs import resnet, transformer
from decentral.tasks.text import next_character_loss

HOSTS, PROCESSES = 4, 2
EMBEDDING = "characters.weight"
BETA2 = 0.999
FIRST_STEPS = 12  # are timed separately: they open connections, and PowerSGD does not compress them


class Job(NamedTuple):
    """A model, its data and the training settings that are not tuned.

    Attributes:
        model: Builds the model from the padded seconds of a step, and a seed.
        loss: Returns the mean loss of a batch.
        prepare: Reads a data file, and saves the training and test sets in a folder.
        prepare_tuning: Like `prepare`, but with the held-out set for tuning.
        batch_size: The batch of one process.
        optimizer: The optimizer's config, without what a `Recipe` sets.
        warmup_ratio: The share of the steps that precede the linear decay to zero.
        sending: The time to send the model, in steps.
    """

    model: Callable[[float, int], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    prepare: Callable[[Path, Path], None]
    prepare_tuning: Callable[[Path, Path], None]
    batch_size: int
    optimizer: dict[str, Any]
    warmup_ratio: float
    sending: float


class Recipe(NamedTuple):
    """The settings that are tuned. Those that are None are left out of the config.

    Attributes:
        lr: The learning rate.
        beta1: Adam's first beta.
        weight_decay: The weight decay.
        embedding_ratio: The token embedding's learning rate, relative to `lr`.
        clip_norm: The maximum norm of the gradient.
    """

    lr: float
    beta1: float | None = None
    weight_decay: float | None = None
    embedding_ratio: float | None = None
    clip_norm: float | None = None

    @classmethod
    def of(cls, run: dict[str, Any]) -> Recipe:
        """Return the recipe of a stored run."""
        return cls(**{key: run[key] for key in cls._fields if key in run})

    def stored(self) -> dict[str, float]:
        """Return the settings as a stored run has them, with three digits."""
        settings = self._asdict().items()
        return {key: float(f"{value:.3g}") for key, value in settings if value is not None}


class Method(NamedTuple):
    """A way to train a job.

    Attributes:
        algorithm: decentral's algorithm, or None for torch's DDP.
        hosts: The number of hosts, which share the same total batch.
        fp16: Whether DDP uses torch's fp16 hook. Tuning ignores its rounding.
        powersgd: The rank of torch's PowerSGD hook, if DDP uses it.
    """

    algorithm: dict[str, Any] | None = None
    hosts: int = HOSTS
    fp16: bool = False
    powersgd: int | None = None


JOBS = {
    "resnet": Job(
        model=resnet.resnet,
        loss=cross_entropy,
        prepare=resnet.prepare_images,
        prepare_tuning=resnet.prepare_images,
        batch_size=16,
        optimizer={"name": "sgd", "momentum": 0.9, "nesterov": True, "weight_decay": 5e-4},
        warmup_ratio=0.0,
        sending=0.82,  # as for ResNet-50 with 0.1 s a step at 10 Gbit/s
    ),
    "transformer": Job(
        model=transformer.transformer,
        loss=next_character_loss,
        prepare=partial(transformer.prepare_novels, held_out="test"),
        prepare_tuning=partial(transformer.prepare_novels, held_out="validation"),
        batch_size=4,
        optimizer={"name": "adamw"},
        warmup_ratio=0.1,
        sending=2.4,  # as for BERT-large with 0.45 s a step at 10 Gbit/s
    ),
}


def task(workers: int, seed: int, job: str, folder: str, step_s: float) -> decentral.Task:
    train, test = torch.load(f"{folder}/data.pt", mmap=True)
    return decentral.Task(JOBS[job].model(step_s, seed), JOBS[job].loss, train, test)


def config(
    name: str, method: Method, recipe: Recipe, steps: int, *, folder: str, step_s: float
) -> dict[str, Any]:
    """Return the config of a run of the job `name`, whose prepared data are in `folder`.

    DDP is described as `parallel_sgd`.
    """
    job, options = JOBS[name], {"job": name, "folder": folder, "step_s": step_s}
    algorithm = method.algorithm or {"name": "parallel_sgd"}
    batch_size = HOSTS * PROCESSES * job.batch_size // method.hosts
    optimizer = job.optimizer | {"lr": recipe.lr}
    if recipe.beta1 is not None:
        optimizer["betas"] = [recipe.beta1, BETA2]
    if recipe.weight_decay is not None:
        optimizer["weight_decay"] = recipe.weight_decay
    if recipe.embedding_ratio:
        embedding = {"params": EMBEDDING, "lr": recipe.embedding_ratio * recipe.lr}
        optimizer["param_groups"] = {"embedding": embedding}
    return {
        "workers": method.hosts,
        "steps": steps,
        "task": {"name": f"{__name__}:task", "batch_size": batch_size, **options},
        "algorithm": algorithm,
        "topology": "one_peer_exponential" if algorithm["name"] == "gossip_pga" else None,
        "optimizer": optimizer,
        "gradient": {"clip_norm": recipe.clip_norm},
        "lr_schedule": {"name": "linear_to_zero", "warmup": round(job.warmup_ratio * steps)},
    }
