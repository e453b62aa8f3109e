"""Runs the passes of the simulator in parallel, one thread per pass.

This is for models with convolutions. torch can also use several threads for one convolution, but it
then sums the gradient in a different order. Two runs with the same seed would differ on machines
with different numbers of cores.
"""

import inspect
import logging
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from types import ModuleType

import torch
from torch import Tensor, nn

from decentral.engines.simulator.fast.recorded_pass import global_hooks, hooks_in
from decentral.inspection.closures import names_used_by
from decentral.inspection.object_walk import PLAIN
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import is_library_class
from decentral.tasks.task import functions_of
from decentral.tasks.user_objects import VARIABLES
from decentral.training.model.flat_model import FlatModel
from decentral.utils.generators import drawn_since, generator_states

log = logging.getLogger(__name__)

Pass = Callable[[FlatModel], Tensor]
# A stacked pass cannot write its workers' values to a tensor that has no axis for them.
_CONSTANTS = (*PLAIN, Tensor, torch.dtype, ModuleType, property)


@contextmanager
def using_threads(threads: int) -> Iterator[None]:
    """Let each of torch's operations in the context use `threads` threads."""
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        yield
    finally:
        torch.set_num_threads(before)


def shares_only_constants(code: Sequence[object]) -> bool:
    """Return whether two passes through `code` cannot affect each other.

    The code must have no hooks, and assign no attribute or outer variable. Its outer variables and
    class attributes must be modules, classes, functions and constants.
    """
    layers = [part for part in code if isinstance(part, nn.Module)]
    if any(global_hooks()) or any(hooks for layer in layers for hooks in hooks_in(layer)):
        return False
    shared = [*OuterState(code).variables.values(), *map(type, filter(callable, code))]
    return all(map(_is_constant, shared)) and not names_used_by(code, layers).assigned


def _is_constant(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_constant, value))
    if isinstance(value, type):
        kinds = [kind for kind in value.__mro__ if not is_library_class(kind)]
        attributes = [v for kind in kinds for k, v in vars(kind).items() if not k.startswith("__")]
        return all(isinstance(each, type) or _is_constant(each) for each in attributes)
    return isinstance(value, _CONSTANTS) or inspect.isroutine(value)


class ParallelPasses:
    """Runs passes in a thread pool, with one copy of the model per thread.

    Threads share the random number generators, and the outer variables of the user's `code`. So the
    passes run sequentially in two cases: if `shares_only_constants(code)` is false, or if the first
    call draws random numbers other than with `OwnDraws`.
    """

    def __init__(self, model: FlatModel, threads: int, code: Sequence[object]):
        self._model, self._threads = model, threads
        self._pool = ThreadPoolExecutor(threads, "passes", torch.set_num_threads, (1,))
        self._copies = SimpleQueue[FlatModel]()  # of the model, one for each thread
        self._may_run_parallel: bool | None = None  # None before the first passes
        if not shares_only_constants(code):
            log.info("passes run in turn, because the code has hooks or outer variables")
            self._may_run_parallel = False

    def __call__(self, passes: Sequence[Pass]) -> list[Tensor]:
        """Run the passes and return their results in order."""
        if self._may_run_parallel is False:
            with using_threads(self._threads):
                return self._run_sequentially(passes)
        # Use 1 thread for the first passes too. Set it here, because MKL's setting is global.
        with using_threads(1):
            return self._run_parallel(passes) if self._may_run_parallel else self._run_first(passes)

    def _run_sequentially(self, passes: Sequence[Pass]) -> list[Tensor]:
        return [run_pass(self._model) for run_pass in passes]

    def _run_first(self, passes: Sequence[Pass]) -> list[Tensor]:
        """Run the first passes sequentially, and decide whether later ones may run in parallel."""
        # Copy first: a pass may leave tensors of vmap in the model, which cannot be copied.
        copies = [self._model.copy() for _ in range(self._threads)]
        before = generator_states()
        results = self._run_sequentially(passes)
        self._may_run_parallel = drawn_since(before) is None
        if self._may_run_parallel:
            for model in copies:
                # The variables are constants, and threads cannot take turns to set them.
                (functions_of(model.module) or {}).pop(VARIABLES, None)
                self._copies.put(model)
        else:
            log.info("passes run in turn, because they share random numbers")
        return results

    def _run_parallel(self, passes: Sequence[Pass]) -> list[Tensor]:
        """Run `passes` in the thread pool. Raise RuntimeError if they draw random numbers."""
        before = torch.default_generator.get_state()
        results = list(self._pool.map(self._run, passes))
        if not torch.equal(before, torch.default_generator.get_state()):
            raise RuntimeError(
                "the model now draws random numbers, whose order is undefined with several"
                " threads; set sim.threads=1"
            )
        return results

    def _run(self, run_pass: Pass) -> Tensor:
        """Call `run_pass` with a copy of the model that no other thread is using."""
        model = self._copies.get()
        try:
            with torch.no_grad():
                return run_pass(model)
        finally:
            self._copies.put(model)
