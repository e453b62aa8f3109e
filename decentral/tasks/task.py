"""The `Task` class, and functions that read its data from tensors in memory or from a Dataset."""

import inspect
import math
import re
from collections.abc import Callable, Mapping, Sequence, Sized
from dataclasses import dataclass, field, replace
from typing import Any, TypeAlias, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, TensorDataset

from decentral.errors import UserError
from decentral.tasks.stream import Stream
from decentral.tasks.weights import WeightedMeans

Data: TypeAlias = Dataset[Any] | tuple[Tensor, ...]
"""A map-style Dataset of tuples, or a tuple of tensors whose first axis indexes the samples.
The last element of a sample is the target, and the elements before it are the model's inputs. A
loss that takes the model itself may interpret the elements differently."""

Metric: TypeAlias = Callable[..., Tensor]
"""A loss or metric that returns the mean over a batch as a scalar. Its signature is
(output, target), where output = model(*inputs). If its first parameter is named `model`, the
signature is (model, batch), where the batch has one tensor for each element of a sample."""


@dataclass
class Task:
    """A training problem: a model, a loss and data.

    Args:
        model: the model in float32, with the initial parameters that all workers start from.
        loss: a function `loss(output, target)` that returns the mean over the batch as a scalar,
            where `output = model(*inputs)`. A loss that calls the model itself is written
            `loss(model, batch)`, with exactly these names. A batch is a tuple with one tensor for
            each element of a sample.
        train: the training data: a map-style Dataset of tuples, a tuple of tensors whose first axis
            indexes the samples, or a `Stream` for data that do not fit into memory. The last
            element of a sample is the target. Floats are cast to the run's dtype.
        test: the test data, in the same form as `train`, except that it cannot be a `Stream`.
        shards: the samples of each worker, as indices into `train`, shape [m_i]. If None, the
            config's partition splits the data.
        accuracy: a function like `loss` that returns the fraction of correct predictions. If the
            loss takes an output and the targets are integers, the default is top-1 accuracy, which
            skips negative targets and targets that the loss's cross entropy ignores. Otherwise
            there is no default.
        optimum: the parameters that minimize the mean loss on `train`, flattened to shape [D]. If
            given, a run records its distance from them, unless it holds out validation samples.
        metrics: further functions like `loss` to evaluate, by name. `{"error": f}` adds the columns
            `eval_error` and so on, as for accuracy.
        test_shards: the test samples of each worker, as indices into `test`, shape [m_i]. The
            worker's local model is also evaluated on them. If the workers' data differ, the default
            is a sample with the class proportions of the worker's training data.
        solve: an alternative to `optimum`: a function that returns the optimum, or None if none
            exists. It is called once with the samples of all workers, as one tensor for each
            element of a sample.
        description: one line about the data, which a run prints and records in summary.json.
        warnings: warnings about the data, which a run prints and records, and reports show.

    Raises:
        UserError: if the data or the metrics do not have the form described above.
    """

    model: nn.Module
    loss: Metric
    train: Data
    test: Data | None = None
    shards: Sequence[Tensor] | None = None
    accuracy: Metric | None = None
    optimum: Tensor | None = None
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    test_shards: Sequence[Tensor] | None = None
    solve: Callable[..., Tensor | None] | None = None
    description: str | None = None
    warnings: Sequence[str] = ()
    take_model: frozenset[str] = field(init=False, repr=False)
    """The names of the metrics, including `loss` and `accuracy`, that take the model itself."""

    def __post_init__(self):
        """Validate the data and metrics, and default to top-1 accuracy for integer targets."""
        self.train = _as_dataset(self.train, "train")
        if self.test is not None:
            self.test = _as_dataset(self.test, "test")
        if (
            self.accuracy is None
            and not _takes_model(self.loss)
            and _is_integer(torch.as_tensor(_sample(self.train, 0)[-1]))
        ):
            self.accuracy = top1
        if not isinstance(self.metrics, Mapping):
            raise UserError(f"`metrics` must be {{name: function}}; got {self.metrics!r:.80}")
        for name in self.metrics:
            is_valid = re.fullmatch("[a-z][a-z0-9_]*(?<!_workers)", str(name))
            if not is_valid or name in ("loss", "accuracy"):
                raise UserError(
                    "the name of a metric must consist of lowercase letters, digits and _, must not"
                    " end with _workers, and must not be loss or accuracy, which a task has"
                    f" already; got {name!r}"
                )
        metrics = {"loss": self.loss, **self.all_metrics}
        self.take_model = frozenset(name for name in metrics if _takes_model(metrics[name]))
        if len(self.take_model) < len(metrics):
            for data in (self.train, self.test):
                if data is not None and len(_sample(data, 0)) < 2:
                    raise UserError(
                        "a sample must be a tuple (input, ..., target); got a tuple of 1. If the"
                        " loss needs no target, write it as a function loss(model, batch)"
                    )

    @property
    def all_metrics(self) -> dict[str, Metric]:
        """The functions to evaluate besides the loss: `accuracy`, if defined, and `metrics`."""
        accuracy = {} if self.accuracy is None else {"accuracy": self.accuracy}
        return accuracy | dict(self.metrics)

    def compute(
        self,
        model: Callable[..., Any],
        batch: Sequence[Tensor],
        names: Sequence[str] = ("loss",),
        overrides: Mapping[str, Metric] | None = None,
    ) -> list[Tensor]:
        """Compute the loss or other metrics on a batch.

        The metrics that take the model's output share one forward pass.

        Args:
            model: the model to evaluate.
            batch: one tensor for each element of a sample.
            names: the metrics to compute: "loss", or keys of `all_metrics`.
            overrides: functions that replace some of `all_metrics`, by name.

        Returns:
            One scalar for each name.
        """
        *inputs, target = batch
        output = None
        values = []
        for name in names:
            metric = (
                self.loss if name == "loss" else {**self.all_metrics, **(overrides or {})}[name]
            )
            if name in self.take_model:
                values.append(metric(model, tuple(batch)))
            else:
                output = model(*inputs) if output is None else output
                values.append(metric(output, target))
        return values

    def evaluate(
        self, model: Callable[..., Any], batch: Sequence[Tensor], names: Sequence[str]
    ) -> Tensor:
        """Compute metrics on a batch, with the weights needed to average them over batches.

        A weight is the number of samples, unless a cross entropy or the default accuracy ignores or
        weights some targets.

        Args:
            model: the model to evaluate.
            batch: one tensor for each element of a sample.
            names: the metrics to compute. "loss" must come first, because the default accuracy
                skips the targets that the loss ignores.

        Returns:
            The values in row 0 and their weights in row 1, float64 [2, names].
        """
        means = WeightedMeans()
        target = batch[-1]

        def accuracy(output: Tensor, target: Tensor) -> Tensor:
            return top1(output, target, means.ignore_index)

        overrides = {"accuracy": accuracy} if self.accuracy is top1 else {}
        with means:
            values = self.compute(model, batch, names, overrides)
        samples = torch.tensor(len(target), device=target.device)
        pairs = []
        for name, value in zip(names, values, strict=True):
            weight = means.weight_of(value)
            if name in overrides:
                weight = _is_labelled(target, means.ignore_index).sum()
            pairs.append(
                torch.stack([value.double(), (samples if weight is None else weight).double()])
            )
        return torch.stack(pairs, dim=1)


