"""The `Task` class: a model, a loss and data, and how they are called on a batch."""

import copy
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.utils.data import DataLoader

from decentral.errors import UserError
from decentral.inspection.snapshot import DataSnapshot
from decentral.tasks.batches.collation import (
    Collate,
    Collator,
    Nested,
    call_with_dict,
    for_loss,
    require_target,
    size_of,
    target_of,
    without_collator,
)
from decentral.tasks.batches.nests import cloned, is_flat, map_leaves
from decentral.tasks.compiled import original
from decentral.tasks.data import (
    Data,
    as_dataset,
    collator_of,
    is_collated,
    is_integer,
    keys_of,
    tensors_of,
    with_collator,
)
from decentral.tasks.hooks import AFTER_STEP, BEFORE_STEP, Hook
from decentral.tasks.loaders import Loader, plain_collate, take_apart
from decentral.tasks.metrics import entries_of, loss_entries, named_metrics, trained_loss
from decentral.tasks.own_shards import joined, per_worker
from decentral.tasks.sampling.prepared import prepared, sets_with_epochs, unwrapped
from decentral.tasks.sampling.sampler_order import SamplerOrder
from decentral.tasks.stream import Stream
from decentral.tasks.target_counts import TargetCounts
from decentral.tasks.user_objects import VARIABLES, OwnFunctions
from decentral.tasks.weights import Alignment
from decentral.utils.generators import forked_generators
from decentral.utils.signatures import signature

type Metric = Callable[..., Any]
"""A loss or metric that returns the mean over a batch, or a dict of such scalars. Its signature is
(output, target), where output = model(*inputs). If its first parameter is named `model`, the
signature is (model, batch), where the batch has one tensor for each element of a sample."""

# The attribute in which a model holds its copies of the loss, the metrics and the hooks.
OWN_FUNCTIONS = "_decentral_functions"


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


class WithLoss(nn.Module):
    """A task's `model` together with its `loss` module, whose parameters are trained too."""

    def __init__(self, model: Any, loss: nn.Module):
        super().__init__()
        self.model, self.loss = model, loss
        of_model = {*model.modules()}
        self._fixed = [n for n, m in loss.named_modules() if not m.training and m not in of_model]

    def train(self, mode: bool = True) -> WithLoss:
        """Set the mode, except in the parts of the loss that began in evaluation mode."""
        super().train(mode)
        for name in self._fixed:
            self.loss.get_submodule(name).training = False
        return self


def model_and_loss(module: Any) -> tuple[Any, nn.Module | None]:
    """Split a trained module into the user's model and, if it is trained too, the loss."""
    return (module.model, module.loss) if isinstance(module, WithLoss) else (module, None)


def shown_path(path: str) -> str:
    """Return the path of a value in a copy of the model, such as `loss.center`, for a message."""
    return path.removeprefix(f"model.{OWN_FUNCTIONS}.").removeprefix(f"{VARIABLES}.")


def own_functions(module: Any) -> Mapping[str, Metric]:
    """Return the functions that belong to this copy of a model. See own_functions.py."""
    return vars(original(model_and_loss(module)[0])).get(OWN_FUNCTIONS, {})


def functions_of(module: Any) -> OwnFunctions | None:
    """Return the `own_functions`, or None if this copy of a model has none."""
    functions = own_functions(module)
    return functions if isinstance(functions, OwnFunctions) else None


def using_variables(module: Any) -> AbstractContextManager[None]:
    """Return the context in which the user's code has the outer variables of this model's copy."""
    functions = functions_of(module)
    return nullcontext() if functions is None else functions.using_variables()


