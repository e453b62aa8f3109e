"""Launches all kernels of a pass at once, as a CUDA graph: simulated steps are 4 to 7 times faster.

A pass over small models consists of a few hundred short kernels. Python takes longer to launch one
of them than the GPU takes to run it.
"""

import logging
import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decentral.errors import first_line
from decentral.tasks.generators import drawn_since, generator_states
from decentral.training.snapshot import Snapshot

log = logging.getLogger(__name__)

# Each graph keeps memory for its arguments. Intermediate results share memory.
MAX_GRAPHS = 8


Do = Callable[[tuple[Tensor, ...]], Tensor]


class _Graph(NamedTuple):
    graph: torch.cuda.CUDAGraph
    arguments: tuple[Tensor, ...]
    result: Tensor


class CudaGraphs:
    """Calls functions on a GPU: the second call of a kind records a graph, later ones replay it.

    The first call checks whether a graph would do the same as the function. It would not, if the
    function waits for the GPU (`.item()`, a shape that depends on values, a copy from the host), or
    draws random numbers or counts on the host. Such a function gets no graph, and a warning says
    why. Random numbers on the GPU are the same with and without a graph.

    Args:
        modules: the function must not change plain attributes of these modules.
    """

    def __init__(self, modules: nn.Module):
        self._modules = modules
        self._refused = False
        self._seen: set[Hashable] = set()
        self._graphs: dict[Hashable, _Graph] = {}
        self._pool = torch.cuda.graph_pool_handle()

    def __call__(self, do: Do, arguments: tuple[Tensor, ...], key: Hashable) -> Tensor:
        """Return `do(arguments)` as a new tensor.

        Calls with the same key must pass the same `do`, and all other tensors that it reads or
        writes must stay at their place in memory.
        """
        key = key, tuple((tensor.shape, tensor.dtype) for tensor in arguments)
        if self._refused:
            return do(arguments)
        if key in self._graphs:
            return self._replay(key, arguments)
        if key not in self._seen:
            self._seen.add(key)
            return self._watched(do, arguments)
        if len(self._graphs) < MAX_GRAPHS and self._record(do, arguments, key):
            return self._replay(key, arguments)
        return do(arguments)

    def _replay(self, key: Hashable, arguments: tuple[Tensor, ...]) -> Tensor:
        recorded = self._graphs[key]
        for static, tensor in zip(recorded.arguments, arguments, strict=True):
            static.copy_(tensor)
        recorded.graph.replay()
        return recorded.result.clone()

    def _record(self, do: Do, arguments: tuple[Tensor, ...], key: Hashable) -> bool:
        """Record a graph; returns whether that worked."""
        graph, static = torch.cuda.CUDAGraph(), tuple(tensor.clone() for tensor in arguments)
        stream, generator = torch.cuda.current_stream(), _generator()
        before = generator.clone_state()
        try:
            # "thread_local", because other threads, such as readers, may allocate GPU memory.
            with torch.cuda.graph(graph, pool=self._pool, capture_error_mode="thread_local"):
                result = do(static)
        except RuntimeError as error:
            # torch restores neither the stream nor the generator after an error.
            torch.cuda.set_stream(stream)
            generator.graphsafe_set_state(before)
            self._refuse(first_line(error))
            return False
        self._graphs[key] = _Graph(graph, static, result)
        return True

    def _watched(self, do: Do, arguments: tuple[Tensor, ...]) -> Tensor:
        drawn, counted = generator_states(), Snapshot(model=self._modules)
        generator = _generator()
        before = generator.get_state()
        try:
            with _forbid_synchronization():
                result = do(arguments)
        except RuntimeError as error:
            self._refuse(first_line(error))  # an error of the model itself is raised again below
            generator.set_state(before)
            return do(arguments)
        if drawn_since(drawn):
            self._refuse("the model draws on the host, not on the GPU")
        elif counted.changes():
            self._refuse("the model changes an attribute of its own at each pass")
        return result

    def _refuse(self, reason: str) -> None:
        self._refused = True
        self._graphs.clear()
        log.warning("without a CUDA graph, kernels are launched one by one: %s", reason)


def _generator() -> torch.Generator:
    """The random number generator of the GPU."""
    return torch.cuda.default_generators[torch.cuda.current_device()]


@contextmanager
def _forbid_synchronization() -> Iterator[None]:
    """A context in which torch raises RuntimeError where the host would wait for the GPU."""
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # it does not find everything; recording finds the rest
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)
