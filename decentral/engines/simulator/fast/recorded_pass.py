"""Records the passes of small models once, and replays them without their Python code.

With 8 workers and a small model, Python, vmap and autograd take longer than the arithmetic.
A user's model is not recorded with convolutions, `collate`, step hooks, a custom method or
learning-rate schedule, or data that are not tensors in memory.
"""

import logging
from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from decentral.errors import first_line
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import Snapshot
from decentral.tasks import Task
from decentral.training.model.flat_model import Tensors, copy_tensors

log = logging.getLogger(__name__)

# Calls with the same shapes before recording. A recording costs what about 40 replays save.
CALLS_BEFORE = 50
MAX_RECORDINGS = 8

Function = Callable[..., Tensors]


def code_of(task: Task, model: nn.Module) -> list[Any]:
    """Return the objects whose code a pass may run: layers, hooks, activations and the loss."""
    held = Snapshot(model.parameters(), model=model, loss=task.loss, hooks=global_hooks()).values()
    return [task, model, task.loss, *filter(callable, held)]


def runs_only_library_code(task: Task, model: nn.Module) -> bool:
    """Return whether the task, model, loss and hooks all come from torch or decentral."""
    code = code_of(task, model)
    if any(hasattr(part, "__wrapped__") for part in code):  # a wrapper copies `__module__`
        return False
    named = [part if hasattr(part, "__name__") else type(part) for part in code]
    modules = [str(getattr(part, "__module__", None)) for part in named]  # `Tensor.mean` has none
    return {module.split(".")[0] for module in modules} <= {"torch", "decentral"}


def global_hooks() -> list[object]:
    """Return torch's dictionaries of the hooks that run for every module."""
    return hooks_in(nn.modules.module)


def hooks_in(holder: object) -> list[object]:
    """Return torch's dictionaries of hooks among the attributes of `holder`."""
    return [hooks for name, hooks in vars(holder).items() if name.endswith("_hooks")]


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

    After CALLS_BEFORE calls with the same shapes, one call is recorded. If the next call shows that
    a replay gives bitwise identical results, later calls replay it. Any other function is called
    normally. So are all functions once a global or closure variable of the user's `code` changes.
    """

    def __init__(self, code: Iterable[Any] = ()) -> None:
        self._outer = OuterState(code)
        self._marks = self._outer.marks()
        self._is_stopped = self._outer.has_iterator()  # whose position cannot be observed
        self._calls: Counter[Hashable] = Counter()
        self._unverified: dict[Hashable, _Recorded] = {}
        self._recorded: dict[Hashable, _Recorded | None] = {}

    def __call__(
        self, function: Function, fixed: Fixed, others: Tensors, may_replay: bool = True
    ) -> Tensors:
        """Return `function(*fixed.arguments, *others)`, by replaying a recording if one exists.

        The last results are also written to the output tensors `fixed.places`. The results are
        valid until the next call. Calls whose `others` have the same shapes must pass the same
        function.
        """
        kind = len(fixed.places), *[(tensor.shape, tensor.dtype) for tensor in others]
        recorded = self._recorded.get(kind)
        if recorded is not None and may_replay and self._is_active():
            return recorded(fixed, others)
        # Copy the inputs as a replay does, because memory alignment can change the rounding.
        others = tuple(tensor.clone() for tensor in others)
        self._calls[kind] += 1
        if (recorded := self._unverified.pop(kind, None)) is not None:
            with _trying():
                if _replays_exactly(recorded, function, fixed, others):
                    self._recorded[kind] = recorded
        elif self._calls[kind] == CALLS_BEFORE and len(self._recorded) < MAX_RECORDINGS:
            self._recorded[kind] = None
            if self._is_active():
                with _trying():
                    self._unverified[kind] = _Recorded(function, fixed, others)
        return fixed.call(function, others)

    def stop(self) -> None:
        """Call all functions normally from now on."""
        self._is_stopped = True

    def _is_active(self) -> bool:
        """Return whether recordings still hold, and remember if they do not."""
        if self._outer.variables and not self._is_stopped:
            self._is_stopped = self._outer.marks() != self._marks
        return not self._is_stopped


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


def _replays_exactly(
    recorded: _Recorded, function: Function, fixed: Fixed, others: Tensors
) -> bool:
    """Return whether a replay has the results and the random draws of `function`.

    The arguments must differ from the recorded ones. That exposes values that were computed outside
    of torch, which the recording holds as constants.
    """
    generator = torch.default_generator
    before = generator.get_state()
    expected = *function(*fixed.arguments, *others), generator.get_state()
    generator.set_state(before)
    is_exact = all(map(torch.equal, (*recorded(fixed, others), generator.get_state()), expected))
    if not is_exact:
        log.info("recorded passes would give different results")
    return is_exact


@contextmanager
def _trying() -> Iterator[None]:
    """Log an error of the context instead of raising it, and restore torch's generator."""
    before = torch.default_generator.get_state()
    try:
        yield
    except Exception as error:  # raised by torch, or because the model reads a tensor's value
        log.info("passes cannot be recorded: %s", first_line(error))
    finally:
        torch.default_generator.set_state(before)
