"""One module per simulated worker: the fallback for models that cannot be stacked."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from decentral.engines.simulator.fast.background_passes import MAX_THREADS, BackgroundPasses
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.task import Metric, Task
from decentral.tasks.user_objects import VARIABLES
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
    """Gives each worker its own copy of the model, the loss and the hooks, as on a cluster.

    The modules share the tensors that are overwritten before each pass, so they need little memory.
    With background passes there are several sets of these tensors, called lanes.

    The modules also share frozen parameters and the tensors in outer variables, if these are too
    large to copy for all `workers`, unless the model `has_state`. `ModulePass` describes
    `counts_targets`.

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
        counts_targets: bool,
    ):
        self._counts_targets = counts_targets
        self._task, self._autocast = task, autocast
        untrained = untrained_tensors(*self._with_loss(model))
        small = without_large_base(untrained, model.module, workers)
        frozen = {} if has_state else untrained
        base = {
            name: tensor
            for name, tensor in frozen.items()
            if name not in small and (isinstance(tensor, nn.Parameter) or VARIABLES in name)
        }
        count = MAX_THREADS if model.has_background_passes else 0
        lanes = [model.copy(base.values()) for _ in range(count)]
        self._lanes = [
            (each, [*ModulePass(each, task).tensors, *base.values()]) for each in (model, *lanes)
        ]
        self.base = base | shared_tensors(*self._with_loss(model))
        self._passes: dict[int, ModulePass] = {}  # by worker
        self._changed = ChangedTensors(*self._with_loss(model))
        self._initial_state: Snapshot | None = None  # of the first worker's copy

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
        return copy_to_host(state)

    def changed_paths(self) -> list[str]:
        """Return the paths of the values that have changed in the first worker's copy."""
        return [] if self._initial_state is None else self._initial_state.changes()

    def _frozen(self, worker: int) -> set[str]:
        """Return the names of the trained parameters that the passes of `worker` have frozen."""
        return self._pass_of(worker).frozen_names

    def load_tensors(self, worker: int, tensors: Mapping[str, Any]) -> None:
        """Load the result of `changed_tensors`."""
        self._changed.load_state_dict(*self._with_loss(self.model_of(worker)), tensors)

    def not_finite_tensors(self, worker: int) -> set[str]:
        """Return the names of the untrained tensors of `worker` that contain a NaN or an inf."""
        return not_finite_names(*self._with_loss(self.model_of(worker)))

    def _with_loss(self, model: FlatModel) -> tuple[nn.Module, Metric]:
        return model.module, self._task.loss_for(model.module)

    def model_of(self, worker: int) -> FlatModel:
        """Return the model of `worker`."""
        return self._pass_of(worker).model

    def keep(self, workers: Sequence[int]) -> None:
        """Discard the state of all but `workers`. A worker that rejoins starts afresh."""
        for worker in self._passes.keys() - {*workers}:
            del self._passes[worker]

    def _pass_of(self, worker: int) -> ModulePass:
        """Return the object that runs passes on `worker`'s own module, creating it on first use."""
        if worker not in self._passes:
            original, shared = self._lanes[worker % len(self._lanes)]
            model = original.copy(shared)
            self._passes[worker] = ModulePass(
                model, self._task, self._autocast, counts_targets=self._counts_targets
            )
            if self._initial_state is None:
                loss = self._task.loss_for(model.module)
                self._initial_state = Snapshot(shared, model=model.module, loss=loss)
        return self._passes[worker]
