"""The task `table`: logistic or linear regression, or an MLP, on the rows of a table.

table_files.py reads the files, and convex.py finds the optimum of the convex models.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from decentral.config.options import call, split_name
from decentral.config.types import NonNegative, PositiveInt
from decentral.errors import UserError
from decentral.tasks import convex
from decentral.tasks.logistic import logistic_loss
from decentral.tasks.models import mlp as mlp_layers
from decentral.tasks.models import seeded
from decentral.tasks.task import Task, top1

if TYPE_CHECKING:
    from decentral.tasks.table_columns import Samples

MOST_CLASSES = 1000
_ROWS_SEED = 0  # so runs with different seeds have the same rows

Column = str | PositiveInt  # a name, or a place from 1 on
Bundled = Literal["breast_cancer", "diabetes", "digits", "iris", "wine"]


class Model(NamedTuple):
    """hidden: the widths of an MLP; None for a convex model."""

    regression: bool
    hidden: Sequence[int] | None = None
    bias: bool = True


def logistic(bias: bool = True) -> Model:
    """Logistic regression: one score for two classes, and softmax for more."""
    return Model(regression=False, bias=bias)


def linear(bias: bool = True) -> Model:
    """Linear regression. The loss is half the squared error."""
    return Model(regression=True, bias=bias)


def mlp(hidden: Sequence[PositiveInt] = (256,), regression: bool = False) -> Model:
    """Fully connected layers with ReLU. It learns classes, or with `regression` numbers."""
    return Model(regression, hidden)


TABLE_MODELS: dict[str, Callable[..., Model]] = {"logistic": logistic, "linear": linear, "mlp": mlp}


def table(
    workers: int,
    seed: int,
    *,
    file: str | None = None,
    test_file: str | None = None,
    sklearn: Bundled | None = None,
    model: str | Mapping[str, Any] = "logistic",
    l2: NonNegative = 0.0,
    standardize: bool = False,
    label: Column | None = None,
    worker: Column | None = None,
    ignore: Sequence[Column] = (),
    header: bool | None = None,
    rows: PositiveInt | None = None,
) -> Task:
    """Learn from a LIBSVM, CSV or Parquet `file`, or from a table that comes with `sklearn`; see
    docs/tables.md.

    The loss is the mean over samples, plus l2/2 ||x||^2 of all parameters. The convex models start
    at 0. `rows` takes only so many rows, the same for every seed. `standardize` gives each feature
    the mean 0 and the variance 1 in the training rows. With `worker`, a column says whose sample a
    row is.
    """
    from decentral.tasks.table_columns import Choice, read_samples  # pandas is slow to import

    name, options = (
        (model, {}) if isinstance(model, str) else split_name(model, "task.model", "mlp")
    )
    chosen = call(TABLE_MODELS, name, options, "task.model", "model")
    train, test = read_samples(file, test_file, sklearn, Choice(label, worker, ignore, header))
    if rows is not None:
        train = _some_rows(train, rows)
    parts = [train] if test is None else [train, test]
    if standardize:
        _standardize([part.features for part in parts])
    targets = [part.numbers() for part in parts] if chosen.regression else _classes(parts)
    data = [
        (torch.from_numpy(part.features), torch.from_numpy(own))
        for part, own in zip(parts, targets, strict=True)
    ]
    classes = 0 if chosen.regression else int(targets[0].max()) + 1
    with seeded(seed):
        module, loss, accuracy, solve = _problem(chosen, train.features.shape[1], classes, l2)
    shards, test_shards = _shards(train, test, workers)
    return Task(
        model=module,
        loss=partial(with_l2, loss=loss, l2=l2) if l2 else loss,
        train=data[0],
        test=None if test is None else data[1],
        shards=shards,
        accuracy=accuracy,
        test_shards=test_shards,
        solve=solve,
    )


def _problem(chosen: Model, features: int, classes: int, l2: float) -> tuple[Any, ...]:
    """Model, loss, accuracy and solver. classes: 0 for regression."""
    kind: convex.Loss = "softmax"
    outputs, loss, accuracy = classes, functional.cross_entropy, top1
    if chosen.regression:
        kind, outputs, loss, accuracy = "squares", 1, half_squared_error, None
    elif classes == 2 and chosen.hidden is None:
        kind, outputs, loss, accuracy = "logistic", 1, binary_loss, binary_accuracy
    if chosen.hidden is not None:
        return mlp_layers([features], outputs, hidden=chosen.hidden), loss, accuracy, None
    module = nn.Linear(features, outputs, bias=chosen.bias)
    for parameter in module.parameters():
        nn.init.zeros_(parameter)
    solve = partial(convex.optimum, loss=kind, outputs=outputs, l2=l2, bias=chosen.bias)
    return module, loss, accuracy, solve


def half_squared_error(output: Tensor, target: Tensor) -> Tensor:
    return (output.squeeze(-1) - target).square().mean() / 2


def binary_loss(score: Tensor, target: Tensor) -> Tensor:
    """The logistic loss for the classes 0 and 1."""
    return logistic_loss(score.squeeze(-1), 2 * target - 1)


def binary_accuracy(score: Tensor, target: Tensor) -> Tensor:
    return ((score.squeeze(-1) > 0) == (target > 0)).to(score.dtype).mean()


def with_l2(
    model: nn.Module, batch: Sequence[Tensor], loss: Callable[..., Tensor], l2: float
) -> Tensor:
    features, target = batch
    return loss(model(features), target) + l2 / 2 * sum(
        p.square().sum() for p in model.parameters()
    )


def _some_rows(samples: "Samples", rows: int) -> "Samples":
    there = len(samples.features)
    if rows > there:
        raise UserError(f"{samples.source} has only {there} rows; got {rows}", "task.rows")
    return samples.take(np.sort(np.random.default_rng(_ROWS_SEED).permutation(there)[:rows]))


def _standardize(features: Sequence[np.ndarray]) -> None:
    """In place, by the first one. A constant feature becomes 0."""
    train = features[0]
    is_constant = train.min(axis=0) == train.max(axis=0)
    mean = np.where(is_constant, train[0], train.mean(axis=0))
    for part in features:
        part -= mean
    deviation = np.sqrt(np.einsum("ij,ij->j", train, train) / len(train))
    for part in features:
        part /= np.where(is_constant, 1, deviation)


def _classes(parts: Sequence["Samples"]) -> list[np.ndarray]:
    """The class of each row, from 0 on in the order of the training labels: int64 [rows] each."""
    train = parts[0]
    known = np.unique(train.labels.values)
    is_whole = known.dtype.kind == "U" or (known == known.round()).all()
    if not (2 <= len(known) <= MOST_CLASSES and (is_whole or len(known) == 2)):
        raise UserError(
            f"classes need 2 to {MOST_CLASSES} labels, which are words or whole numbers, but"
            f" {train.labels.name} of {train.source} has {len(known)}: {_listed(known)}. To learn"
            " numbers, set task.model=linear; task.label names another column",
            "task.model",
        )
    return [part.labels.places(known, part.source) for part in parts]


def _shards(
    train: "Samples", test: "Samples | None", workers: int
) -> tuple[list[Tensor] | None, list[Tensor] | None]:
    """The training and the test rows of each worker, as far as a column says them."""
    if train.owners is None:
        return None, None
    known = np.unique(train.owners.values)
    if len(known) != workers:
        raise UserError(
            f"{train.owners.name} of {train.source} names {len(known)} workers ({_listed(known)}),"
            f" but workers is {workers}; set workers={len(known)}",
            "workers",
        )

    def rows_of_each(part: "Samples | None") -> list[Tensor] | None:
        if part is None or part.owners is None:
            return None
        owner = torch.from_numpy(part.owners.places(known, part.source))
        counts = torch.bincount(owner, minlength=workers)
        return [*owner.argsort(stable=True).split(counts.tolist())] if counts.all() else None

    return rows_of_each(train), rows_of_each(test)


def _listed(values: np.ndarray) -> str:
    shown = [value if isinstance(value, str) else f"{value:g}" for value in values[:5].tolist()]
    return ", ".join(shown) + (", ..." if len(values) > 5 else "")
