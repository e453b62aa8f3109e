"""The task `digits`: handwritten digits that ship with scikit-learn, so nothing is downloaded.

The data file is read directly, because importing scikit-learn takes seconds in each worker.
"""

import functools
import importlib.util
import math
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Any

import numpy as np
import torch
from pydantic import Field
from torch import Tensor
from torch.nn import functional

from decentral.tasks.models import build_model
from decentral.tasks.task import Task
from decentral.utils.numbers import Probability

_SPLIT_SEED = 0  # so runs with different seeds have the same test set


def digits(
    workers: int,
    seed: int,
    *,
    model: Mapping[str, Any] = MappingProxyType({"name": "mlp"}),
    test_fraction: Annotated[float, Field(ge=0.01, le=0.9)] = 0.2,
    label_noise: Probability = 0.0,
) -> Task:
    """Classify 1797 images of handwritten digits, each of 8x8 pixels.

    The loss is cross-entropy. Pixels are float32 in [0, 1]. A sample has shape [64] for an `mlp`
    and [1, 8, 8] for a `cnn`.
    Source: Alpaydin and Kaynak, "Optical Recognition of Handwritten Digits", UCI, 1998.

    Args:
        workers: the number of workers; the data do not depend on it.
        seed: determines the initial model and which labels are corrupted.
        model: the name of a model in `MODELS`, and its options.
        test_fraction: the fraction of the images in the test set, which is stratified by class and
            depends on nothing else.
        label_noise: the fraction of the training labels to replace with a wrong class.

    Returns:
        The task.
    """
    table = _table()
    shape = (64,) if model.get("name") == "mlp" else (1, 8, 8)
    (train_x, train_y), (test_x, test_y) = (
        (
            torch.as_tensor(table[rows, :-1] / 16, dtype=torch.float32).reshape(-1, *shape),
            torch.as_tensor(table[rows, -1], dtype=torch.int64),
        )
        for rows in _split(table[:, -1], test_fraction)
    )
    return Task(
        model=build_model(model, shape, classes=10, seed=seed),
        loss=functional.cross_entropy,
        train=(train_x, _with_label_noise(train_y, label_noise, seed)),
        test=(test_x, test_y),
    )


@functools.cache
def _table() -> np.ndarray:
    """Load the data set, [1797, 65]: each row has an image's pixels, 0 to 16, and its class."""
    package = importlib.util.find_spec("sklearn")
    assert package is not None and package.origin is not None, "a dependency"  # noqa: PT018
    file = Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz"
    return np.loadtxt(file, delimiter=",")


def _split(classes: np.ndarray, fraction: float) -> tuple[np.ndarray, np.ndarray]:
    """Return stratified training and test indices, with `fraction` of the samples for testing.

    The result equals that of scikit-learn's stratified train_test_split with _SPLIT_SEED.
    """
    rng = np.random.RandomState(_SPLIT_SEED)
    _, counts = np.unique(classes, return_counts=True)
    tests = math.ceil(fraction * len(classes))
    train_counts = _shares(counts, len(classes) - tests, rng)
    test_counts = _shares(counts - train_counts, tests, rng)
    train, test = [], []
    by_class = np.split(np.argsort(classes, kind="stable"), np.cumsum(counts)[:-1])
    for samples, trained, tested in zip(by_class, train_counts, test_counts, strict=True):
        shuffled = samples[rng.permutation(len(samples))]
        train.append(shuffled[:trained])
        test.append(shuffled[trained : trained + tested])
    return rng.permutation(np.concatenate(train)), rng.permutation(np.concatenate(test))


def _shares(counts: np.ndarray, draws: int, rng: np.random.RandomState) -> np.ndarray:
    """Divide the integer `draws` in proportion to `counts`, by the largest remainder method."""
    exact = counts / counts.sum() * draws
    shares = np.floor(exact)
    remainders = exact - shares
    missing = draws - int(shares.sum())
    for remainder in np.unique(remainders)[::-1]:
        if missing == 0:
            break
        (tied,) = np.where(remainders == remainder)
        rounded_up = rng.choice(tied, size=min(len(tied), missing), replace=False)
        shares[rounded_up] += 1
        missing -= len(rounded_up)
    return shares.astype(int)


def _with_label_noise(classes: Tensor, fraction: float, seed: int) -> Tensor:
    """Return a copy of `classes` in which a random `fraction` is replaced by a different class."""
    generator = torch.Generator().manual_seed(seed)
    wrong = torch.randperm(len(classes), generator=generator)[: round(fraction * len(classes))]
    shift = torch.randint(1, 10, wrong.shape, generator=generator)
    return classes.index_copy(0, wrong, (classes[wrong] + shift) % 10)
