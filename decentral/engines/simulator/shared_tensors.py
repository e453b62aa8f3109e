"""Stops a run that changes an untrained tensor or a variable which all simulated workers share."""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from torch import Tensor

from decentral.errors import RunError
from decentral.inspection.outer_state import OuterState
from decentral.inspection.snapshot import Snapshot, mark_of
from decentral.tasks.task import shown_path


class SharedTensorGuard:
    """Watches `tensors`, by name. They may be replaced by a subset at any time."""

    def __init__(self, tensors: Mapping[str, Tensor]):
        self.tensors = tensors
        self._snapshots: dict[str, Snapshot] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Raise RunError at the end of the context if it has changed a shared tensor."""
        self._snapshots = {name: Snapshot(tensor=t) for name, t in self.tensors.items()}
        yield
        shared = self.tensors
        snapshots, self._snapshots = self._snapshots, {}
        if changed := [name for name in snapshots if name in shared and snapshots[name].changes()]:
            raise RunError(
                f"training changes {shown_path(changed[0])}, which the simulated workers share. Set"
                " engine=ray, or make that change in the task's after_step"
            )

    @contextmanager
    def allowing(self) -> Iterator[None]:
        """Let the context change the shared tensors, for all workers."""
        shared = self.tensors
        names = [name for name in self._snapshots if name in shared]
        before = {name: mark_of(shared[name]) for name in names}
        yield
        for name, mark in before.items():
            if mark_of(shared[name]) != mark:
                self._snapshots[name] = Snapshot(tensor=shared[name])


@contextmanager
def constant_variables(code: Iterable[object]) -> Iterator[None]:
    """Raise RunError if the context changes a number in a global or closure variable of `code`."""
    variables = OuterState(code)
    yield
    if changed := variables.changed_numbers():
        raise RunError(
            f"each worker needs its own state, but a pass changes the variable {changed[0]}, which"
            " the simulated workers share; keep that value in the model, or set it in the task's"
            " before_step(model, now)"
        )
