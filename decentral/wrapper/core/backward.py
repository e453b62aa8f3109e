"""Calls a function at the end of each `backward()` that has changed a parameter's gradient."""

import weakref
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch._dynamo import compiled_autograd
from torch.autograd import Variable
from torch.utils.weak import WeakTensorKeyDictionary

_NO_PASS = -1  # torch's id of the current backward pass, outside of one
_handles = WeakTensorKeyDictionary()  # by parameter: a later `wrap` replaces an earlier one's hook


class BackwardHooks:
    """Notifies its owner of backward passes. The hooks hold only a weak reference to this object.

    Args:
        on_change: A method of the owner, which is called when a pass begins to change gradients.
        on_end: A method of the owner, which is called just before `backward()` returns. It is not
            called for a pass with `create_graph=True`, whose gradients belong to a graph.
    """

    def __init__(self, on_change: Callable[[], None], on_end: Callable[[], None]):
        self._on_change = weakref.WeakMethod(on_change)
        self._on_end = weakref.WeakMethod(on_end)
        self._hook = torch.compiler.disable(partial(_on_gradient, weakref.ref(self)))
        self._pass: int | None = None  # the last pass whose end is awaited
        self._parameters: list[Tensor] = []
        self._arrived = 0  # gradients of that pass

    def watch(self, parameters: Iterable[Tensor]) -> None:
        """Watch `parameters`, including frozen ones, which the loop may unfreeze."""
        self._parameters = [*parameters]
        unwatch(self._parameters)
        for parameter in self._parameters:
            if parameter.is_floating_point() or parameter.is_complex():
                is_trained = parameter.requires_grad
                parameter.requires_grad_(True)
                handle = parameter.register_post_accumulate_grad_hook(self._hook)
                _handles[parameter] = handle, self._hook
                parameter.requires_grad_(is_trained)

    def is_replaced_on(self, parameters: Iterable[Tensor]) -> bool:
        """Return whether the hooks of another `wrap` watch one of `parameters`."""
        return any(p in _handles and _handles[p][1] is not self._hook for p in parameters)

    def notice(self) -> None:
        """Report that the current pass changes gradients, and await its end."""
        current = torch._C._current_graph_task_id()
        if current == self._pass:
            return
        if (on_change := self._on_change()) is not None:
            on_change()
        if current != _NO_PASS and not torch.is_grad_enabled():
            self._pass = current
            self._arrived = 0
            # DDP and FSDP within a worker complete their gradients in callbacks too, which they
            # may queue after this one. A callback that is queued by a callback runs after those.
            queue: Any = Variable._execution_engine.queue_callback
            queue(partial(queue, torch.compiler.disable(self._end)))

    def count(self) -> None:
        """End a pass at its last gradient, since compiled autograd runs no queued callbacks."""
        self._arrived += 1
        if self._arrived == sum(parameter.requires_grad for parameter in self._parameters):
            self._end()

    def _end(self) -> None:
        """Call `on_end`, unless the pass is part of another, as with reentrant checkpointing."""
        outer = torch._C._current_autograd_node()
        if outer is None:
            if (on_end := self._on_end()) is not None:
                on_end()
            return

        def continue_in_outer_pass(*_: object) -> None:
            handle.remove()
            self.notice()

        handle = outer.register_hook(continue_in_outer_pass)


def unwatch(parameters: Iterable[Tensor]) -> None:
    """Remove the hooks that any `BackwardHooks` has on `parameters`."""
    for parameter in parameters:
        if parameter in _handles:
            handle, _ = _handles.pop(parameter)
            handle.remove()


def _on_gradient(reference: weakref.ref[BackwardHooks], _: Tensor) -> None:
    if (hooks := reference()) is not None:
        hooks.notice()
        if compiled_autograd.in_compiled_autograd_region:
            hooks.count()
