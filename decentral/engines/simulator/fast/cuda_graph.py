"""Launches all kernels of a pass at once, as a CUDA graph.

A pass over small models consists of a few hundred short kernels. Python takes longer to launch one
of them than the GPU takes to run it.
"""

import warnings
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

import torch
from torch import Tensor, nn

from decentral.errors import first_line
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import Snapshot
from decentral.utils.generators import drawn_since, generator_states
from decentral.utils.messages import warn

# Each graph keeps memory for its arguments. Intermediate results share memory.
MAX_GRAPHS = 8


Function = Callable[[tuple[Tensor, ...]], Tensor]


class _Graph(NamedTuple):
    graph: torch.cuda.CUDAGraph
    arguments: tuple[Tensor, ...]
    result: Tensor


class CudaGraphs:
    """Runs GPU functions as CUDA graphs: the second call with a key records, later calls replay.

    The first call checks whether a graph would behave like the function. It would not if the
    function synchronizes with the GPU (`.item()`, a data-dependent shape, a copy from the host), or
    if it draws random numbers or updates counters on the host. Such a function runs without a
    graph, and a warning gives the reason. Random numbers on the GPU are the same with and without a
    graph.

    A graph has the values that global and closure variables had when it was recorded. So the graphs
    are discarded whenever such a variable of the user's code has changed.

    Args:
        modules: The modules whose Python attributes the function must not modify.
        loss: The user's loss.
    """

    def __init__(self, modules: nn.Module, loss: object = None):
        self._modules = modules
        self._outer = OuterState([loss, *modules.modules()])
        self._marks = self._outer.marks()
        self._refused = False
        self._seen: set[Hashable] = set()
        self._graphs: dict[Hashable, _Graph] = {}
        self._pool = torch.cuda.graph_pool_handle()

    def __call__(self, function: Function, arguments: tuple[Tensor, ...], key: Hashable) -> Tensor:
        """Return `function(arguments)` as a new tensor, by replaying a CUDA graph if possible.

        `key` identifies the graph, so calls with the same key must pass the same function. Tensors
        that the function uses besides `arguments` must keep their memory addresses.
        """
        key = key, tuple((tensor.shape, tensor.dtype) for tensor in arguments)
        if self._refused:
            return function(arguments)
        if (marks := self._outer.marks()) != self._marks:
            self._marks = marks
            self._graphs.clear()
            self._pool = torch.cuda.graph_pool_handle()  # a pool ends with its last graph
            return function(arguments)
        if key in self._graphs:
            return self._replay(key, arguments)
        if key not in self._seen:
            self._seen.add(key)
            return self._call_and_check(function, arguments)
        if len(self._graphs) < MAX_GRAPHS and self._record(function, arguments, key):
            return self._replay(key, arguments)
        return function(arguments)

    def _replay(self, key: Hashable, arguments: tuple[Tensor, ...]) -> Tensor:
        recorded = self._graphs[key]
        for static, tensor in zip(recorded.arguments, arguments, strict=True):
            static.copy_(tensor)
        recorded.graph.replay()
        return recorded.result.clone()

    def _record(self, function: Function, arguments: tuple[Tensor, ...], key: Hashable) -> bool:
        """Capture `function(arguments)` as a CUDA graph under `key`. Return True on success."""
        graph = torch.cuda.CUDAGraph()
        static = tuple(tensor.clone() for tensor in arguments)
        stream = torch.cuda.current_stream()
        generator = _generator()
        before = generator.clone_state()
        try:
            # "thread_local", because other threads, such as readers, may allocate GPU memory.
            with torch.cuda.graph(graph, pool=self._pool, capture_error_mode="thread_local"):
                result = function(static)
        except RuntimeError as error:
            # torch restores neither the stream nor the generator after an error.
            torch.cuda.set_stream(stream)
            generator.graphsafe_set_state(before)
            self._refuse(first_line(error))
            return False
        self._graphs[key] = _Graph(graph, static, result)
        return True

    def _call_and_check(self, function: Function, arguments: tuple[Tensor, ...]) -> Tensor:
        """Call `function`, and disable graphs if it does something that a graph cannot replay."""
        host_states = generator_states()
        snapshot = Snapshot(model=self._modules)
        generator = _generator()
        before = generator.get_state()
        try:
            with _forbid_synchronization():
                result = function(arguments)
        except RuntimeError as error:
            self._refuse(first_line(error))  # an error of the model itself is raised again below
            generator.set_state(before)
            return function(arguments)
        if drawn_since(host_states):
            self._refuse("the model draws on the host, not on the GPU")
        elif snapshot.changes():
            self._refuse("the model changes one of its attributes in each forward pass")
        return result

    def _refuse(self, reason: str) -> None:
        self._refused = True
        self._graphs.clear()
        warn("without a CUDA graph, kernels are launched one by one: %s", reason)


def _generator() -> torch.Generator:
    return torch.cuda.default_generators[torch.cuda.current_device()]


@contextmanager
def _forbid_synchronization() -> Iterator[None]:
    """Make torch raise RuntimeError wherever the host would synchronize with the GPU."""
    before = torch.cuda.get_sync_debug_mode()
    with warnings.catch_warnings():
        # torch warns that the mode is incomplete. Recording detects the remaining cases.
        warnings.simplefilter("ignore")
        torch.cuda.set_sync_debug_mode("error")
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)
