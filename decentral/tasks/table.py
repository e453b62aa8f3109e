"""The task `table`: logistic or linear regression, or an MLP, on the rows of a table.

table_reader/ reads the files, and convex.py finds the optimum of the convex models.
"""

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any, Literal, NamedTuple

import numpy as np
import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn import functional

from decentral.config.options import call, split_name
from decentral.errors import UserError
from decentral.tasks import convex
from decentral.tasks.logistic import logistic_loss
from decentral.tasks.models import mlp as mlp_layers
from decentral.tasks.models import seeded
from decentral.tasks.partition import hold_out_of_each
from decentral.tasks.table_reader.text import Hints, label_text
from decentral.tasks.task import Task, top1
from decentral.utils.numbers import NonNegative, PositiveInt
from decentral.utils.units import first_few

if TYPE_CHECKING:
    from decentral.tasks.table_reader.columns import Samples

MAX_CLASSES = 1000
MAX_LISTED = 12  # classes or columns in the description of a table
_ROWS_SEED = 0  # so runs with different seeds have the same rows

Column = str | PositiveInt  # a name, or a position counted from 1
Bundled = Literal["breast_cancer", "diabetes", "digits", "iris", "wine"]


class Model(NamedTuple):
    """The specification of a model for a table.

    Attributes:
        regression: whether the model predicts numbers rather than classes.
        hidden: the hidden widths of an MLP, or None for a convex model.
        bias: whether a convex model has a bias.
    """

    regression: bool
    hidden: Sequence[int] | None = None
    bias: bool = True


def logistic(bias: bool = True) -> Model:
    """Use logistic regression, with one score for two classes and softmax for more."""
    return Model(regression=False, bias=bias)


def linear(bias: bool = True) -> Model:
    """Use linear regression. The loss is half the squared error."""
    return Model(regression=True, bias=bias)


def mlp(hidden: Sequence[PositiveInt] = (256,), regression: bool = False) -> Model:
    """Use fully connected layers with ReLU, to predict classes or, with `regression`, numbers."""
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
    keep: Sequence[Column] = (),
    header: bool | None = None,
    row_names: bool | None = None,
    classes: PositiveInt | None = None,
    rows: PositiveInt | None = None,
    reading: Literal[1, 2, 3] = 3,
    test_fraction: Annotated[float, Field(gt=0, lt=1)] | None = None,
) -> Task:
    """Learn from a LIBSVM, CSV or Parquet `file`, or from a `sklearn` table; see docs/tables.md.

    The loss is the mean over samples, plus l2/2 ||x||^2 over all parameters. The convex models
    start at 0. A column is given by its name, or by its position counted from 1. Classes are
    sorted, and the second of two is the positive class. Names and labels ignore letter case.

    LIBSVM features count from 1, or from 0 if the file has that number. CSV columns are separated
    by commas, semicolons, tabs, `|` or spaces. Decimal commas, title rows, UTF-16 and Windows-1252
    are accepted. A Parquet column of equally long lists, or of Spark ML vectors, gives one feature
    for each element. The columns of a test file are matched by name, if it has a header.

    Args:
        workers: the number of workers.
        seed: determines the initial parameters of an MLP.
        file: the file with the training rows.
        test_file: the file with the test rows.
        sklearn: an alternative to `file`: the name of a table that ships with scikit-learn.
        model: a key of `TABLE_MODELS`, or {name: ..., options}.
        l2: the strength of the regularisation.
        standardize: whether to scale each feature to mean 0 and variance 1 on the training rows.
        label: the column to predict; by default a column with a name such as `label`, or the last.
        worker: a column that assigns each row to a worker. Worker 0 gets its smallest value.
        ignore: columns to leave out.
        keep: columns to use as features even if they look like identifiers.
        header: whether a CSV file has a header; None detects it.
        row_names: whether the first column of a CSV file names the rows; None detects it.
        classes: the expected number of classes, which confirms labels that look doubtful.
        rows: the size of a random subset of the rows to use, the same for every seed.
        reading: 1 reads a file as version 0.3 did, and 2 as versions 0.4 and 0.5 did.
        test_fraction: without a `test_file`, the fraction of the rows to use as the test set, the
            same rows for every seed. It is taken from each `worker`, or else from each class.

    Returns:
        The task.

    Raises:
        UserError: if a file is unreadable or ambiguous, or does not match the options.
    """
    # pandas is slow to import.
    from decentral.tasks.table_reader.checks import class_warnings
    from decentral.tasks.table_reader.columns import Choice, read_samples

    name, options = (
        (model, {}) if isinstance(model, str) else split_name(model, "task.model", "mlp")
    )
    chosen = call(TABLE_MODELS, name, options, "task.model", "model")
    if test_fraction is not None and test_file is not None:
        raise UserError(
            "cannot be combined with task.test_file, which has the test rows; remove one",
            "task.test_fraction",
        )
    hints = Hints(header, row_names, guesses=reading == 1, skips_broken=reading < 3)
    train, test = read_samples(file, test_file, sklearn, Choice(label, worker, ignore, keep, hints))
    all_rows = len(train.features)
    warnings = []
    if classes is not None:
        _check_number_of_classes(train, classes, chosen.regression)
    elif not chosen.regression and not hints.guesses:
        _known_classes(train)  # raises an error if the labels cannot be classes
        column = f"{train.labels.name} of {train.source}"
        warnings = class_warnings(train.labels.values, column, is_chosen=label is not None)
    if rows is not None:
        train = _random_subset(train, rows)
    if test_fraction is not None:
        train, test = _split_test_rows(train, test_fraction, chosen.regression)
        all_rows -= len(test.features)
    parts = [train] if test is None else [train, test]
    if standardize:
        _standardize([part.features for part in parts])
    if chosen.regression:
        targets = [part.numbers() for part in parts]
    else:
        known = _known_classes(train)
        targets = [part.labels.places(known, part.source) for part in parts]
    data = [
        (torch.from_numpy(part.features), torch.from_numpy(part_targets))
        for part, part_targets in zip(parts, targets, strict=True)
    ]
    outputs = 0 if chosen.regression else int(targets[0].max()) + 1
    with seeded(seed):
        module, loss, accuracy, solve = _problem(chosen, train.features.shape[1], outputs, l2)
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
        description=_describe(train, test, all_rows, chosen.regression),
        warnings=warnings,
    )


