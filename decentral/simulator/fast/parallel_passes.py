"""Runs the passes of the simulator side by side, each in a thread of its own.

This is for models with convolutions. torch can also give several threads to one convolution. But
then it adds up the gradient in another order, and two runs with one seed differ if their machines
have different numbers of cores.
"""

import logging
import threading
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor

from decentral.tasks.generators import drawn_since, generator_states
from decentral.training.flat_model import FlatModel

log = logging.getLogger(__name__)

Pass = Callable[[FlatModel], Tensor]


class ParallelPasses:
    """Calls passes with a model, in several threads.

    Threads share their random numbers. So if the first passes draw some, all passes run in turn.
    """

    def __init__(self, model: FlatModel, threads: int):
        self._model, self._threads = model, threads
        self._pool = ThreadPoolExecutor(threads, "passes", torch.set_num_threads, (1,))
        self._own = threading.local()  # a copy of the model for each thread
        self._allowed: bool | None = None  # to run side by side; None before the first passes

    def __call__(self, passes: Sequence[Pass]) -> list[Tensor]:
        """What the passes return, in their order."""
        run = {None: self._first, True: self._at_once, False: self._in_turn}[self._allowed]
        before = torch.get_num_threads()
        # 1 also for the first passes, and because MKL has one number for all threads.
        torch.set_num_threads(self._threads if self._allowed is False else 1)
        try:
            return run(passes)
        finally:
            torch.set_num_threads(before)

    def _in_turn(self, passes: Sequence[Pass]) -> list[Tensor]:
        return [each(self._model) for each in passes]

    def _first(self, passes: Sequence[Pass]) -> list[Tensor]:
        before = generator_states()
        results = self._in_turn(passes)
        self._allowed = drawn_since(before) is None
        if not self._allowed:
            log.info("the model draws random numbers, so its passes run in turn")
        return results

    def _at_once(self, passes: Sequence[Pass]) -> list[Tensor]:
        before = torch.default_generator.get_state()
        results = list(self._pool.map(self._run, passes))
        if not torch.equal(before, torch.default_generator.get_state()):
            raise RuntimeError(
                "the model has begun to draw random numbers, and several threads draw them in any"
                " order; set sim.threads=1"
            )
        return results

    def _run(self, each: Pass) -> Tensor:
        if not hasattr(self._own, "model"):
            self._own.model = self._model.copy()
        with torch.no_grad():
            return each(self._own.model)
