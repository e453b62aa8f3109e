"""One module per simulated worker: the fallback for models that cannot be stacked."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decentral.engines.simulator.fast.background_passes import MAX_THREADS, BackgroundPasses
from decentral.engines.simulator.histories import Histories
from decentral.tasks import Task
from decentral.tasks.snapshot import Snapshot, restoring
from decentral.tasks.task import Metric, own_functions
from decentral.training.model.changed_tensors import (
    ChangedTensors,
    not_finite_names,
    shared_tensors,
    untrained_tensors,
    without_large_base,
)
from decentral.training.model.flat_model import FlatModel, Tensors
from decentral.training.model.module_pass import ModulePass, PassResults
from decentral.training.step_hooks import Edit
from decentral.utils.states import copy_to_host


class Job(NamedTuple):
    """The inputs of one worker's pass, as `ModulePass.start_row` takes them."""

    worker: int
    models: Tensors
    batch: Tensors
    seed: int
    scale: Tensor | None


class WorkerModules:
    """Gives each worker separate Python attributes of the model and the loss, as on a cluster.

    The modules share the tensors that are overwritten before each pass, so they need little memory.
    With background passes there are several sets of these tensors, called lanes.
    All workers call the user's single loss object, because a stream may modify it. Attributes
    that the loss modifies itself are saved and restored per worker. A loss that refers to the model
    is instead a part of each module.

    The modules also share a frozen base that is too large to copy for all `workers`, unless the
    model `has_state`. `ModulePass` describes `counts_targets`.

    Attributes:
        base: The untrained tensors that the workers share, by path.
    """

    def __init__(
        self,
        model: FlatModel,
        task: Task,
        autocast: str | None,
        workers: int,
        has_state: bool,
        counts_targets: bool = False,
    ):
        self._counts_targets = counts_targets
        self._task, self._autocast = task, autocast
        self._loss = None if "loss" in own_functions(model.module) else task.loss  # the shared one
        untrained = untrained_tensors(model.module, self._loss)
        small = without_large_base(untrained, model.module, workers)
        parameters = set() if has_state else {*model.module.parameters()}
        base = {name: t for name, t in untrained.items() if name not in small and t in parameters}
        count = MAX_THREADS if model.has_background_passes else 0
        lanes = [model.copy(base.values()) for _ in range(count)]
        self._lanes = [
            (each, [*ModulePass(each, task).tensors, *base.values()]) for each in (model, *lanes)
        ]
        of_loss = {name: t for name, t in untrained.items() if name.startswith("loss.")}
        base |= {name: t for name, t in of_loss.items() if name not in small and not has_state}
        self.base = base | shared_tensors(model.module, task.loss_for(model.module))
        self._of_loss = {name: t for name, t in of_loss.items() if name not in base}
        self._passes: dict[int, ModulePass] = {}  # by worker
        # The state of each worker's loss, and the names of the tensors whose values that holds.
        self._losses: dict[int, tuple[Snapshot, set[str]]] = {}
        self._changed = ChangedTensors(*self._with_loss(model))
        self._initial_loss = Snapshot(copied=self._of_loss.values(), loss=self._loss)
        self._per_worker_names: set[str] = set()  # attributes of the loss that passes have changed
        self._histories = Histories(self._loss, self._of_loss.keys())

    def passes(
        self, jobs: Iterable[Job], differentiates: bool, background: BackgroundPasses | None
    ) -> Iterator[tuple[int, PassResults]]:
        """Run the pass of each job, and yield its position and its results, in any order.

        The results are valid until the next iteration.
        """
        running: dict[int, tuple[int, Callable[[], PassResults]]] = {}  # by lane
        for place, job in enumerate(jobs):
            if (earlier := running.pop(lane := job.worker % len(self._lanes), None)) is not None:
                yield earlier[0], earlier[1]()
            # All workers run the same code, so the first one shows which values keep changing.
            is_first = job.worker == next(iter(self._passes), job.worker)
            if is_first and self._changed.values.is_due():
                results = self._start(job, differentiates, background)()
                model = self._passes[job.worker].model
                self._changed.values.observe(*self._with_loss(model), self._frozen(job.worker))
                yield place, results
            else:
                running[lane] = place, self._start(job, differentiates, background)
        for place, finish in running.values():
            yield place, finish()

    def _start(
        self, job: Job, differentiates: bool, background: BackgroundPasses | None
    ) -> Callable[[], PassResults]:
        """Begin a pass, and return a function that waits for its results."""
        futures = []
        next_hook = RemovableHandle.next_id

        def backward(loss: Tensor) -> None:
            if background is None:
                loss.backward()
            elif future := background.start(loss, module.parameters, next_hook):
                futures.append(future)

        def wait() -> PassResults:
            for future in futures:
                future.result()
            return finish()

        with self._changing_loss(job.worker):
            module = self._pass_of(job.worker)
            inputs = job.models, job.batch, job.seed, differentiates, job.scale
            finish = module.start_row(*inputs, backward)
        return wait

    def edit(self, worker: int, values: Sequence[Tensor], function: Edit) -> None:
        """Call `function` with the model of `worker`, and keep its changes in `values`.

        `values` holds the worker's parameters followed by its buffers.
        """
        module = self._pass_of(worker)
        module.load(values)
        with self._changed.values.in_step_hook(*self._with_loss(module.model)):
            function(module.model)
        module.store(values)

    def attributes(self, worker: int) -> dict[str, Any]:
        """Return copies of the values in the model's attributes that `worker` has changed."""
        module = self.model_of(worker).module
        return copy_to_host(self._changed.attributes(module, self._frozen(worker)))

    def changed_tensors(self, worker: int) -> dict[str, Any]:
        """Return copies of the tensors and values that the passes of `worker` have changed."""
        state = self._changed.state_dict(
            *self._with_loss(self.model_of(worker)), self._frozen(worker)
        )
        return copy_to_host(
            {n: v for n, v in state.items() if isinstance(v, Tensor) or not self._is_common(n)}
        )

    def _frozen(self, worker: int) -> set[str]:
        """Return the names of the trained parameters that the passes of `worker` have frozen."""
        return self._pass_of(worker).frozen_names

    def _is_common(self, name: str) -> bool:
        """Return whether `name` is a value of the shared loss that no pass has changed."""
        if self._loss is None or not name.startswith("loss."):
            return False
        return not any(
            f"{each}.".startswith(f"{name}.") or name.startswith(f"{each}.")
            for each in self._per_worker_names
        )

    def load_tensors(self, worker: int, tensors: Mapping[str, Any]) -> None:
        """Load the result of `changed_tensors`."""
        with self._changing_loss(worker):
            self._changed.load_state_dict(*self._with_loss(self.model_of(worker)), tensors)

    def not_finite_tensors(self, worker: int) -> set[str]:
        """Return the names of the untrained tensors of `worker` that contain a NaN or an inf."""
        return not_finite_names(*self._with_loss(self.model_of(worker)))

    def _with_loss(self, model: FlatModel) -> tuple[nn.Module, Metric]:
        return model.module, self._task.loss_for(model.module)

    @contextmanager
    def _changing_loss(self, worker: int) -> Iterator[None]:
        """Give the shared loss the state of `worker`, and keep its changes for that worker."""
        self._restore_loss_state(worker)
        before = Snapshot(self._histories.owned.values(), loss=self._loss)
        yield
        self._per_worker_names.update(before.changes())
        self._per_worker_names.update(self._histories.add_grown(before))
        if self._per_worker_names:
            names = self._per_worker_names & self._of_loss.keys()
            copied = [self._of_loss[name] for name in names]
            self._losses[worker] = (
                Snapshot(self._histories.owned.values(), copied, loss=self._loss),
                names,
            )

    def model_of(self, worker: int) -> FlatModel:
        """Return the model of `worker`, and load that worker's state into the shared loss."""
        self._restore_loss_state(worker)
        return self._pass_of(worker).model

    def module_of(self, worker: int) -> nn.Module:
        """Return the module of `worker`, and leave the shared loss as it is."""
        return self._pass_of(worker).model.module

    def keep(self, workers: Sequence[int]) -> None:
        """Discard the state of all but `workers`. A worker that rejoins starts afresh."""
        for by_worker in (self._passes, self._losses):
            for worker in by_worker.keys() - {*workers}:
                del by_worker[worker]

    def restore_loss(self) -> None:
        """Undo the changes that passes have made to the user's loss object."""
        self._initial_loss.restore(self._per_worker_names)

    @contextmanager
    def initial_loss(self) -> Iterator[None]:
        """Call `restore_loss`, and on exit give the workers back what that has emptied."""
        owned = self._histories.owned
        originals = [value for value in self._initial_loss.values() if id(value) in owned]
        with restoring(histories=originals):
            self.restore_loss()
            yield

    def _pass_of(self, worker: int) -> ModulePass:
        """Return the object that runs passes on `worker`'s own module, creating it on first use."""
        if worker not in self._passes:
            original, shared = self._lanes[worker % len(self._lanes)]
            model = original.copy(shared)
            self._passes[worker] = ModulePass(
                model, self._task, self._autocast, counts_targets=self._counts_targets
            )
        return self._passes[worker]

    def _restore_loss_state(self, worker: int) -> None:
        """Set the attributes of the shared loss object to the values that `worker` last left."""
        if not self._per_worker_names:
            return
        state, copied = self._losses.get(worker, (self._initial_loss, {*self._of_loss}))
        state.restore(self._per_worker_names, self._histories.owned)
        # Other workers have begun to change these tensors after this worker's last pass.
        if later := (self._per_worker_names & self._of_loss.keys()) - copied:
            self._initial_loss.restore(later)
