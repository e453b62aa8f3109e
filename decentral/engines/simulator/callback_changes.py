"""Passes the changes of callbacks on to simulated workers whose loss refers to the model."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from decentral.engines.simulator.stacked_gradient import StackedGradient
from decentral.tasks.object_paths import Path, follow
from decentral.training.model.flat_model import FlatModel
from decentral.training.model.object_changes import ObjectChanges
from decentral.training.model.user_objects import functions_of


class CallbackChanges:
    """Repeats what callbacks change in the user's objects, in all copies of `model`.

    A callback may also load the averaged model into the user's, to draw samples from it. That must
    not overwrite the state of the workers. So a value that training has changed is never repeated.
    """

    def __init__(self, model: FlatModel):
        self._model = model
        self._functions = functions_of(model.module)
        # What training has changed: the names of buffers, and the paths of other values.
        self._trained_buffers: set[str] = set()
        self._trained_paths: set[Path] = set()
        self._buffer_names: dict[int, str] = {}  # by id, during callbacks

    @contextmanager
    def training(self, gradient: StackedGradient) -> Iterator[None]:
        """Note the values that the steps within the context change in the first worker."""
        if self._functions is None:
            yield
            return
        before = {name: rows[0].clone() for name, rows in gradient.buffers_by_name.items()}
        if gradient.modules is None:  # stacked workers change only buffers
            yield
        else:
            with self._watching(gradient.model_of(0).module):
                yield
        for name, rows in gradient.buffers_by_name.items():
            # An average of equal values may be rounded.
            rounding = torch.finfo(rows.dtype).eps ** 0.5 if rows.is_floating_point() else 0.0
            if not rows[0].allclose(before[name], rounding, 0.0, equal_nan=True):
                self._trained_buffers.add(name)

    @contextmanager
    def _watching(self, module: nn.Module) -> Iterator[None]:
        """Note the changes in a worker's `module`, except for the tensors that each pass loads."""
        functions = functions_of(module)
        assert functions is not None, "each copy of the model has its own functions"
        loaded = {*map(id, module.buffers())}
        loaded |= {id(p) for p in module.parameters() if p.requires_grad}
        watch = ObjectChanges(functions.roots, functions.originals.roots, loaded, with_data=False)
        yield
        buffers = {*map(id, module.buffers())}
        self._trained_paths |= {each.path for each in watch if id(each.value) not in buffers}

    def _is_trained(self, path: Path) -> bool:
        """Return whether training has changed the value at `path`, or an object that holds it."""
        if any(path[: end + 1] in self._trained_paths for end in range(len(path))):
            return True
        assert self._functions is not None
        value = follow(self._functions.roots, path)
        return self._buffer_names.get(id(value)) in self._trained_buffers

    @contextmanager
    def calling_back(self, gradient: StackedGradient, buffers: Tensor) -> Iterator[None]:
        """Repeat the changes of the callbacks within the context, also in `buffers` [n, B]."""
        if (functions := self._functions) is None:
            yield
            return
        self._buffer_names = {id(b): name for name, b in self._model.module.named_buffers()}
        with functions.originals.repeating_changes(functions, self._is_trained) as paths:
            yield
        views = self._model.buffers.views(buffers)  # an asynchronous method has its own
        for name in gradient.load_buffers_at(paths) & views.keys():
            views[name].copy_(gradient.buffers_by_name[name])
