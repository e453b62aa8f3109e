"""Runs the passes of small models without their Python code: they are recorded once.

With 8 workers and a small model, Python, vmap and autograd take longer than the sums.
"""

import logging
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

from decentral.errors import first_line
from decentral.tasks import Task
from decentral.training.flat_model import Tensors, copy_tensors
from decentral.training.snapshot import Snapshot

log = logging.getLogger(__name__)

CALLS_BEFORE = 50  # of a kind: to record one takes as long as about 40 calls save
MAX_RECORDINGS = 8

Function = Callable[..., Tensors]


def is_known(task: Task, model: nn.Module) -> bool:
    """Whether no code of the user runs in a pass: it may do something else each time."""
    held = Snapshot(model.parameters(), model=model, loss=task.loss, hooks=global_hooks()).values()
    code = [task, model, task.loss, *filter(callable, held)]  # layers, hooks, activations
    if any(hasattr(part, "__wrapped__") for part in code):  # it has the name of another module
        return False
    named = [part if hasattr(part, "__name__") else type(part) for part in code]
    return {str(part.__module__).split(".")[0] for part in named} <= {"torch", "decentral"}


def global_hooks() -> list[object]:
    """torch's dictionaries of the hooks that run for every module."""
    return [hooks for name, hooks in vars(nn.modules.module).items() if name.endswith("_hooks")]


@dataclass(eq=False)
class Fixed:
    """The tensors that many calls share: the first arguments, and places for the last results."""

    arguments: Tensors = ()
    places: Tensors = ()

    def call(self, do: Function, others: Tensors) -> Tensors:
        """`do(*arguments, *others)`. Its last results are copied to the places too."""
        results = do(*self.arguments, *others)
        if self.places:
            copy_tensors(results[-len(self.places) :], self.places)
        return results


class RecordedPasses:
    """Calls functions that turn tensors into new ones, and change nothing else.

    After some calls of a kind it records the operations of one, and only runs these from then on.
    They give the same bits. A function that torch cannot record is called as before.
    """

    def __init__(self) -> None:
        self._calls: Counter[Hashable] = Counter()
        self._recorded: dict[Hashable, _Recorded | None] = {}

    def __call__(self, do: Function, fixed: Fixed, others: Tensors) -> Tensors:
        """`fixed.call(do, others)`. The results are valid until the next call.

        Calls whose `others` have the same shapes must pass the same `do`.
        """
        kind = len(fixed.places), *[(tensor.shape, tensor.dtype) for tensor in others]
        recorded = self._recorded.get(kind)
        if recorded is not None:
            return recorded(fixed, others)
        # A recording works on copies, so this does too: the address can change the rounding.
        others = tuple(tensor.clone() for tensor in others)
        self._calls[kind] += 1
        if self._calls[kind] == CALLS_BEFORE and len(self._recorded) < MAX_RECORDINGS:
            self._recorded[kind] = _record(do, fixed, others)
        return fixed.call(do, others)


class _Recorded:
    """The operations of `fixed.call(do, others)`, for these tensors or ones like them."""

    def __init__(self, do: Function, fixed: Fixed, others: Tensors):
        # Only here, because they need private names of torch, which a later version may lack.
        from decentral.simulator.fast.recording import record
        from decentral.simulator.fast.replay import Replay

        self._others = tuple(tensor.clone() for tensor in others)
        self._replay = Replay(record(do, (*fixed.arguments, *self._others)))
        self._bound: dict[Fixed, tuple[list[Callable[[], object]], Tensors]] = {}

    def __call__(self, fixed: Fixed, others: Tensors) -> Tensors:
        if fixed not in self._bound:
            self._bound[fixed] = self._replay.bind((*fixed.arguments, *self._others), fixed.places)
        calls, results = self._bound[fixed]
        for own, given in zip(self._others, others, strict=True):
            own.copy_(given)
        with np.errstate(all="ignore"):
            for call in calls:
                call()
        return results


def _record(do: Function, fixed: Fixed, others: Tensors) -> _Recorded | None:
    """What gives the same as `do` for such tensors, if torch can record that."""
    generator = torch.default_generator
    before = generator.get_state()
    try:
        expected = *do(*fixed.arguments, *others), generator.get_state()
        recorded = _Recorded(do, fixed, others)
        generator.set_state(before)
        if all(map(torch.equal, (*recorded(fixed, others), generator.get_state()), expected)):
            return recorded
        log.info("recorded passes would give other numbers")
    except Exception as error:  # of torch, or of a model that needs the value of a tensor
        log.info("passes cannot be recorded: %s", first_line(error))
    finally:
        generator.set_state(before)
    return None