@dataclass
class Task:
    """A training problem: a model, a loss and data.

    A run trains copies, and leaves these objects unchanged. Before training, it also calls the
    model, the loss and the data set in trials, possibly on the CPU and with other batch sizes.

    Batches. A batch is any nest of tuples, lists, dicts and dataclasses. Arrays and lists of
    numbers at its top level become tensors. The model gets a string in a dict only if `forward`
    names it. Before each batch, the run seeds the global generators of torch, NumPy and Python, and
    those of the data set and the collator. Before each epoch, it calls `set_epoch` on the training
    set and the sampler. At step t, worker w of n takes batch n t + w of a sampler. Without a
    sampler, batches are always full, so one may span two epochs. Evaluations ignore `drop_last`.

    Metrics. A function of the output and the target is called once, on the outputs of the whole
    test set, so F1 is exact. If these outputs exceed 1 GiB, or padding would change the result,
    pass an object with `update`, `compute` and `reset`, which is updated batch by batch. A function
    of the model and the batch is averaged over batches. If its name marks it as a perplexity or an
    RMSE, it gets the value of the whole set. For a loss on the next token, the default accuracy and
    torchmetrics objects get shifted targets, but your own functions must shift them.

    Evaluations. If the loss is a mean over samples or targets, the test loss is that mean over the
    whole set. Otherwise, it is the mean over batches. A loss that requires the training mode, as
    for torchvision's detectors, is evaluated in that mode, except for dropout and norm layers.
    Functional dropout, as in `nn.MultiheadAttention`, then stays active. A metric that fails gives
    NaN and a warning. If the last evaluation fails, the model is saved, and a resume repeats it.

    Args:
        model: the model in float32, with the initial parameters that all workers start from.
        loss: a function `loss(output, target)` that returns the mean over the batch as a scalar,
            where `output = model(*inputs)`. A loss that calls the model itself is written
            `loss(model, batch)`, with exactly these names. A batch has the form of a sample, or the
            form that `collate` returns. By default, the model gets the target as `labels`, and the
            loss is `output.loss`. torch's losses get `output.logits`, if there are any. If the loss
            is a module, its parameters are trained too. If it returns a dict, the run minimizes the
            entry `loss`, and records the other scalars: `kl` as `loss_part_kl` on the training
            batches, and as `eval_kl` in evaluations.
        train: the training data: a DataLoader, with its sampler, `collate_fn` and `batch_size`; a
            map-style Dataset of tuples or dicts, such as a `datasets.Dataset`; a tuple of tensors
            or arrays whose first axis indexes the samples; a `Stream` for data that do not fit
            into memory; or a list or a dict with one Dataset or DataLoader for each worker.
            The target is the last element of a tuple, or the entry `labels`, `label`,
            `targets`, `target` or `y` of a dict. A dict's other numeric entries are keyword
            arguments of the model. Floats are cast to the run's dtype.
        test: the test data, in the same form as `train`, except for a `Stream`. A list
            gives each worker its own test set, as `test_shards` does.
        shards: the samples of each worker, as indices into `train`, shape [m_i]. These may be
            tensors, arrays or lists, in a list or in a dict by worker. If None, the config's
            partition splits the data.
        accuracy: a function like `loss` that returns the fraction of correct predictions. If the
            loss takes an output and the targets are integers, the default is top-1 accuracy, which
            skips negative targets and targets that the loss's cross entropy ignores. It comes
            with a warning unless the loss treats the output as class scores. A model with one
            output gets an accuracy too, if `loss` itself is torch's binary cross entropy.
        optimum: the parameters that minimize the mean loss on `train`, flattened to shape [D]. If
            given, a run records its distance from them, unless it holds out validation samples.
        metrics: further functions like `loss`, or torchmetrics objects, by name. They are computed
            on the whole test set. `{"error": f}` adds the columns `eval_error` and so on. A
            MetricCollection works too. If `f` returns a dict, its columns are `eval_error_KEY`.
        test_shards: the test samples of each worker, as indices into `test`, shape [m_i]. The
            worker's local model is also evaluated on them. If the workers' data differ, the default
            is a sample with the class proportions of the worker's training data.
        solve: an alternative to `optimum`: a function that returns the optimum, or None if none
            exists. It is called once with the samples of all workers, as one tensor for each
            element of a sample.
        description: one line about the data, which a run prints and records in summary.json.
        warnings: warnings about the data, which a run prints and records, and reports show.
        collate: a function that combines a list of samples into any nest of tensors, as for a
            DataLoader. By default, samples are stacked.
        check_data: False allows the data and the global variables to differ between workers and
            after a resume, and allows all workers to read the same batches.
        test_collate: the function that evaluations use in place of `collate`, for example without
            Mixup. It gets samples of both `test` and `train`. It is required if `collate` augments
            and a held-out set has no `collate_fn`.
        validation: held-out data in the same form as `test`, which choose the best model. Use this
            instead of the config's `task.validation` if `train` is augmented.
        before_step: a function `before_step(model, now)` that runs on each worker before each
            optimizer step, with that worker's model and a `Now`. It may set attributes, fill
            buffers and change `requires_grad`, and must depend only on `now`. A parameter that
            trains in neither the first nor the last step must start with `requires_grad=True`.
        after_step: a function `after_step(model, now)` that runs on each worker after each step and
            its average, under `no_grad`. It may change the weights, as in a teacher's update.
            Neither hook may add or replace a layer or a parameter. All workers draw the same random
            numbers in the hooks, and under FSDP the parameters are sharded `DTensor`s.
        evaluate: your own validation loop, `evaluate(model)`, which returns a dict of numbers.
            `{"auc": 0.9}` is recorded as `eval_auc`. At each evaluation it gets a copy of the
            averaged model on a worker's device, in evaluation mode and under `no_grad`. If it
            fails, the run saves a checkpoint and ends.

    Raises:
        UserError: if the data or the metrics do not have the form described above.

    Examples:
        >>> import decentral, torch
        >>> x = torch.randn(500, 20)
        >>> y = (x.sum(1) > 0).long()
        >>> task = decentral.Task(
        ...     model=torch.nn.Linear(20, 2),
        ...     loss=torch.nn.functional.cross_entropy,
        ...     train=(x[:400], y[:400]),
        ...     test=(x[400:], y[400:]),
        ... )
        >>> result = decentral.run("quickstart", task=task, engine="sim")
        >>> result.summary["final"]["eval_accuracy"] > 0.8
        True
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
    collate: Collate | None = None
    check_data: bool | None = None  # not True: stored runs name a Task by what is not None
    test_collate: Collate | None = None
    validation: Data | None = None
    before_step: Hook | None = None
    after_step: Hook | None = None
    evaluate: Callable[[Any], Mapping[str, Any]] | None = None
    take_model: frozenset[str] = field(default_factory=frozenset, init=False, repr=False)
    """The names of the metrics, including `loss` and `accuracy`, that take the model itself."""
    _loaders: Mapping[str, Loader] | None = field(default=None, repr=False, kw_only=True)

    def __post_init__(self) -> None:
        """Validate the arguments, and convert each to the one form that the engines read."""
        if isinstance(self.warnings, str):
            self.warnings = [self.warnings]
        self._prepare_functions()
        loaders = self._unpack_loaders(self._join_worker_data())
        self._prepare_data_sets(loaders.get("train"))
        sample = self._add_collators(loaders)
        loaders = {name: replace(each, data=getattr(self, name)) for name, each in loaders.items()}
        self._loaders = loaders or None
        self._check_held_out_keys()
        if self.accuracy is None and self._may_have_classes(sample):
            self.accuracy = top1

    def _prepare_functions(self) -> None:
        """Validate the metrics, the hooks and `evaluate`, and fill in `take_model`."""
        if self.loss is None:
            self.loss = model_loss
        named = named_metrics(self.metrics)
        if isinstance(self.metrics, nn.ModuleDict) and self.accuracy is None:
            self.accuracy = named.pop("accuracy", None)
        self.metrics = named
        for name in self.metrics:
            is_text = isinstance(name, str) and name.strip() and name.isprintable()
            if not is_text or name.endswith("_workers") or name in ("loss", "accuracy"):
                raise UserError(
                    "the name of a metric must be one line of text, must not end with _workers, and"
                    f" must not be loss or accuracy, which a task has already; got {name!r}"
                )
        for name, hook in self.hooks.items():
            if not _takes_two_arguments(hook):
                raise UserError(f"`{name}` must be a function of (model, now); got {hook!r:.80}")
        if not (self.evaluate is None or callable(self.evaluate)):
            raise UserError(f"`evaluate` must be a function of a model; got {self.evaluate!r:.80}")
        metrics = {"loss": self.loss, **self.all_metrics}
        self.take_model = frozenset(name for name in metrics if _takes_model(metrics[name]))

    def _join_worker_data(self) -> dict[str, tuple[Loader, ...]]:
        """Convert each list with the data of each worker to one set, and return the entries."""
        parts = {}
        for name, shards in ("train", "shards"), ("test", "test_shards"), ("validation", None):
            if entries := per_worker(getattr(self, name)):
                if shards and getattr(self, shards) is not None:
                    raise UserError(f"`{name}` lists the data of each worker; remove `{shards}`")
                data, indices, parts[name] = joined(entries, name)
                setattr(self, name, data)
                if shards:
                    setattr(self, shards, indices)
        return parts

    def _prepare_data_sets(self, train_loader: Loader | None) -> None:
        """Convert the training data and the held-out data to data sets."""
        self.train = as_dataset(self.train, "train")
        if not isinstance(self.train, Stream):
            self.train = train_loader.prepare(self.train) if train_loader else prepared(self.train)
        for name, data in self.held_out.items():
            setattr(self, name, prepared(as_dataset(data, name)))

    def _add_collators(self, loaders: Mapping[str, Loader]) -> Any:
        """Give each data set its collator. Return the first training sample, if it was read."""
        loader = loaders.get("train")
        before = self.data_snapshot()
        with forked_generators():
            self.train, sample = self._with_collator(self.train, self.collate, loader)
            for name, data in self.held_out.items():
                collate = self.test_collate or self.collate
                if name in loaders:
                    collate = loaders[name].collate or plain_collate(self.collate, loaders)
                is_like_loader = name in loaders or is_collated(self.train)
                collated, _ = self._with_collator(data, collate, loader if is_like_loader else None)
                setattr(self, name, collated)
        before.restore()
        return sample

    def _check_held_out_keys(self) -> None:
        """Raise UserError unless the samples of each held-out set have the keys of `train`."""
        keys = keys_of(self.train)
        for name, data in self.held_out.items():
            if not is_collated(data) and keys_of(data) != keys:
                raise UserError(
                    f"`{name}` must have the keys of `train`, {keys}; got {keys_of(data)}"
                )

    def _may_have_classes(self, sample: Any) -> bool:
        """Return whether top-1 accuracy may apply, given the first training `sample`."""
        if "loss" in self.take_model:
            return False
        if self.collate or self.test_collate:  # only the first batch of an evaluation will show
            return True
        target = target_of(sample)
        return is_flat(target) and is_integer(torch.as_tensor(target))

    def _unpack_loaders(self, parts: Mapping[str, tuple[Loader, ...]]) -> dict[str, Loader]:
        """Replace each DataLoader by its data set, take its `collate_fn`, and return the rest."""
        given = {"train": self.train, **self.held_out}
        loaders, self.collate, self.test_collate = take_apart(
            given, self.collate, self.test_collate, loaders_of(self), parts
        )
        for name, data in given.items():
            if not isinstance(data, DataLoader):
                continue
            loader = loaders[name]
            is_whole = unwrapped(loader.data) is unwrapped(data.dataset)
            if name == "test" and self.test_shards is not None and not is_whole:
                raise UserError("`test_shards` needs a `test` loader without a custom sampler")
            setattr(self, name, loader.data)
            if loader.warning is not None:
                self.warnings = [*self.warnings, loader.warning]
        return loaders

    def _with_collator(
        self, data: Any, collate: Collate | None, loader: Loader | None
    ) -> tuple[Data, Any]:
        """Return `data` with its collator, and its first sample unless there is a `collate`.

        All sets share the loss. So if training has a `loader`, all get the batches of a DataLoader.
        """
        if collate is not None:
            return with_collator(data, Collator(collate)), None
        sample = data[0]
        names = [*signature(self._signature).parameters] if isinstance(sample, Mapping) else []
        is_open = bool(self.take_model)
        if loader is None:
            collator = Collator.for_samples(sample, names, is_open)
        else:
            # With a sampler, the batches of one step may belong to epochs with different shapes.
            may_stack = loader.sampler is None or not sets_with_epochs(self.train)
            if isinstance(sample, Mapping) and is_collated(self.train):
                may_stack = False  # stacked entries are named by the keys of `train`
            collator = Collator.for_loader(sample, names, is_open, may_stack)
        data = with_collator(data, collator)
        metrics = {"loss": self.loss, **self.all_metrics}
        if any(f is not model_loss for name, f in metrics.items() if name not in self.take_model):
            require_target(collator([sample])[0].value if collator and collator.collate else sample)
        return data, sample

    @property
    def held_out(self) -> dict[str, Data]:
        """The sets `test` and `validation` by name, as far as the task has them."""
        sets = {"test": self.test, "validation": self.validation}
        return {name: data for name, data in sets.items() if data is not None}

    @property
    def hooks(self) -> dict[str, Hook]:
        """The functions `before_step` and `after_step` by name, as far as the task has them."""
        hooks = {BEFORE_STEP: self.before_step, AFTER_STEP: self.after_step}
        return {name: hook for name, hook in hooks.items() if hook is not None}

    def data_snapshot(self) -> DataSnapshot:
        """Save the state of the data sets and collators, in order to undo a trial read."""
        sets = map(without_collator, [self.train, *self.held_out.values()])
        sets = [data for data in sets if not isinstance(data, Stream | list)]
        return DataSnapshot(*sets, self.collate, self.test_collate)

    @property
    def evaluated_train(self) -> Data:
        """The training data, in batches as evaluations make them."""
        if (collate := given_test_collate(self)) is None:
            return self.train
        return with_collator(self.train, Collator(collate))

    @property
    def _signature(self) -> Callable[..., Any]:
        """The function whose parameters name the model's inputs."""
        return original(model_and_loss(self.model)[0]).forward

    @property
    def all_metrics(self) -> dict[str, Metric]:
        """The functions to evaluate besides the loss: `accuracy`, if defined, and `metrics`."""
        accuracy = self.accuracy
        if accuracy in (None, top1):
            accuracy = binary_accuracy_for(self.loss) or accuracy
        return ({} if accuracy is None else {"accuracy": accuracy}) | dict(self.metrics)

    def compute(
        self, model: Callable[..., Any], batch: Sequence[Any], names: Sequence[str] = ("loss",)
    ) -> list[Tensor]:
        """Compute the loss or other metrics on a batch.

        The metrics that take the model's output share one forward pass. Return one scalar for each
        of `names`: "loss", or keys of `all_metrics`. `batch` is a result of `fetch`.
        """
        results = self._compute(model, batch, names, {})[0]
        return [
            trained_loss(result) if name == "loss" else result
            for name, result in zip(names, results, strict=True)
        ]

    def call_loss(self, model: Callable[..., Any], batch: Sequence[Any]) -> Any:
        """Return what the loss returns for a batch, which may be a dict."""
        return self._compute(model, batch, ("loss",), {})[0][0]

    def _compute(
        self,
        model: Callable[..., Any],
        batch: Sequence[Any],
        names: Sequence[str],
        overrides: Mapping[str, Metric],
        on_error: Callable[[str, Exception], None] | None = None,
    ) -> tuple[list[Any], Any]:
        """Return each function's result, and the model's output or None if nothing needed it."""
        output = None
        values = []
        for name in names:
            if name != "loss":
                metric = {**self.all_metrics, **own_functions(model), **overrides}[name]
            else:
                metric = self._loss_of(model)
            if name in self.take_model:
                call = partial(self._call_with_model, name, metric, model_and_loss(model)[0], batch)
            else:
                needs_target = metric is not model_loss and name not in overrides
                target = require_target(self.unpacked(batch)) if needs_target else None
                output = self.forward(model, batch) if output is None else output
                if name == "loss" or name in overrides:
                    call = partial(_apply, metric, output, target)
                else:
                    call = partial(_apply, metric, *cloned((output, target)))
            try:
                with using_variables(model):
                    values.append(call())
            except Exception as error:
                if on_error is None or name == "loss":
                    raise
                on_error(name, error)
                values.append(math.nan)
        return values, output

    def _loss_of(self, model: Any) -> Metric:
        """Return the loss to call with `model`."""
        return model.loss if isinstance(model, WithLoss) else self.loss_for(model)

    def loss_for(self, model: Any) -> Metric:
        """Return the loss, or the copy that belongs to `model` if the loss refers to the model."""
        return own_functions(model).get("loss", self.loss)

    def loss_of_output(self, model: Any, output: Any, target: Any) -> Tensor:
        """Compute the loss from an `output` of `model`."""
        with using_variables(model):
            return trained_loss(_apply(self._loss_of(model), output, target))

    def _call_with_model(
        self, name: str, metric: Metric, model: Any, batch: Sequence[Any]
    ) -> Tensor:
        """Call a function of (model, batch). A metric gets a copy of the batch."""
        given = self.unpacked(batch) if name == "loss" else cloned(self.unpacked(batch))
        return metric(model, for_loss(given, self._signature))

    def unpacked(self, batch: Sequence[Any]) -> Any:
        """Return a batch of the engines in the user's form, as a DataLoader would give it."""
        collator, keys = collator_of(self.train), keys_of(self.train)
        if isinstance(batch[0], Nested):
            return map_leaves(lambda leaf: leaf, batch[0].value)  # a loss may pop its entries
        if collator is None or keys is None:
            return tuple(batch)
        return {key: batch[keys.index(key)] for key in collator.keys or ()}

    def score(self, name: str, output: Any, target: Any, model: Any = None) -> Tensor:
        """Compute the metric function `name` from the output, with the copy in `model` if given."""
        if model is None:
            return _apply(self.all_metrics[name], output, target)
        with using_variables(model):
            return _apply(own_functions(model)[name], output, target)

    def forward(self, model: Callable[..., Any], batch: Sequence[Any]) -> Any:
        """Return the output of `model` on a batch."""
        model, given = model_and_loss(model)[0], self.unpacked(batch)
        with using_variables(model):
            if isinstance(given, Mapping):
                return call_with_dict(model, self._signature, given, self.loss is model_loss)
            if target_of(given) is None:
                return model(*given) if isinstance(given, tuple) else model(given)
            if self.loss is model_loss:
                return model(*given[:-1], labels=given[-1])
            return model(*given[:-1])

    @contextmanager
    def evaluating_loss(self, model: Any) -> Iterator[None]:
        """Put the loss in evaluation mode within the context, if it is a module or its method.

        The layers of `model` keep their mode, even if the loss holds them.
        """
        function = self.loss_for(model)
        loss: Any = getattr(function, "__self__", function)
        is_training = isinstance(loss, nn.Module) and loss.training
        layers = {*model.modules()} if is_training and isinstance(model, nn.Module) else set()
        if not is_training or loss in layers:
            yield
            return
        modes = {module: module.training for module in loss.modules()}
        loss.eval()
        for layer in layers & modes.keys():
            layer.training = modes[layer]
        try:
            yield
        finally:
            loss.train()
            for module, mode in modes.items():
                module.training = mode

    def evaluate_batch(
        self,
        model: Callable[..., Any],
        batch: Sequence[Any],
        names: Sequence[str],
        on_output: Callable[[Any, Any, Tensor], None] | None = None,
        loss_trains: bool = False,
        alignment: Alignment | None = None,
        entries: Mapping[str, Sequence[str]] | None = None,
        head: int = 0,
        size: int | None = None,
        follows_count: bool = False,
        on_error: Callable[[str, Exception], None] | None = None,
        on_loss: Callable[[Mapping[str, Any]], None] | None = None,
    ) -> Tensor:
        """Compute metrics on a batch, with the weights needed to average them over batches.

        A weight is the batch's `size`, unless a cross entropy or the default accuracy ignores or
        weights some targets. The other entries of a loss have the loss's weight by default.

        Args:
            model: the model to evaluate.
            batch: a batch, as `fetch` returns it.
            names: the metrics to compute. "loss" must come first, because the default accuracy
                skips the targets that the loss ignores.
            on_output: called with the model's output, the target and the weight of the loss.
            loss_trains: whether the loss needs the outputs of the training mode.
            alignment: how the loss pairs a sequence's scores with its targets, if that is known.
            entries: for a loss or metric that returns a dict, the entries that replace its name.
            head: which of the loss's cross entropies gives the default accuracy, counted from the
                last, if the output has several parts and there is no `alignment`.
            size: the number of samples; by default, the length of the batch's first axis.
            follows_count: whether the loss is weighted as with `gradient.mean_over=targets`.
            on_error: called with the name and the error of a metric that fails, whose value is
                then NaN. By default, the error is raised.
            on_loss: called with the scalars that the loss returns, by name.

        Returns:
            The values in row 0 and their weights in row 1, float64 [2, names].
        """
        means = TargetCounts(evaluates=True)
        ignored = means.ignore_index
        target = given_target = target_of(self.unpacked(batch))

        def accuracy(output: Any, _: Tensor) -> Tensor:
            nonlocal target, ignored
            if not (isinstance(target, Tensor) and is_integer(target)):
                raise NoAccuracy("top-1 accuracy needs classes as targets")
            ignored = means.ignore_index  # for the weight, even if no scores are found
            output, target, ignored = _scored(output, target, means, alignment, head)
            return top1(output, target, ignored)

        is_top1 = "accuracy" in names and self.all_metrics["accuracy"] is top1
        overrides = {"accuracy": accuracy} if is_top1 else {}
        followed = TargetCounts()
        loss_mode = nullcontext() if loss_trains else self.evaluating_loss(model)
        with loss_mode, means, followed if follows_count else nullcontext():
            first = []
            if loss_trains:
                with _training_outputs(model):
                    first = self._compute(model, batch, ["loss"], {})[0]
            values, output = self._compute(model, batch, names[len(first) :], overrides, on_error)
        values = [*first, *values]
        of_loss = loss_entries(values[0])
        if on_loss is not None:
            on_loss(of_loss)
        samples = torch.tensor(size or size_of(tuple(batch)), device=of_loss["loss"].device)
        pairs = []
        results = {}
        for name, result in zip(names, values, strict=True):
            found = of_loss if name == "loss" else entries_of(name, result)
            results |= {key: found.get(key, math.nan) for key in (entries or {}).get(name, [name])}
        for name, value in results.items():
            weight = means.count_of(value)
            if name in of_loss and weight is None:
                weight = followed.count_of(value)
                if weight is None and name != "loss":
                    weight = pairs[0][1]  # so that the terms of a sum still add up to the loss
            if name in overrides:
                weight = _is_labelled(target, ignored).sum()
            if not isinstance(value, Tensor):
                value = samples.new_tensor(value, dtype=torch.float64)
            pair = value, samples if weight is None else weight  # a metric may have left the GPU
            pairs.append(torch.stack([each.to(samples.device, torch.float64) for each in pair]))
        if on_output is not None:
            output = self.forward(model, batch) if output is None else output
            on_output(output, given_target, pairs[0][1].detach())
        return torch.stack(pairs, dim=1)


