"""Finds out whether a callback or a stream has changed what the model, the loss or a hook reads.

Workers train copies, so such a change would be lost. Training never touches the user's objects, so
a comparison with their initial state finds the change.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from numbers import Number
from types import FunctionType
from typing import Any

import torch
from torch import Tensor, nn

from decentral.engines.experiment import Experiment
from decentral.errors import RunError
from decentral.inspection.closures import names_used_by
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import BoundSnapshot, Change, sample_of
from decentral.tasks.task import Task, model_and_loss
from decentral.training.model.flat_model import dense_buffers
from decentral.utils.signatures import signature

REMEDY = (
    "Workers train their own copies, so make that change in the task's before_step(model, now)."
    " It finds the numbers that callbacks have returned in now.values. For inference, change"
    " progress.model instead (docs/own_task.md)"
)


class LostChanges:
    """Compares the user's model, loss and hooks with their state before training.

    A value matters if their code reads it and never assigns it. A callback may use the model for
    inference, so the comparison ignores the model's mode, its trained weights, and the values that
    training changes too. After a callback has loaded weights, it also ignores frozen parameters,
    into which adapters may be merged, and attributes that were None, such as caches.

    Args:
        experiment: The experiment, whose `given` task has these objects.
        trained_model: Returns the current mean of the workers' models.
        changed_by_training: Returns the paths that have changed in a worker's model and loss.
    """

    def __init__(
        self,
        experiment: Experiment,
        trained_model: Callable[[], nn.Module],
        changed_by_training: Callable[[], Collection[str]],
    ):
        self._task = task = experiment.given
        self._model, self._dtype = task.model, experiment.dtype
        self._trained_model, self._changed_by_training = trained_model, changed_by_training
        self._trains = {name: p.requires_grad for name, p in task.model.named_parameters()}
        self._modes = {name: layer.training for name, layer in task.model.named_modules()}
        tensors = _tensors(task.model)
        self._initial = {name: sample_of(t).to("cpu", copy=True) for name, t in tensors.items()}
        roots = {"model": task.model, "loss": task.loss, **task.hooks}
        self._objects = BoundSnapshot(tensors.values(), (), **roots)
        held = [v for v in self._objects.values() if isinstance(v, nn.Module | FunctionType)]
        self._functions = [*roots.values(), *held]
        self._outer = OuterState(self._functions, tensors.values())
        self._changed_by_callbacks: set[str] = set()  # the paths of outer values

    @contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Note which outer values change in the context. Workers and streams may change others."""
        before = self._outer.marks()
        yield
        changed = self._outer.marks().items() - before.items()
        self._changed_by_callbacks.update(f"{name}.{key}" for (name, key), _ in changed)

    def check(self, suspect: str, step: int) -> None:
        """Raise RunError if something has changed by `step`. The message blames `suspect`."""
        parameters = self._model.named_parameters()
        is_loaded = any(self._trains.get(n) and self._has_changed(n, p) for n, p in parameters)
        change = self._switched_part(is_loaded)
        if change is None and (paths := self._changed_paths(is_loaded)):
            path = paths[0].removeprefix("outer.")
            change = f"changed a value that the model, the loss or a hook reads: {path}"
        if change is not None:
            raise RunError(f"by step {step}, {suspect} has {change}. {REMEDY}")

    def _switched_part(self, is_loaded: bool) -> str | None:
        """Describe a parameter or layer that has been frozen or unfrozen, or return None."""
        model = self._model
        parameters = {n: p for n, p in model.named_parameters() if n in self._trains}
        switched = [name for name, p in parameters.items() if p.requires_grad != self._trains[name]]
        if unfrozen := [name for name in switched if not self._trains[name]]:
            return f"unfrozen {unfrozen[0]}"
        modes = {n: layer.training for n, layer in model.named_modules() if n in self._modes}
        layers = [name for name, mode in modes.items() if mode != self._modes[name]]
        if not (switched or layers) or is_loaded:
            return None
        if switched:
            return f"frozen {switched[0]}"
        is_one_mode = len({*modes.values()}) == 1  # as after `model.eval()` for inference
        return None if is_one_mode else f"switched the mode of {layers[0] or 'the model'}"

    def _changed_paths(self, is_loaded: bool) -> list[str]:
        """Return the paths of the changed values that matter."""
        changes = [c for c in self._outer.differences() if c.name in self._changed_by_callbacks]
        changes += self._objects.differences()
        of_model = {f"model.{name}" for name in self._initial}
        paths = [c.name for c in changes if c.name not in of_model and _is_setting(c, is_loaded)]
        paths += [f"model.{name}" for name in self._changed_tensors(is_loaded)]
        if not paths:
            return []
        modules = [each for each in self._functions if isinstance(each, nn.Module)]
        owners = [*modules, *self._outer.variables.values()]
        functions = [*self._functions, *(module.train for module in modules)]
        read, assigned = names_used_by(functions, owners, _arguments_from_run(self._task))
        read.update(key for each in functions if isinstance(each, partial) for key in each.keywords)
        read -= assigned
        paths = [path for path in paths if read.issuperset(_keys_of(path))]
        if not paths:
            return []
        by_training = {key for path in self._changed_by_training() for key in _keys_of(path)[-1:]}
        return [path for path in paths if by_training.isdisjoint(_keys_of(path)[-1:])]

    def _changed_tensors(self, is_loaded: bool) -> list[str]:
        """Return the model's untrained tensors that the user has changed, and training has not."""
        tensors = _tensors(self._model)
        names = [n for n in tensors if not self._trains.get(n) and self._has_changed(n, tensors[n])]
        if is_loaded:  # a loaded counter may have returned to its initial value in the workers
            names = [n for n in names if n not in self._trains and tensors[n].is_floating_point()]
        trained = _tensors(model_and_loss(self._trained_model())[0]) if names else {}
        return [n for n in names if n in trained and not self._has_changed(n, trained[n])]

    def _has_changed(self, name: str, tensor: Tensor) -> bool:
        """Return whether `tensor` differs from the initial one by more than a cast explains."""
        value = sample_of(tensor).cpu()
        if (initial := self._initial.get(name)) is None or value.shape != initial.shape:
            return False
        if not value.is_floating_point():
            return not value.equal(initial)
        rounding = max(torch.finfo(dtype).eps for dtype in (value.dtype, self._dtype))
        return not value.to(initial.dtype).allclose(initial, rounding, 0.0, equal_nan=True)


