"""The `Task` class, and functions that read its data from tensors in memory or from a Dataset."""

import copy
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
from decentral.tasks.collation import TARGET_KEYS, Collated, Collator, stack
from decentral.tasks.generators import forked_generators
from decentral.tasks.stream import Stream
from decentral.tasks.weights import WeightedMeans

Data: TypeAlias = Dataset[Any] | tuple[Tensor, ...]
"""A map-style Dataset of tuples or dicts, or a tuple of tensors with a sample in each row.
The last element of a sample is the target, and the elements before it are the model's inputs. A
loss that takes the model itself may interpret the elements differently."""

Metric: TypeAlias = Callable[..., Tensor]
"""A loss or metric that returns the mean over a batch as a scalar. Its signature is
(output, target), where output = model(*inputs). If its first parameter is named `model`, the
signature is (model, batch), where the batch has one tensor for each element of a sample."""


class NoAccuracy(UserError):
    """Top-1 accuracy is not defined for a model's output."""


def model_loss(output: Any, target: Tensor) -> Tensor:
    """Return the loss that the model has computed itself, as the models of transformers do."""
    loss = output if isinstance(output, Tensor) and output.ndim == 0 else _field(output, "loss")
    if loss is None:
        raise UserError(
            f"a Task without `loss` needs a model whose output has one; got {type(output).__name__}"
            " without it. Pass a loss, or give the samples the key `labels`"
        )
    return loss