@contextmanager
def _training_outputs(model: Any) -> Iterator[None]:
    """Set the training flag of a model's containers. Layers such as dropout and norms keep theirs.

    The detectors of torchvision, for example, return their losses only with that flag.
    """
    containers = [module for module in model.modules() if module is model or [*module.children()]]
    containers = [module for module in containers if not hasattr(module, "running_mean")]
    for module in containers:
        module.training = True
    try:
        yield
    finally:
        for module in containers:
            module.training = False


def is_stateful(metric: Any) -> bool:
    """Return whether `metric` is an object that accumulates batches, as in torchmetrics."""
    return all(callable(getattr(metric, name, None)) for name in ("update", "compute", "reset"))


def _apply(metric: Metric, output: Any, target: Any) -> Tensor:
    """Call `metric` on a model's output. torch's own functions get only the logits."""
    is_from_torch = str(getattr(metric, "__module__", "")).startswith("torch.")
    return metric(scores_of(output) if is_from_torch else output, target)


def _takes_model(metric: Metric) -> bool:
    """Return whether `metric` has the signature (model, batch) rather than (output, target)."""
    metric = metric.forward if isinstance(metric, nn.Module) else metric
    try:
        return next(iter(signature(metric).parameters), None) == "model"
    except TypeError, ValueError:  # some functions written in C have no signature
        return False


