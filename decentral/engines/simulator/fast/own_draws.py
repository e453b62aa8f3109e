"""Gives each worker of a stacked pass the random numbers that it gets on Ray.

vmap draws for all workers at once, which is faster. But the numbers then depend on the grouping of
the workers, and passes in several threads would draw in an undefined order.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from decentral.engines.simulator.fast.worker_axis import with_worker_axis

DROPOUTS = (
    *(getattr(functional, f"dropout{kind}") for kind in ("", "1d", "2d", "3d")),
    functional.alpha_dropout,
    functional.feature_alpha_dropout,
    torch.dropout,
)
DRAW_LIKE = (torch.rand_like, torch.randn_like, torch.randint_like)
DRAWING = frozenset((*DROPOUTS, *DRAW_LIKE))

_generator_lock = threading.Lock()


class OwnDraws(TorchFunctionMode):
    """A context in which the `DRAWING` functions run for each worker, with its own generator.

    The CPU's generator keeps its state, unless another function draws from it.

    Args:
        seeds: The seed of each worker.
        vmaps: Whether the pass uses vmap. Otherwise it has one worker.
    """

    def __init__(self, seeds: Sequence[int], vmaps: bool):
        super().__init__()
        self._states = [torch.Generator().manual_seed(seed).get_state() for seed in seeds]
        self._vmaps = vmaps

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func`, once for each worker if it draws."""
        options = kwargs or {}
        if func not in DRAWING or not args or options.get("p") == 0:
            return func(*args, **options)
        x, *others = args

        def draw(worker: int, own: Tensor) -> Tensor:
            with self._generator_of(worker):
                return func(own, *others, **options)

        def draw_all(stacked: Tensor) -> list[Tensor]:
            rows = stacked.contiguous().unbind()
            rows = map(Tensor.clone, rows) if options.get("inplace") else rows
            return [torch.stack([draw(worker, row) for worker, row in enumerate(rows)])]

        if not self._vmaps:
            return draw(0, x)
        (result,) = with_worker_axis(draw_all, x)
        return x.copy_(result) if options.get("inplace") else result

    @contextmanager
    def _generator_of(self, worker: int) -> Iterator[None]:
        generator = torch.default_generator
        with _generator_lock:
            before = generator.get_state()
            generator.set_state(self._states[worker])
            try:
                yield
            finally:
                self._states[worker] = generator.get_state()
                generator.set_state(before)