@dataclass
class Task:
    """A training problem: a model, a loss and data.

    Args:
        model: the model in float32, with the initial parameters that all workers start from.
        loss: a function `loss(output, target)` that returns the mean over the batch as a scalar,
            where `output = model(*inputs)`. A loss that calls the model itself is written
            `loss(model, batch)`, with exactly these names. A batch is a tuple with one tensor for
            each element of a sample, or a dict if samples are dicts. By default, the model gets the
            target as `labels`, and the loss is `output.loss`. torch's losses get `output.logits`,
            if there are any.
        train: the training data: a map-style Dataset of tuples or dicts, such as a
            `datasets.Dataset`; a tuple of tensors whose first axis indexes the samples; or a
            `Stream` for data that do not fit into memory. The target is the last element of a
            tuple, or the entry `labels`, `label`, `targets`, `target` or `y` of a dict. A dict's
            other numeric entries are keyword arguments of the model. Floats are cast to the run's
            dtype.
        test: the test data, in the same form as `train`, except that it cannot be a `Stream`.
        shards: the samples of each worker, as indices into `train`, shape [m_i]. If None, the
            config's partition splits the data.
        accuracy: a function like `loss` that returns the fraction of correct predictions. If the
            loss takes an output and the targets are integers, the default is top-1 accuracy, which
            skips negative targets and targets that the loss's cross entropy ignores. Otherwise,
            or if the output has no scores for classes, no accuracy is reported.
        optimum: the parameters that minimize the mean loss on `train`, flattened to shape [D]. If
            given, a run records its distance from them, unless it holds out validation samples.
        metrics: further functions like `loss`, or torchmetrics objects, by name. They are computed
            on the whole test set. `{"error": f}` adds the columns `eval_error` and so on.
        test_shards: the test samples of each worker, as indices into `test`, shape [m_i]. The
            worker's local model is also evaluated on them. If the workers' data differ, the default
            is a sample with the class proportions of the worker's training data.
        solve: an alternative to `optimum`: a function that returns the optimum, or None if none
            exists. It is called once with the samples of all workers, as one tensor for each
            element of a sample.
        description: one line about the data, which a run prints and records in summary.json.
        warnings: warnings about the data, which a run prints and records, and reports show.
        collate: a function that combines a list of samples into a dict or tuple of tensors, as for
            a DataLoader. By default, samples are stacked.
        check_data: False allows the data to differ between workers, and after a resume.

    Raises:
        UserError: if the data or the metrics do not have the form described above.
    """

    model: nn.Module
    loss: Metric = model_loss
    train: Data = ()
    test: Data | None = None
    shards: Sequence[Tensor] | None = None
    accuracy: Metric | None = None
    optimum: Tensor | None = None
    metrics: Mapping[str, Metric] = field(default_factory=dict)
    test_shards: Sequence[Tensor] | None = None
    solve: Callable[..., Tensor | None] | None = None
    description: str | None = None
    warnings: Sequence[str] = ()
    collate: Callable[[list[Any]], Any] | None = None
    check_data: bool | None = None  # not True: stored runs name a Task by what is not None
    take_model: frozenset[str] = field(init=False, repr=False)
    """The names of the metrics, including `loss` and `accuracy`, that take the model itself."""

    def __post_init__(self):
        """Validate the data and metrics, and default to top-1 accuracy for integer targets."""
        self.loss = model_loss if self.loss is None else self.loss
        self.train = _as_dataset(self.train, "train", self.collate)
        if self.test is not None:
            self.test = _as_dataset(self.test, "test", self.collate)
            if _keys(self.test) != _keys(self.train):
                raise UserError(
                    f"`test` must have the keys of `train`, {_keys(self.train)}; got"
                    f" {_keys(self.test)}"
                )
        keys = _keys(self.train)
        has_target = keys is None or keys[-1] in TARGET_KEYS
        if (
            self.accuracy is None
            and has_target
            and not _takes_model(self.loss)
            and _is_integer(torch.as_tensor(first_sample(self.train)[-1]))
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
        if any(f is not model_loss for name, f in metrics.items() if name not in self.take_model):
            if not has_target:
                raise UserError(
                    f"a sample needs a target under one of the keys {', '.join(TARGET_KEYS)}; got"
                    f" {keys}. Rename it, or write the loss as a function loss(model, batch)"
                )
            for data in (self.train, self.test):
                if data is not None and len(first_sample(data)) < 2:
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
        return self._compute(model, batch, names, overrides or {})[0]

    def _compute(
        self,
        model: Callable[..., Any],
        batch: Sequence[Tensor],
        names: Sequence[str],
        overrides: Mapping[str, Metric],
    ) -> tuple[list[Tensor], Any]:
        """Return the result of `compute`, and the model's output or None if nothing needed it."""
        keys = _keys(self.train)
        output = None
        values = []
        for name in names:
            metric = self.loss if name == "loss" else {**self.all_metrics, **overrides}[name]
            if name in self.take_model:
                named = None if keys is None else dict(zip(keys, batch, strict=True))
                values.append(metric(model, named or tuple(batch)))
                continue
            output = self.forward(model, batch) if output is None else output
            values.append(_apply(metric, output, batch[-1]))
        return values, output

    def score(self, name: str, output: Any, target: Tensor) -> Tensor:
        """Compute the metric function `name` from the model's output."""
        return _apply(self.all_metrics[name], output, target)

    def forward(self, model: Callable[..., Any], batch: Sequence[Tensor]) -> Any:
        """Return the output of `model` on a batch."""
        keys = _keys(self.train)
        if keys is None:
            if self.loss is model_loss:
                return model(*batch[:-1], labels=batch[-1])
            return model(*batch[:-1])
        accepted = inspect.signature(self.model.forward).parameters
        inputs, target = dict(zip(keys, batch, strict=True)), {}
        if keys[-1] in TARGET_KEYS:
            del inputs[keys[-1]]
            name = keys[-1] if keys[-1] in accepted else "labels"
            target = {name: batch[-1]} if name in accepted or self.loss is model_loss else {}
        is_open = any(each.kind is each.VAR_KEYWORD for each in accepted.values())
        if len(inputs) == 1 and keys[0] not in accepted and not is_open:
            return model(batch[0], **target)
        return model(**inputs, **target)

    def evaluate(
        self,
        model: Callable[..., Any],
        batch: Sequence[Tensor],
        names: Sequence[str],
        on_output: Callable[[Any, Tensor, Tensor], None] | None = None,
    ) -> Tensor:
        """Compute metrics on a batch, with the weights needed to average them over batches.

        A weight is the number of samples, unless a cross entropy or the default accuracy ignores or
        weights some targets.

        Args:
            model: the model to evaluate.
            batch: one tensor for each element of a sample.
            names: the metrics to compute. "loss" must come first, because the default accuracy
                skips the targets that the loss ignores.
            on_output: called with the model's output, the target and the weight of the loss.

        Returns:
            The values in row 0 and their weights in row 1, float64 [2, names].
        """
        means = WeightedMeans()
        target = batch[-1]

        def accuracy(output: Any, _: Tensor) -> Tensor:
            nonlocal target
            if target.ndim > 1 and not isinstance(output, Tensor):
                # A language model may shift its targets, so use what its loss has compared.
                if means.compared is None:
                    raise NoAccuracy("the accuracy of a sequence requires a cross entropy as loss")
                output, target = means.compared[0].movedim(1, -1), means.compared[1]
            return top1(output, target, means.ignore_index)

        overrides = {"accuracy": accuracy} if self.accuracy is top1 else {}
        with means:
            values, output = self._compute(model, batch, names, overrides)
        samples = torch.tensor(len(batch[-1]), device=target.device)
        pairs = []
        for name, value in zip(names, values, strict=True):
            weight = means.weight_of(value)
            if name in overrides:
                weight = _is_labelled(target, means.ignore_index).sum()
            if not isinstance(value, Tensor):
                value = samples.new_tensor(value, dtype=torch.float64)
            pairs.append(
                torch.stack([value.double(), (samples if weight is None else weight).double()])
            )
        if on_output is not None:
            output = self.forward(model, batch) if output is None else output
            on_output(output, batch[-1], pairs[0][1].detach())
        return torch.stack(pairs, dim=1)


def is_stateful(metric: Any) -> bool:
    """Return whether `metric` is an object that accumulates batches, as in torchmetrics."""
    return all(callable(getattr(metric, name, None)) for name in ("update", "compute", "reset"))


def _apply(metric: Metric, output: Any, target: Tensor) -> Tensor:
    """Call `metric` on a model's output. torch's own functions get only the logits."""
    is_from_torch = str(getattr(metric, "__module__", "")).startswith("torch.")
    return metric(scores_of(output) if is_from_torch else output, target)


def _takes_model(metric: Metric) -> bool:
    """Return whether `metric` has the signature (model, batch) rather than (output, target)."""
    try:
        return next(iter(inspect.signature(metric).parameters), None) == "model"
    except (TypeError, ValueError):  # some functions written in C have no signature
        return False


def _field(output: Any, name: str) -> Any:
    """Return the entry or attribute `name` of a model's output, or None."""
    return output.get(name) if isinstance(output, Mapping) else getattr(output, name, None)


def scores_of(output: Any) -> Any:
    """Return the `logits` of a model's output if it has any, or else the output itself."""
    logits = None if isinstance(output, Tensor) else _field(output, "logits")
    return output if logits is None else logits


def top1(output: Any, target: Tensor, ignore_index: int = -100) -> Tensor:
    """Return the top-1 accuracy of scores [..., classes] for class indices `target` [...].

    Negative targets and `ignore_index` mark padding, and are not counted.
    """
    output = scores_of(output)
    if not isinstance(output, Tensor):
        raise NoAccuracy(f"top-1 accuracy needs a tensor or logits; got {type(output).__name__}")
    if output.shape[:-1] != target.shape or output.shape[-1] < 2:
        raise NoAccuracy(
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
        One tensor of shape [S, ...] for each element of a sample. For data that `is_collated`, S
        must hold a single batch, such as [1, batch].
    """
    flat = indices.reshape(-1)
    tensors = tensors_of(data)
    if tensors is not None:
        parts = [t.index_select(0, flat.to(t.device)) for t in tensors]
    else:
        positions = flat.tolist()
        samples = (
            data.samples(positions) if isinstance(data, Stream) else [data[i] for i in positions]
        )
        if (collator := _collator(data)) is None:
            parts = [stack(part) for part in zip(*map(_validated_sample, samples), strict=True)]
        else:
            parts = collator(samples)
        if is_collated(data):  # the user's function may also merge or drop samples
            return tuple(part.reshape((*indices.shape[:-1], *part.shape)) for part in parts)
    return tuple(part.reshape((*indices.shape, *part.shape[1:])) for part in parts)


def first_sample(data: Any) -> Sequence[Any]:
    """Return the elements of the first sample. With a collator, they are a batch of one."""
    if (collator := _collator(data)) is None:
        return _validated_sample(data[0])
    with forked_generators():
        return collator([data[0]])


def is_collated(data: Data) -> bool:
    """Return whether a user's function makes the batches, whose shapes may then vary."""
    collator = _collator(data)
    return collator is not None and collator.collate is not None


def _collator(data: Data) -> Collator | None:
    return data.collator if isinstance(data, Collated | Stream) else None


def _keys(data: Data) -> tuple[str, ...] | None:
    """Return the names of a batch's tensors, or None if batches are not dicts."""
    collator = _collator(data)
    return None if collator is None else collator.keys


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
    try:
        return None if stored is None else torch.as_tensor(stored)
    except (TypeError, ValueError, RuntimeError):  # such as names, or boxes of different lengths
        return None


def known_labels(data: Data) -> Tensor | None:
    """Return the class of each sample, int64 [samples], or None if the classes are unknown.

    The classes are the integer targets of in-memory data, or the Dataset's attribute `targets`.
    """
    stored = _stored_targets(data)
    if stored is None:
        return None
    return stored.to("cpu", torch.int64) if stored.ndim == 1 and _is_integer(stored) else None


def _as_dataset(data: Data, name: str, collate: Callable[..., Any] | None) -> Dataset[Any]:
    """Validate the Task's argument `name`, and wrap a tuple of tensors in a TensorDataset."""
    if isinstance(data, Collated):
        data = data.dataset
    if isinstance(data, Mapping) and 0 not in data:
        raise UserError(
            f"`{name}` must be one data set; got a {type(data).__name__} of {[*data][:4]}. Select a"
            " split, or convert columns with datasets.Dataset.from_dict"
        )
    if isinstance(data, tuple):
        if not data:
            raise UserError(f"a Task requires `{name}`: a Dataset or a tuple of tensors")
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
        if (collator := _new_collator(data[0], collate)) is not None:
            data = copy.copy(data)
            data.collator = collator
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
    collator = _new_collator(data[0], collate)
    return data if collator is None else Collated(data, collator)


def _new_collator(sample: Any, collate: Callable[..., Any] | None) -> Collator | None:
    """Return a collator for samples like `sample`, or None if they are tuples to be stacked."""
    if collate is not None or isinstance(sample, Mapping):
        return Collator(collate, sample)
    _validated_sample(sample)
    return None


def tensors_of(data: Data) -> tuple[Tensor, ...] | None:
    """Return the tensors of in-memory data, or None for any other Dataset."""
    if isinstance(data, tuple):
        return data
    # A subclass may transform its samples.
    return data.tensors if type(data) is TensorDataset else None


def _validated_sample(sample: Any) -> Sequence[Any]:
    """Return `sample`. Raise UserError unless it is a non-empty tuple or list."""
    if not isinstance(sample, tuple | list) or not sample:
        raise UserError(
            "a sample must be a tuple (input, ..., target) of tensors or numbers, or a dict;"
            f" got {sample!r:.80}"
        )
    return sample


def _is_integer(tensor: Tensor) -> bool:
    return not (tensor.is_floating_point() or tensor.is_complex() or tensor.dtype == torch.bool)
