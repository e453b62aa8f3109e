"""Runs the passes of the simulator in parallel, one thread per pass.

This is for models with convolutions. torch can also use several threads for one convolution, but it
then sums the gradient in a different order. Two runs with the same seed would differ on machines
with different numbers of cores.
"""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import torch
from torch import Tensor

from decentral.tasks.checks.outer_state import OuterState
from decentral.training.model.flat_model import FlatModel
from decentral.utils.generators import drawn_since, generator_states

log = logging.getLogger(__name__)

Pass = Callable[[FlatModel], Tensor]


@contextmanager
def using_threads(threads: int) -> Iterator[None]:
    """Let each of torch's operations in the context use `threads` threads."""
    before = torch.get_num_threads()
    torch.set_num_threads(threads)
    try:
        yield
    finally:
        torch.set_num_threads(before)


class ParallelPasses:
    """Runs passes in a thread pool, with one copy of the model per thread.

    Threads share the random number generators, and the global and closure variables of the user's
    `code`. All passes therefore run sequentially if the first ones change such a variable, or draw
    random numbers other than with `OwnDraws`.
    """

    def __init__(self, model: FlatModel, threads: int, code: Iterable[object]):
        self._model, self._threads, self._code = model, threads, code
        self._pool = ThreadPoolExecutor(threads, "passes", torch.set_num_threads, (1,))
        self._local = threading.local()  # holds each thread's copy of the model
        self._may_run_parallel: bool | None = None  # None before the first passes

    def __call__(self, passes: Sequence[Pass]) -> list[Tensor]:
        """Run the passes and return their results in order."""
        run = {None: self._run_first, True: self._run_parallel, False: self._run_sequentially}[
            self._may_run_parallel
        ]
        # Use 1 thread for the first passes too. Set it here, because MKL's setting is global.
        with using_threads(self._threads if self._may_run_parallel is False else 1):
            return run(passes)

    def _run_sequentially(self, passes: Sequence[Pass]) -> list[Tensor]:
        return [run_pass(self._model) for run_pass in passes]

    def _run_first(self, passes: Sequence[Pass]) -> list[Tensor]:
        """Run the first passes sequentially, and decide whether later ones may run in parallel."""
        before, outer = generator_states(), OuterState(self._code)
        marks = outer.marks()
        results = self._run_sequentially(passes)
        self._may_run_parallel = drawn_since(before) is None and outer.marks() == marks
        if not self._may_run_parallel:
            log.info("passes run in turn, because they share random numbers or variables")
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
        """Call `run_pass` with this thread's own copy of the model, created on first use."""
        if not hasattr(self._local, "model"):
            self._local.model = self._model.copy()
        with torch.no_grad():
            return run_pass(self._local.model)
