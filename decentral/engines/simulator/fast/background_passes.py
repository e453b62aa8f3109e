"""Runs the backward passes of workers with their own modules in background threads.

All of a user's code stays in the calling thread and in the workers' order, so it draws the same
random numbers and needs no locks. A thread only gets a backward pass that runs none of that code.
"""

from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from decentral.engines.simulator.pass_sizes import storage_bytes
from decentral.training.model.gradients import autograd_nodes
from decentral.training.model.module_copies import hooks_of
from decentral.training.model.shared_weights import saved_by

# A backward pass takes twice as long as a forward pass, so more threads would wait for the caller.
MAX_THREADS = 2
# Limits on the size of a pass's parameters and saved tensors. For smaller passes, switching threads
# costs more than it saves. Larger ones are faster with torch's intra-op threads.
MIN_BYTES, MAX_BYTES = 2**17, 2**24


class BackgroundPasses:
    """Runs backward passes in a thread pool, or in the calling thread if `threads` is 1."""

    def __init__(self, threads: int):
        pool = ThreadPoolExecutor(MAX_THREADS, "passes", torch.set_num_threads, (1,))
        self._pool = pool if threads > 1 else None

    def start(self, loss: Tensor, parameters: Sequence[Tensor], next_hook: int) -> Future | None:
        """Start the backward pass of `loss`, and return None if it has ended already.

        `saved_tensors` describes the arguments.
        """
        saved = saved_tensors(loss, parameters, next_hook)
        for name, each in saved or ():
            # The next pass may overwrite a constant, such as a batch or a global tensor.
            tensor = None if "result" in name else each.data
            if tensor is not None and not tensor.requires_grad:
                each.register_hooks(Tensor.clone, lambda copy: copy)
        if saved is None or self._pool is None:
            return loss.backward()
        return self._pool.submit(loss.backward)


def saved_tensors(loss: Tensor, parameters: Sequence[Tensor], next_hook: int) -> list[Any] | None:
    """Return the named `SavedTensor`s of the graph of `loss`, or None if it is not thread-safe.

    A graph is not thread-safe if it runs Python code, or has leaves other than `parameters`.
    `next_hook` is `RemovableHandle.next_id` before the forward pass.
    """
    if RemovableHandle.next_id != next_hook or any(any(hooks_of(each)) for each in parameters):
        return None
    leaves = {None, *(each for each in parameters if each.requires_grad)}
    saved = []
    for node in autograd_nodes(loss):
        if (entries := saved_by(node)) is None or getattr(node, "variable", None) not in leaves:
            return None
        saved += entries
    return saved if all(each.unpack_hook is None for _, each in saved) else None


def gains_from_threads(loss: Tensor, parameters: Sequence[Tensor], next_hook: int) -> bool:
    """Return whether passes like that of `loss` may run in the background, and gain from it."""
    if (saved := saved_tensors(loss, parameters, next_hook)) is None:
        return False
    size = sum(storage_bytes([*parameters, *(each.data for _, each in saved)]))
    return MIN_BYTES <= size <= MAX_BYTES
