"""Runs the passes of the simulator in parallel, one thread per pass.

This is for models with convolutions. torch can also use several threads for one convolution, but it
then sums the gradient in a different order. Two runs with the same seed would differ on machines
with different numbers of cores.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue

import torch
from torch import Tensor

from decentral.engines.simulator.fast.outer_writes import OuterWrites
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

    Threads share the random number generators, and the global, closure and class variables of the
    user's `code`. All passes therefore run sequentially if the first pass changes such a variable,
    or if a pass of the first call draws random numbers other than with `OwnDraws`.
    """

    def __init__(self, model: FlatModel, threads: int, code: Iterable[object]):
        self._model, self._threads, self._code = model, threads, code
        self._pool = ThreadPoolExecutor(threads, "passes", torch.set_num_threads, (1,))
        self._copies = SimpleQueue[FlatModel]()  # of the model, one for each thread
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
        # Copy first: a pass may leave tensors of vmap in the model, which cannot be copied.
        copies = [self._model.copy() for _ in range(self._threads)]
        before = generator_states()
        writes = OuterWrites(self._code, self._model.module)
        with writes.watching():
            results = self._run_sequentially(passes[:1])
        results += self._run_sequentially(passes[1:])
        self._may_run_parallel = drawn_since(before) is None and not writes.has_changed
        if self._may_run_parallel:
            for model in copies:
                self._copies.put(model)
        else:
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
        """Call `run_pass` with a copy of the model that no other thread is using."""
        model = self._copies.get()
        try:
            with torch.no_grad():
                return run_pass(model)
        finally:
            self._copies.put(model)
