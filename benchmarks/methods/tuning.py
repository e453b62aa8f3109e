"""Finds the best learning rate of a config, for map_runs.py."""

import json
import math
import statistics
from functools import cache, partial
from pathlib import Path
from typing import Any

import numpy as np

import decentral
from decentral.config.reading import load
from decentral.config.schema import Config

DIVERGED_LOSS = 10.0
MIN_RATE = 1e-5


@cache
def losses(config: str) -> tuple[float, float]:
    """Return the validation and test loss of a config in JSON. Races share one machine's runs."""
    result = decentral.run(json.loads(config), on_not_finite="continue")  # a rate may be too high
    last = result.metrics.fillna(math.inf).iloc[-1]
    return float(last.validation_loss), float(last.eval_loss)


def losses_of(config: Config, lr: float, seed: int = 0) -> tuple[float, float]:
    """Return the validation and test loss of `config` with another rate and seed."""
    return losses(json.dumps(load(config, {"optimizer.lr": lr, "seed": seed}).known()))


def tuned(config: Config, seeds: int) -> dict[str, Any]:
    """Find the best learning rate of `config`, and return its mean test loss over the seeds.

    The rate is doubled or halved until the first seed's validation loss rises on both sides. It
    is then halved as long as that lowers the mean validation loss of all seeds.
    """
    run = partial(losses_of, config)
    lr = config.optimizer.options["lr"]
    while run(lr)[0] > DIVERGED_LOSS and lr > MIN_RATE:
        lr /= 2
    for factor in (0.5, 2) if config.workers == 1 else (2, 0.5):
        while lr > MIN_RATE and run(lr * factor) < run(lr):
            lr *= factor
    while lr > MIN_RATE and sum(run(lr / 2, s)[0] for s in range(seeds)) < sum(
        run(lr, s)[0] for s in range(seeds)
    ):
        lr /= 2
    each = [run(lr, seed)[1] for seed in range(seeds)]
    return {"steps": config.steps, "lr": lr, "loss": statistics.mean(each), "losses": each}


def images_from(cifar: Path | None) -> dict[str, Any]:
    """Return the overrides that read images of 8x8 pixels from the file `cifar`, if given."""
    if cifar is None:
        return {}
    side = np.load(cifar)["test_x"].shape[1]
    return {"task.data": None, "task.file": str(cifar), "task.downscale": side // 8}