def _takes_two_arguments(function: Any) -> bool:
    try:
        signature(function).bind(None, None)
    except TypeError:
        return False
    except ValueError:  # it has no signature
        pass
    return True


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


def accuracy_of_probabilities(output: Any, target: Tensor, threshold: float = 0.5) -> Tensor:
    """Return the accuracy of a classifier that has one output for each sample."""
    return ((scores_of(output).flatten() > threshold) == (target.flatten() > 0.5)).double().mean()


def accuracy_of_logits(output: Any, target: Tensor) -> Tensor:
    """Return `accuracy_of_probabilities` for outputs to which the loss applies the sigmoid."""
    return accuracy_of_probabilities(output, target, threshold=0.0)


def binary_accuracy_for(loss: Metric) -> Metric | None:
    """Return the default accuracy if `loss` is torch's binary cross entropy, and otherwise None."""
    if isinstance(loss, nn.BCEWithLogitsLoss) or loss is F.binary_cross_entropy_with_logits:
        return accuracy_of_logits
    if isinstance(loss, nn.BCELoss) or loss is F.binary_cross_entropy:
        return accuracy_of_probabilities
    return None


def _scored(
    output: Any, target: Tensor, means: TargetCounts, alignment: Alignment | None, head: int
) -> tuple[Any, Tensor, int]:
    """Return the scores, the targets and the ignored class that the default accuracy compares.

    `means` has watched the loss. `Task.evaluate_batch` describes `alignment` and `head`.
    """
    if alignment is not None:
        return *alignment.of(scores_of(output), target), alignment.ignore_index
    if target.ndim > 1 and len(means.compared) == 1:
        return means.compared[0]
    if target.ndim > 1 and not isinstance(output, Tensor):
        if len(means.compared) <= head:
            raise NoAccuracy("the loss does not show which scores belong to the targets")
        return means.compared[-1 - head]
    return output, target, means.ignore_index