def _describe(train: Samples, test: Samples | None, all_rows: int, regression: bool) -> str:
    """Return a one-line description of the data: rows, features, labels and omitted parts.

    `all_rows` is the number of training rows before the option `rows` selected a subset.
    """
    rows, features = train.features.shape
    values = train.labels.values
    if regression:
        labels = f"numbers from {values.min():g} to {values.max():g}"
    else:
        classes, counts = np.unique(values, return_counts=True)
        each = [f"{label_text(c)} ({n:,})" for c, n in zip(classes.tolist(), counts, strict=True)]
        labels = f"{len(classes)} classes: {first_few(each, MAX_LISTED)}"
    left_out = [*train.left_out]
    if rows < all_rows:
        left_out.insert(0, f"{all_rows - rows:,} row{'s' * (all_rows - rows > 1)} (task.rows)")
    parts = [
        f"{train.source}: {rows:,} rows, {features:,} feature{'s' * (features > 1)}",
        f"the label is {train.labels.name}, with {labels}",
        *([] if train.owners is None else [f"the worker is {train.owners.name}"]),
        f"left out: {first_few(left_out, MAX_LISTED) or 'nothing'}",
    ]
    if test is not None:
        extra = first_few([x for x in test.left_out if x not in train.left_out], MAX_LISTED)
        also = f", also without {extra}" if extra else ""
        parts.append(f"{test.source}: {len(test.features):,} test rows{also}")
    return "; ".join(parts)


def _check_number_of_classes(train: Samples, classes: int, regression: bool) -> None:
    """Raise UserError unless the training file has the number of classes that the user expects."""
    if regression:
        raise UserError("regression has no classes; remove it", "task.classes")
    known = _known_classes(train)
    if len(known) != classes:
        raise UserError(
            f"is {classes}, but {train.labels.name} of {train.source} has {len(known)} classes"
            f" ({_listed(known)}); correct the labels or the number",
            "task.classes",
        )


def _problem(chosen: Model, features: int, classes: int, l2: float) -> tuple[Any, ...]:
    """Return (module, loss, accuracy function, solver for the optimum) for the `chosen` model.

    For regression, `classes` is 0 and the accuracy is None. For an MLP, the solver is None.
    """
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
    """Return the mean logistic loss for targets that are 0 or 1."""
    return logistic_loss(score.squeeze(-1), 2 * target - 1)