def _is_setting(change: Change, is_loaded: bool) -> bool:
    """Return whether `change` gives a new value, rather than extending a log or moving a tensor."""
    name, old, new, is_created = change
    if is_created:
        return not (is_loaded and old is None) and not name.rpartition(".")[2].isdigit()
    if isinstance(old, Tensor) and isinstance(new, Tensor):
        return not old.cpu().equal(new.cpu())
    if isinstance(old, list):  # a log begins empty
        return bool(old) and all(isinstance(each, Number) for each in old)
    return True


def _arguments_from_run(task: Task) -> set[str]:
    """Return the parameters in which the loss and the hooks get batches, outputs and `now`."""
    names = set()
    for name, function in {"loss": task.loss, **task.hooks}.items():
        takes_model = name != "loss" or name in task.take_model
        with suppress(ValueError):  # some functions written in C have no signature
            parameters = [*signature(getattr(function, "forward", function)).parameters]
            names.update(parameters[1 if takes_model else 0 : 2])
    return names


def _keys_of(path: str) -> list[str]:
    """Return the names that code must use to read `path`. It may iterate over a model's layers."""
    root, *keys = (key for key in path.split(".") if not key.isdigit())
    return keys[-1:] if root == "model" else keys


def _tensors(model: nn.Module) -> dict[str, Any]:
    return dict(model.named_parameters()) | dense_buffers(model)
