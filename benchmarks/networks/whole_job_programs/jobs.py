"""The jobs of beside_ray_train.py, and the config that their simulated and real runs share."""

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


class Job(NamedTuple):
    """A model, its data and its training recipe.

    Attributes:
        model: Builds the model from the padded seconds of a step, and a seed.
        loss: Returns the mean loss of a batch.
        prepare: Reads a data file, and saves the training and test sets in a folder.
        prepare_tuning: Like `prepare`, but with the held-out set for tuning.
        batch_size: The batch of one process.
        optimizer: The optimizer's config, without the learning rate.
        embedding_ratio: The token embedding's learning rate, relative to the others.
        clip_norm: The maximum norm of the gradient, or None.
        warmup_ratio: The share of the steps that precede the linear decay to zero.
        sending: The time to send the model, in steps.
    """

    model: Callable[[float, int], nn.Module]
    loss: Callable[[Tensor, Tensor], Tensor]
    prepare: Callable[[Path, Path], None]
    prepare_tuning: Callable[[Path, Path], None]
    batch_size: int
    optimizer: dict[str, Any]
    embedding_ratio: float | None
    clip_norm: float | None
    warmup_ratio: float
    sending: float


class Method(NamedTuple):
    """A way to train a job.

    Attributes:
        algorithm: decentral's algorithm, or None for torch's DDP.
        hosts: The number of hosts.
        accumulate: The number of batches in a step.
        fp16: Whether DDP uses torch's fp16 hook. Tuning ignores its rounding.
        powersgd: The rank of torch's PowerSGD hook, if DDP uses it.
    """

    algorithm: dict[str, Any] | None = None
    hosts: int = HOSTS
    accumulate: int = 1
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
        embedding_ratio=None,
        clip_norm=None,
        warmup_ratio=0.0,
        sending=0.82,  # as for ResNet-50 with 0.1 s a step at 10 Gbit/s
    ),
    "transformer": Job(
        model=transformer.transformer,
        loss=next_character_loss,
        prepare=partial(transformer.prepare_novels, held_out="test"),
        prepare_tuning=partial(transformer.prepare_novels, held_out="validation"),
        batch_size=4,
        optimizer={"name": "adamw", "betas": [0.9, 0.999], "weight_decay": 0.1},
        embedding_ratio=10,
        clip_norm=1.0,
        warmup_ratio=0.1,
        sending=2.4,  # as for BERT-large with 0.45 s a step at 10 Gbit/s
    ),
}


def task(workers: int, seed: int, job: str, folder: str, step_s: float) -> "decentral.Task":
    train, test = torch.load(f"{folder}/data.pt", mmap=True)
    return decentral.Task(JOBS[job].model(step_s, seed), JOBS[job].loss, train, test)


def config(
    name: str, method: Method, lr: float, steps: int, *, folder: str, step_s: float
) -> dict[str, Any]:
    """Return the config of a run of the job `name`, whose prepared data are in `folder`.

    DDP is described as `parallel_sgd`.
    """
    job, options = JOBS[name], {"job": name, "folder": folder, "step_s": step_s}
    algorithm = method.algorithm or {"name": "parallel_sgd"}
    optimizer = job.optimizer | {"lr": lr}
    if job.embedding_ratio:
        embedding = {"params": EMBEDDING, "lr": job.embedding_ratio * lr}
        optimizer["param_groups"] = {"embedding": embedding}
    return {
        "workers": method.hosts,
        "steps": steps,
        "task": {"name": f"{__name__}:task", "batch_size": PROCESSES * job.batch_size, **options},
        "algorithm": algorithm,
        "topology": "one_peer_exponential" if algorithm["name"] == "gossip_pga" else None,
        "optimizer": optimizer,
        "gradient": {"clip_norm": job.clip_norm, "accumulate": method.accumulate},
        "lr_schedule": {"name": "linear_to_zero", "warmup": round(job.warmup_ratio * steps)},
    }