def _takes_model(metric: Metric) -> bool:
    """Return whether `metric` has the signature (model, batch) rather than (output, target)."""
    try:
        return next(iter(inspect.signature(metric).parameters), None) == "model"
    except (TypeError, ValueError):  # some functions written in C have no signature
        return False


def top1(output: Tensor, target: Tensor, ignore_index: int = -100) -> Tensor:
    """Return the top-1 accuracy of scores [..., classes] for class indices `target` [...].

    Negative targets and `ignore_index` mark padding, and are not counted.
    """
    if output.shape[:-1] != target.shape:
        raise UserError(
            "top-1 accuracy needs an output with the target's shape and a last axis of classes;"
            f" got output {list(output.shape)} for target {list(target.shape)}."
            " Pass a custom accuracy to the Task"
        )
    labelled = _is_labelled(target, ignore_index)
    return ((output.argmax(dim=-1) == target) & labelled).sum() / labelled.sum()


def _is_labelled(target: Tensor, ignore_index: int) -> Tensor:
    """Return a mask of the targets that are neither negative nor `ignore_index`."""
    return (target >= 0) & (target != ignore_index)


def fetch(data: Data, indices: Tensor) -> tuple[Tensor, ...]:
    """Read the samples at `indices`, which may have any shape S.

    Returns:
        One tensor of shape [S, ...] for each element of a sample.
    """
    flat = indices.reshape(-1)
    tensors = tensors_of(data)
    if tensors is not None:
        parts = [t.index_select(0, flat.to(t.device)) for t in tensors]
    else:
        positions = flat.tolist()
        samples = (
            [*map(_validated_sample, data.samples(positions))]
            if isinstance(data, Stream)
            else [_sample(data, position) for position in positions]
        )
        parts = [
            torch.stack([torch.as_tensor(p) for p in part]) for part in zip(*samples, strict=True)
        ]
    return tuple(part.reshape((*indices.shape, *part.shape[1:])) for part in parts)


def narrowed(task: Task, dtype: torch.dtype) -> Task:
    """Return a copy of `task` with its in-memory floating-point data downcast to `dtype`.

    Data of equal or lower precision are unchanged. Casting once avoids casting every batch.
    """
    converted: dict[int, Tensor] = {}  # by id, because training and test data may share tensors

    def narrow(data: Data | None) -> Data | None:
        tensors = None if data is None else tensors_of(data)
        if tensors is None:
            return data
        for tensor in tensors:
            if tensor.is_floating_point() and tensor.element_size() > dtype.itemsize:
                converted.setdefault(id(tensor), tensor.to(dtype))
        return tuple(converted.get(id(tensor), tensor) for tensor in tensors)

    train = narrow(task.train)
    assert train is not None, "a task has training data"
    return replace(task, train=train, test=narrow(task.test))


