"""Runs the backward passes of workers with their own modules in background threads.

All of a user's code stays in the calling thread and in the workers' order, so it draws the same
random numbers and needs no locks. A thread only gets a backward pass that runs no Python.
"""

from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor
from torch.autograd.graph import Node
from torch.utils.hooks import RemovableHandle

from decentral.training.model.gradients import autograd_nodes, parameters_of
from decentral.training.model.module_copies import hooks_of
from decentral.training.model.shared_weights import saved_by

# A backward pass takes twice as long as a forward pass, so more threads would wait for the caller.
MAX_THREADS = 2
# The parameters and saved tensors of a pass. A smaller one is done before a thread has woken up,
# and the operations of a larger one use the cores well by themselves.
MIN_BYTES, MAX_BYTES = 2**17, 2**24


def backward_pool() -> ThreadPoolExecutor:
    return ThreadPoolExecutor(MAX_THREADS, "passes", torch.set_num_threads, (1,))


def is_self_contained(loss: Tensor, parameters: Sequence[Tensor], next_hook: int) -> bool:
    """Return whether the backward pass of `loss` runs no Python, and reaches only `parameters`.

    `next_hook` is `RemovableHandle.next_id` before the forward pass.
    """
    if RemovableHandle.next_id != next_hook or any(any(hooks_of(each)) for each in parameters):
        return False
    nodes = autograd_nodes(loss)
    return parameters_of(nodes) <= {*parameters} and all(map(_runs_no_python, nodes))


def _runs_no_python(node: Node) -> bool:
    saved = saved_by(node)
    return saved is not None and all(each.unpack_hook is None for each in saved)


def saved_bytes(loss: Tensor) -> int:
    """Return the memory of the tensors that the graph of `loss` holds."""
    saved = (each.data for node in autograd_nodes(loss) for each in saved_by(node) or ())
    blocks = [t.untyped_storage() for t in saved if t is not None and t.layout is torch.strided]
    return sum({block.data_ptr(): block.nbytes() for block in blocks}.values())
