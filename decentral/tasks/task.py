"""What a task is, and how its data is read: as tensors in memory or as a Dataset."""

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
"""Samples: a map-style Dataset of tuples, or a tuple of tensors whose first axis is the sample.
The last part of a sample is the target, and the others are the model's inputs. A loss that takes
the model itself may use the parts otherwise."""

Metric: TypeAlias = Callable[..., Tensor]
"""A loss or a metric, the mean over a batch, as a scalar. It is a function (output, target), where
output = model(*inputs). If its first parameter is called `model`, it is a function (model, batch),
where the batch has a tensor for each part of a sample."""


@dataclass
class Task:
    """A training problem: a model, a loss and data.

    model: float32, with its initial values. All workers start from it.
    loss: loss(output, target) -> scalar, the mean over the batch, where output = model(*inputs).
        Or loss(model, batch), with exactly these names, for a loss that calls the model itself. A
        batch is a tuple with a tensor for each part of a sample.
    train, test: a map-style Dataset of tuples, or a tuple of tensors whose first axis is the
        sample. The last part of a sample is the target. Floats are cast to the run's dtype.
        `train` may also be a Stream, for data that do not fit into memory.
    shards: each worker's samples, as indices into `train` [m_i]; None if the config's partition
        splits the data.
    accuracy: the fraction of the batch that is right, a function like `loss`. By default it is
        top-1 accuracy if the loss takes an output and the targets are integers, and none otherwise.
        It leaves out negative targets, and those that the loss's cross entropy ignores.
    metrics: what else to evaluate, by name: functions like `loss`. `{"error": f}` gives the columns
        `eval_error` and so on, as for accuracy.
    optimum: the parameters with the smallest mean loss on `train`, flat [D], if known. A run then
        records how far it is from them, unless it holds samples out.
    test_shards: test samples of each worker, as indices into `test` [m_i]. Its own model is
        evaluated on them too. By default they have the mix of classes of its training data, if the
        workers' data differ.
    solve: in place of `optimum`, a function that returns it, or None if there is none. It gets the
        samples of all workers, a tensor for each part of a sample, and is called once.
    description: one line about the data. A run prints it, and records it in summary.json.
    warnings: doubts about the data. A run prints and records them, and reports show them.

    Raises UserError if the data is not as described.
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
    """Which of `loss`, `accuracy` and the metrics take the model itself."""

    def __post_init__(self):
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
            fits = re.fullmatch("[a-z][a-z0-9_]*(?<!_workers)", str(name))
            if not fits or name in ("loss", "accuracy"):
                raise UserError(
                    "the name of a metric has small letters, digits and _, does not end with"
                    " _workers, and is not loss or accuracy, which a task has already; got"
                    f" {name!r}"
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
        """What is evaluated besides the loss: accuracy, if there is one, and `metrics`."""
        own = {} if self.accuracy is None else {"accuracy": self.accuracy}
        return own | dict(self.metrics)

    def compute(
        self,
        model: Callable[..., Any],
        batch: Sequence[Tensor],
        names: Sequence[str] = ("loss",),
        instead: Mapping[str, Metric] | None = None,
    ) -> list[Tensor]:
        """The loss, or the `metrics` with these names, of a batch. The model runs once for all that
        take its output. `instead`: functions that replace some of the metrics."""
        *inputs, target = batch
        output, found = None, []
        for name in names:
            metric = self.loss if name == "loss" else (self.all_metrics | dict(instead or {}))[name]
            if name in self.take_model:
                found.append(metric(model, tuple(batch)))
            else:
                output = model(*inputs) if output is None else output
                found.append(metric(output, target))
        return found

    def evaluate(
        self, model: Callable[..., Any], batch: Sequence[Tensor], names: Sequence[str]
    ) -> Tensor:
        """What `compute` returns, and the weight of each among other batches: float64 [2, names].

        The weight is the number of samples, unless a cross entropy or the default accuracy leaves
        targets out or weighs them. The loss must come first: accuracy ignores what it ignores.
        """
        means, target, correct = WeightedMeans(), batch[-1], {}

        def accuracy(output: Tensor, target: Tensor) -> Tensor:
            return top1(output, target, means.ignore_index)

        if self.accuracy is top1:
            correct = {"accuracy": accuracy}
        with means:
            values = self.compute(model, batch, names, correct)
        samples, pairs = torch.tensor(len(target), device=target.device), []
        for name, value in zip(names, values, strict=True):
            weight = means.weight_of(value)
            if name in correct:
                weight = _is_labelled(target, means.ignore_index).sum()
            pairs.append(
                torch.stack([value.double(), (samples if weight is None else weight).double()])
            )
        return torch.stack(pairs, dim=1)


def _takes_model(metric: Metric) -> bool:
    """Whether it is a function (model, batch), and not (output, target)."""
    try:
        return next(iter(inspect.signature(metric).parameters), None) == "model"
    except (TypeError, ValueError):  # some functions written in C have no signature
        return False


def top1(output: Tensor, target: Tensor, ignore_index: int = -100) -> Tensor:
    """The fraction of targets (class indices [...]) where output [..., classes] is largest.

    Negative targets and `ignore_index` are padding, and do not count.
    """
    if output.shape[:-1] != target.shape:
        raise UserError(
            "top-1 accuracy needs an output with the target's shape and a last axis of classes;"
            f" got output {list(output.shape)} for target {list(target.shape)}."
            " Give the Task an accuracy of its own"
        )
    labelled = _is_labelled(target, ignore_index)
    return ((output.argmax(dim=-1) == target) & labelled).sum() / labelled.sum()


def _is_labelled(target: Tensor, ignore_index: int) -> Tensor:
    return (target >= 0) & (target != ignore_index)


def fetch(data: Data, indices: Tensor) -> tuple[Tensor, ...]:
    """The samples at `indices` (any shape S): one tensor of shape [S, ...] per part of a sample."""
    flat = indices.reshape(-1)
    tensors = tensors_of(data)
    if tensors is not None:
        parts = [t.index_select(0, flat.to(t.device)) for t in tensors]
    else:
        places = flat.tolist()
        samples = (
            [*map(_checked, data.samples(places))]
            if isinstance(data, Stream)
            else [_sample(data, place) for place in places]
        )
        parts = [
            torch.stack([torch.as_tensor(p) for p in part]) for part in zip(*samples, strict=True)
        ]
    return tuple(part.reshape((*indices.shape, *part.shape[1:])) for part in parts)


def narrowed(task: Task, dtype: torch.dtype) -> Task:
    """The task with data in memory cast to `dtype`, if that takes fewer bytes.

    Otherwise each batch would be cast.
    """
    made: dict[int, Tensor] = {}  # by id: training and test data may be the same

    def narrow(data: Data | None) -> Data | None:
        tensors = None if data is None else tensors_of(data)
        if tensors is None:
            return data
        for tensor in tensors:
            if tensor.is_floating_point() and tensor.element_size() > dtype.itemsize:
                made.setdefault(id(tensor), tensor.to(dtype))
        return tuple(made.get(id(tensor), tensor) for tensor in tensors)

    train = narrow(task.train)
    assert train is not None, "a task has training data"
    return replace(task, train=train, test=narrow(task.test))


def in_memory(data: Data) -> bool:
    return tensors_of(data) is not None


def targets(data: Data) -> Tensor | None:
    """The targets of data in memory, if they are classes."""
    tensors = tensors_of(data)
    return tensors[-1] if tensors and tensors[-1].dtype == torch.int64 else None


def least_target(data: Data) -> float:
    """The least of the `targets`; minus infinity if there are none."""
    classes = targets(data)
    return -math.inf if classes is None else int(classes.min())


def length(data: Data) -> int:
    tensors = tensors_of(data)
    return len(tensors[0]) if tensors is not None else len(cast(Sized, data))


def labels(data: Data) -> Tensor:
    """As `known_labels`, but raises UserError if there are none."""
    found = known_labels(data)
    if found is not None:
        return found
    raise UserError(
        "a split by class needs one integer class per sample: an integer target of tensors in"
        f" memory, or an attribute `targets` of the Dataset; {type(data).__name__} has neither."
        " Use kind: iid, or by_target for regression",
        "task.partition.kind",
    )


def scalar_targets(data: Data) -> Tensor:
    """Return the target of each sample, [samples]. Raise UserError unless it is a single number."""
    found = _stored_targets(data)
    if found is None or found.numel() != length(data):
        raise UserError(
            "by_target requires one number as the target of each sample, in tensors in memory or in"
            " an attribute `targets` of the Dataset; use kind: iid",
            "task.partition.kind",
        )
    return found.flatten().cpu()


def _stored_targets(data: Data) -> Tensor | None:
    """Return the targets of all samples, if they are known without reading the samples."""
    tensors = tensors_of(data)
    found = tensors[-1] if tensors is not None else getattr(data, "targets", None)
    return None if found is None else torch.as_tensor(found)


def known_labels(data: Data) -> Tensor | None:
    """The class of each sample, int64 [samples], from an integer target or the Dataset's `targets`.
    None if it has neither."""
    found = _stored_targets(data)
    if found is None:
        return None
    return found.to("cpu", torch.int64) if found.ndim == 1 and _is_integer(found) else None


def _as_dataset(data: Data, name: str) -> Dataset[Any]:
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
        hint = "Wrap what reads samples in order in a decentral.Stream"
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
    """The data as tensors, if it is in memory."""
    if isinstance(data, tuple):
        return data
    # A subclass may transform its samples.
    return data.tensors if type(data) is TensorDataset else None


def _sample(data: Any, index: int) -> Sequence[Any]:
    return _checked(data[index])


def _checked(sample: Any) -> Sequence[Any]:
    if not isinstance(sample, tuple | list) or not sample:
        raise UserError(
            "a sample must be a tuple (input, ..., target) of tensors or numbers;"
            f" got {sample!r:.80}"
        )
    return sample


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
