"""One module for each simulated worker: the way for models that cannot be stacked."""

from collections.abc import Sequence

from decentral.tasks import Task
from decentral.training.flat_model import FlatModel, Tensors
from decentral.training.module_pass import ModulePass
from decentral.training.snapshot import Snapshot


class WorkerModules:
    """Gives each worker its own Python attributes of the model and the loss, as on a cluster.

    The modules share the tensors that are filled before each pass, so they need little memory. All
    workers call the user's one loss object, which a callback may change. But the attributes that
    the loss changes itself are exchanged for each worker's own.

    shares_frozen: whether the modules also share their frozen parameters.
    """

    def __init__(self, model: FlatModel, task: Task, autocast: str | None, shares_frozen: bool):
        self._model, self._task, self._autocast = model, task, autocast
        frozen = model.module.parameters() if shares_frozen else ()
        self._shared = [*ModulePass(model, task).tensors, *frozen]
        self._passes: dict[int, ModulePass] = {}  # by worker
        self._losses: dict[int, Snapshot] = {}  # the state of each worker's loss
        self._new_loss = Snapshot(loss=task.loss)
        self._own_names: set[str] = set()  # what passes have changed in the loss

    def __call__(
        self, worker: int, models: Tensors, batch: Tensors, seed: int, differentiates: bool
    ) -> Tensors:
        """`ModulePass.of_row` of a worker's own module."""
        self._take_loss_of(worker)
        before = Snapshot(loss=self._task.loss)
        found = self._pass_of(worker).of_row(models, batch, seed, differentiates)
        self._own_names.update(before.changes())
        if self._own_names:
            self._losses[worker] = Snapshot(loss=self._task.loss)
        return found

    def model_of(self, worker: int) -> FlatModel:
        """The model with this worker's attributes. The loss has them too, until the next pass."""
        self._take_loss_of(worker)
        return self._pass_of(worker).model

    def keep(self, workers: Sequence[int]) -> None:
        """Forget all other workers. If they come back, they start with new attributes."""
        for by_worker in (self._passes, self._losses):
            for worker in by_worker.keys() - {*workers}:
                del by_worker[worker]

    def _pass_of(self, worker: int) -> ModulePass:
        if worker not in self._passes:
            model = self._model.copy(self._shared)
            self._passes[worker] = ModulePass(model, self._task, self._autocast)
        return self._passes[worker]

    def _take_loss_of(self, worker: int) -> None:
        if self._own_names:
            self._losses.get(worker, self._new_loss).restore(self._own_names)