def binary_accuracy(score: Tensor, target: Tensor) -> Tensor:
    return ((score.squeeze(-1) > 0) == (target > 0)).to(score.dtype).mean()


def with_l2(
    model: nn.Module, batch: Sequence[Tensor], loss: Callable[..., Tensor], l2: float
) -> Tensor:
    """Return `loss` on the batch, plus l2/2 times the squared norm of the model's parameters."""
    features, target = batch
    return loss(model(features), target) + l2 / 2 * sum(
        p.square().sum() for p in model.parameters()
    )


def _random_subset(samples: Samples, rows: int) -> Samples:
    """Select `rows` rows at random, independently of the run's seed."""
    available = len(samples.features)
    if rows > available:
        raise UserError(f"{samples.source} has only {available} rows; got {rows}", "task.rows")
    return samples.take(np.sort(np.random.default_rng(_ROWS_SEED).permutation(available)[:rows]))


def _split_test_rows(
    samples: Samples, fraction: float, regression: bool
) -> tuple[Samples, Samples]:
    """Split `samples` into (train, test), with `fraction` of the rows in the test set.

    The split is stratified by the worker column if there is one, and otherwise by class unless
    `regression` is true.
    """
    column = samples.owners or (None if regression else samples.labels)
    groups = [torch.arange(len(samples.features))]
    if column is not None:
        groups = _group_rows(np.unique(column.values, return_inverse=True)[1])
    test, train = hold_out_of_each(groups, fraction, _ROWS_SEED, "task.test_fraction")
    return samples.take(torch.cat(train).sort().values.numpy()), samples.take(test.numpy())


def _group_rows(numbers: np.ndarray, min_groups: int = 0) -> list[Tensor]:
    """Return the row indices of each group, where `numbers[i]` is the group of row i.

    The result is padded with empty groups to a length of at least `min_groups`.
    """
    group = torch.from_numpy(numbers)
    return [*group.argsort(stable=True).split(torch.bincount(group, minlength=min_groups).tolist())]


def _standardize(features: Sequence[np.ndarray]) -> None:
    """Standardize the columns of all arrays in place, by the mean and deviation of the first.

    Columns that are constant in the first array are only centred.
    """
    train = features[0]
    is_constant = train.min(axis=0) == train.max(axis=0)
    mean = np.where(is_constant, train[0], train.mean(axis=0))
    for part in features:
        part -= mean
    deviation = np.sqrt(np.einsum("ij,ij->j", train, train) / len(train))
    for part in features:
        part /= np.where(is_constant, 1, deviation)


def _known_classes(train: Samples) -> np.ndarray:
    """Return the sorted distinct labels. Raise UserError if they cannot be classes."""
    known = np.unique(train.labels.values)
    is_whole = known.dtype.kind == "U" or (known == known.round()).all()
    if not (2 <= len(known) <= MAX_CLASSES and (is_whole or len(known) == 2)):
        raise UserError(
            f"classes need 2 to {MAX_CLASSES} labels, which are words or whole numbers, but"
            f" {train.labels.name} of {train.source} has {len(known)}: {_listed(known)}. To learn"
            " numbers, set task.model=linear; task.label names another column",
            "task.model",
        )
    return known


def _shards(
    train: Samples, test: Samples | None, workers: int
) -> tuple[list[Tensor] | None, list[Tensor] | None]:
    """Split the rows among the workers, by the table column that names each row's worker.

    Returns (training shards, test shards), each a list of row indices per worker. Either is None if
    its table has no such column, or has no rows for some worker.
    """
    if train.owners is None:
        return None, None
    known = np.unique(train.owners.values)
    if len(known) != workers:
        raise UserError(
            f"{train.owners.name} of {train.source} names {len(known)} workers ({_listed(known)}),"
            f" but workers is {workers}; set workers={len(known)}",
            "workers",
        )

    def rows_of_each(part: Samples | None) -> list[Tensor] | None:
        if part is None or part.owners is None:
            return None
        shards = _group_rows(part.owners.places(known, part.source), workers)
        return shards if all(map(len, shards)) else None

    return rows_of_each(train), rows_of_each(test)


def _listed(values: np.ndarray) -> str:
    """Format the first five values for an error message."""
    shown = [label_text(value) for value in values[:5].tolist()]
    return ", ".join(shown) + (", ..." if len(values) > 5 else "")
