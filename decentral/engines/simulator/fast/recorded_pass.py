"""Records the passes of small models once, and replays them without their Python code.

With 8 workers and a small model, Python, vmap and autograd take longer than the arithmetic.
"""

import logging
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass

import torch
from torch import nn

from decentral.errors import first_line
from decentral.tasks import Task
from decentral.tasks.snapshot import Snapshot
from decentral.training.model.flat_model import Tensors, copy_tensors

log = logging.getLogger(__name__)

# Calls with the same shapes before recording. A recording costs what about 40 replays save.
CALLS_BEFORE = 50
MAX_RECORDINGS = 8

Function = Callable[..., Tensors]


def runs_only_library_code(task: Task, model: nn.Module) -> bool:
    """Return whether the task, model, loss and hooks all come from torch or decentral.

    User code might behave differently in each call, so its passes must not be recorded and
    replayed.
    """
    held = Snapshot(model.parameters(), model=model, loss=task.loss, hooks=global_hooks()).values()
    code = [task, model, task.loss, *filter(callable, held)]  # layers, hooks, activations
    if any(hasattr(part, "__wrapped__") for part in code):  # a wrapper copies `__module__`
        return False
    named = [part if hasattr(part, "__name__") else type(part) for part in code]
    modules = [str(getattr(part, "__module__", None)) for part in named]  # `Tensor.mean` has none
    return {module.split(".")[0] for module in modules} <= {"torch", "decentral"}


def global_hooks() -> list[object]:
    """Return torch's dictionaries of the hooks that run for every module."""
    return [hooks for name, hooks in vars(nn.modules.module).items() if name.endswith("_hooks")]


@dataclass(eq=False)
class Fixed:
    """The tensors that stay the same over many calls.

    Attributes:
        arguments: The leading arguments of the function.
        places: The output tensors into which its last results are copied.
    """

    arguments: Tensors = ()
    places: Tensors = ()

    def call(self, function: Function, others: Tensors) -> Tensors:
        """Return `function(*self.arguments, *others)`.

        The last `len(self.places)` results are also copied into the output tensors `self.places`.
        """
        results = function(*self.arguments, *others)
        if self.places:
            copy_tensors(results[-len(self.places) :], self.places)
        return results


class RecordedPasses:
    """Speeds up pure tensor functions by recording and replaying their operations.

    After CALLS_BEFORE calls with the same shapes, one call is recorded, and later calls replay it.
    The results are bitwise identical. A function that torch cannot record is called normally.
    """

    def __init__(self) -> None:
        self._calls: Counter[Hashable] = Counter()
        self._recorded: dict[Hashable, _Recorded | None] = {}

    def __call__(self, function: Function, fixed: Fixed, others: Tensors) -> Tensors:
        """Return `function(*fixed.arguments, *others)`, by replaying a recording if one exists.

        The last results are also written to the output tensors `fixed.places`. The results are
        valid until the next call. Calls whose `others` have the same shapes must pass the same
        function.
        """
        kind = len(fixed.places), *[(tensor.shape, tensor.dtype) for tensor in others]
        recorded = self._recorded.get(kind)
        if recorded is not None:
            return recorded(fixed, others)
        # Copy the inputs as a replay does, because memory alignment can change the rounding.
        others = tuple(tensor.clone() for tensor in others)
        self._calls[kind] += 1
        if self._calls[kind] == CALLS_BEFORE and len(self._recorded) < MAX_RECORDINGS:
            self._recorded[kind] = _record(function, fixed, others)
        return fixed.call(function, others)


class _Recorded:
    """A replayable recording of the tensor operations of `function(*fixed.arguments, *others)`."""

    def __init__(self, function: Function, fixed: Fixed, others: Tensors):
        # Imported here, because they use private names of torch that a later version may lack.
        from decentral.engines.simulator.fast.recording import record
        from decentral.engines.simulator.fast.replay import Replay

        self._others = tuple(tensor.clone() for tensor in others)
        self._replay = Replay(record(function, (*fixed.arguments, *self._others)))
        self._bound: dict[Fixed, tuple[list[Callable[[], object]], Tensors]] = {}

    def __call__(self, fixed: Fixed, others: Tensors) -> Tensors:
        """Replay the recording on `fixed.arguments` and `others`, and return the results.

        The next call overwrites the returned tensors.
        """
        if fixed not in self._bound:
            self._bound[fixed] = self._replay.bind((*fixed.arguments, *self._others), fixed.places)
        calls, results = self._bound[fixed]
        for static, given in zip(self._others, others, strict=True):
            static.copy_(given)
        for call in calls:
            call()
        return results


def _record(function: Function, fixed: Fixed, others: Tensors) -> _Recorded | None:
    """Record the operations of `function(*fixed.arguments, *others)` for later replay.

    Return None if recording fails, or if a test replay gives different results.
    """
    generator = torch.default_generator
    before = generator.get_state()
    try:
        expected = *function(*fixed.arguments, *others), generator.get_state()
        recorded = _Recorded(function, fixed, others)
        generator.set_state(before)
        if all(map(torch.equal, (*recorded(fixed, others), generator.get_state()), expected)):
            return recorded
        log.info("recorded passes would give different results")
    except Exception as error:  # raised by torch, or because the model reads a tensor's value
        log.info("passes cannot be recorded: %s", first_line(error))
    finally:
        generator.set_state(before)
    return None