def in_memory(data: Data) -> bool:
    """Return whether the data are plain tensors, rather than a Dataset that computes samples."""
    return tensors_of(data) is not None


def targets(data: Data) -> Tensor | None:
    """Return the targets of in-memory data if they are class indices (int64), otherwise None."""
    tensors = tensors_of(data)
    return tensors[-1] if tensors and tensors[-1].dtype == torch.int64 else None


def least_target(data: Data) -> float:
    """Return the smallest target, or -inf unless the targets are an int64 tensor in memory."""
    classes = targets(data)
    return -math.inf if classes is None else int(classes.min())


def length(data: Data) -> int:
    """Return the number of samples."""
    tensors = tensors_of(data)
    return len(tensors[0]) if tensors is not None else len(cast(Sized, data))


def labels(data: Data) -> Tensor:
    """Return the class of each sample, int64 [samples]. Raise UserError if they are unknown."""
    classes = known_labels(data)
    if classes is not None:
        return classes
    raise UserError(
        "a split by class needs one integer class per sample: an integer target of tensors in"
        f" memory, or an attribute `targets` of the Dataset; {type(data).__name__} has neither."
        " Use kind: iid, or by_target for regression",
        "task.partition.kind",
    )


def scalar_targets(data: Data) -> Tensor:
    """Return the target of each sample, [samples]. Raise UserError unless it is a single number."""
    stored = _stored_targets(data)
    if stored is None or stored.numel() != length(data):
        raise UserError(
            "by_target requires one number as the target of each sample, in tensors in memory or in"
            " an attribute `targets` of the Dataset; use kind: iid",
            "task.partition.kind",
        )
    return stored.flatten().cpu()


def _stored_targets(data: Data) -> Tensor | None:
    """Return the targets of all samples, if they are known without reading the samples."""
    tensors = tensors_of(data)
    stored = tensors[-1] if tensors is not None else getattr(data, "targets", None)
    return None if stored is None else torch.as_tensor(stored)


def known_labels(data: Data) -> Tensor | None:
    """Return the class of each sample, int64 [samples], or None if the classes are unknown.

    The classes are the integer targets of in-memory data, or the Dataset's attribute `targets`.
    """
    stored = _stored_targets(data)
    if stored is None:
        return None
    return stored.to("cpu", torch.int64) if stored.ndim == 1 and _is_integer(stored) else None


def _as_dataset(data: Data, name: str) -> Dataset[Any]:
    """Validate the Task's argument `name`, and wrap a tuple of tensors in a TensorDataset."""
    if isinstance(data, tuple):
        if not all(isinstance(part, Tensor) for part in data):
            types = ", ".join(type(part).__name__ for part in data[:3])
            raise UserError(
                f"`{name}` must be a tuple of tensors, or a Dataset; got a tuple of {types}."
                " torch.as_tensor turns arrays into tensors"
            )
        lengths = [len(t) for t in data]
        if len(set(lengths)) > 1:
            raise UserError(
                f"the tensors of `{name}` need one length, the number of samples; got {lengths}"
            )
        data = TensorDataset(*data)
    if isinstance(data, Stream) and name == "train":
        _sample(data, 0)
        return data
    if not hasattr(data, "__len__"):
        hint = "Wrap a function that reads samples in order in a decentral.Stream"
        if name == "test":
            hint = "A stream cannot be the test set: read some of its samples into tensors"
        raise UserError(
            f"`{name}` needs a map-style Dataset (with __len__ and __getitem__);"
            f" got {type(data).__name__}. {hint}"
        )
    if length(data) == 0:
        raise UserError(f"`{name}` needs at least one sample; got none")
    _sample(data, 0)
    return data


def tensors_of(data: Data) -> tuple[Tensor, ...] | None:
    """Return the tensors of in-memory data, or None for any other Dataset."""
    if isinstance(data, tuple):
        return data
    # A subclass may transform its samples.
    return data.tensors if type(data) is TensorDataset else None


def _sample(data: Any, index: int) -> Sequence[Any]:
    """Return `data[index]`. Raise UserError unless it is a non-empty tuple or list."""
    return _validated_sample(data[index])


def _validated_sample(sample: Any) -> Sequence[Any]:
    """Return `sample`. Raise UserError unless it is a non-empty tuple or list."""
    if not isinstance(sample, tuple | list) or not sample:
        raise UserError(
            "a sample must be a tuple (input, ..., target) of tensors or numbers;"
            f" got {sample!r:.80}"
        )
    return sample


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
