"""Starts the message of `overlap` at the next forward pass, instead of at the end of a step.

A script's own collectives between two steps, such as an all-reduce of the loss, then find the link
free. `PeerComm` starts the message before any other exchange, so the workers' passes may differ.
"""

from collections.abc import Callable
from contextlib import suppress

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from decentral.errors import PeerError
from decentral.network.peer import PeerComm
from decentral.wrapper.core.checks import _Hook


class _HookRemover:
    """A placeholder for unpickling. Models saved by releases up to 0.14 refer to this class."""

    def __init__(self, *fields: object):
        pass


class DeferredSend:
    """Defers sending for as long as hooks on `module` or its children see the forward passes."""

    def __init__(self, module: nn.Module):
        self._modules = module, *module.children()
        self._hooks: list[RemovableHandle] = []
        self._sees_passes = True

    def defer(self, comm: PeerComm, send: Callable[[], None]) -> None:
        """Call `send` before the next training pass, or before the next exchange of `comm`."""

        def start() -> None:
            self._remove_hooks()
            with torch.no_grad():
                send()

        def start_quietly() -> None:
            with suppress(PeerError):  # this may be the script's end; the next exchange raises it
                comm.start_deferred()

        def on_forward() -> None:
            if not torch.compiler.is_compiling() and torch.is_grad_enabled():
                start_quietly()

        self._remove_hooks()
        comm.deferred = start
        for module in self._modules if self._sees_passes else ():
            self._hooks.append(module.register_forward_pre_hook(_Hook(on_forward)))
        if not self._hooks:
            start_quietly()

    def after_gradient(self, comm: PeerComm) -> None:
        """Stop deferring if the hooks have missed a pass, for example because it was compiled."""
        self._sees_passes &= comm.deferred is None
        comm.start_deferred()

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()