def _is_labelled(target: Tensor, ignore_index: int) -> Tensor:
    """Return a mask of the targets that are neither negative nor `ignore_index`."""
    return (target >= 0) & (target != ignore_index)


def loaders_of(task: Task) -> Mapping[str, Loader]:
    """Return what `task` has taken from DataLoaders, by the name of the argument."""
    return task._loaders or {}


def given_test_collate(task: Task) -> Collate | None:
    """Return the task's `test_collate`, unless it is only the function of a held-out loader."""
    is_lent = any(each.lent_collate is task.test_collate for each in loaders_of(task).values())
    return None if is_lent else task.test_collate


def order_of(task: Task) -> SamplerOrder | None:
    """Return the batches of the training loader's sampler, once `build_task` has listed them."""
    return loaders_of(task)["train"].order if "train" in loaders_of(task) else None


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

    data: dict[str, Any] = {n: narrow(getattr(task, n)) for n in ("train", "test", "validation")}
    loaders = {name: replace(each, data=data[name]) for name, each in loaders_of(task).items()}
    return replace(task, **data, _loaders=loaders)


def with_order(task: Task, seed: int, batch_size: int | None) -> Task:
    """Return `task` with the batch order of its sampler, if any. See `Loader.for_run`."""
    data = {"train": task.train, **task.held_out}
    has_loader = any(isinstance(each, DataLoader) for each in data.values())
    if has_loader or any(each.data is not data.get(n) for n, each in loaders_of(task).items()):
        task = replace(task)  # data have been assigned to it
    if "train" not in (loaders := loaders_of(task)):
        return task
    task = copy.copy(task)
    task._loaders = {**loaders, "train": loaders["train"].for_run(seed, batch_size)}
    return task
