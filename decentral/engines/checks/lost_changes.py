"""Finds out whether a callback or a stream has changed what the model or the loss reads.

Workers train copies, so such a change would be lost, or would hold only in the simulator and only
until a resume. The check repeats one pass through the user's objects, with fixed weights.
"""

import copy
import math
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn

from decentral.engines.checks.trial_loss import MAX_PARAMETERS, trial_batch
from decentral.engines.evaluation.single_process import single_process
from decentral.engines.experiment import Experiment
from decentral.errors import RunError
from decentral.network.comm import accumulation_dtype
from decentral.tasks import Stream
from decentral.tasks.batches.collation import Batch
from decentral.tasks.checks.outer_state import OuterState, restoring_outer
from decentral.tasks.hooks import BEFORE_STEP
from decentral.tasks.snapshot import Snapshot
from decentral.tasks.task import model_and_loss, own_functions
from decentral.training.model import trials
from decentral.training.model.closures import names_only_read_by
from decentral.training.model.flat_model import FlatModel, dense_buffers
from decentral.training.model.own_functions import copy_with_functions
from decentral.training.model.user_objects import functions_of
from decentral.training.step_hooks import call_hook, trial_now
from decentral.utils.generators import seed_generators

TOLERANCE = 1e-5  # relative; merging and unmerging adapters rounds the weights
NOISE = 0.01  # added to the weights, because a layer of zeros would hide changes
REMEDY = (
    "Workers train their own copies, so make that change in the task's before_step(model, now)."
    " It finds the numbers that callbacks have returned in now.values. For inference, change"
    " progress.model instead (docs/own_task.md)"
)


def has_stream_beside_copies(experiment: Experiment) -> bool:
    """Return whether a stream could change the user's loss, while workers call copies of it."""
    task = experiment.task
    return isinstance(task.train, Stream) and "loss" in (functions_of(task.model) or ())


class LostChanges:
    """Compares the user's model and loss with their state at the last call of `accept`.

    A callback may use the model for inference, so the comparison ignores the model's mode, its
    trained weights, and the other values that training changes. After a callback has loaded
    weights, it also ignores frozen parameters, into which adapters may be merged, and attributes
    that were None, such as caches.

    If the model is too large for a pass, or if the pass fails or is not repeatable, the floats that
    the code of the model and the loss reads are compared instead. So are those of `after_step`,
    which the check never calls, because it may save the model.

    Args:
        experiment: The experiment, whose `given` task has these objects.
        trained_model: Returns the current mean of the workers' models.
        initial_loss: Returns a context in which the user's loss lacks the changes of passes.
    """

    def __init__(
        self,
        experiment: Experiment,
        trained_model: Callable[[], nn.Module],
        initial_loss: Callable[[], AbstractContextManager[None]] = nullcontext,
    ):
        self._experiment = experiment
        self._task = experiment.given
        self._trained_model = trained_model
        self._initial_loss = initial_loss
        model = self._task.model
        self._trains = {name: p.requires_grad for name, p in model.named_parameters()}
        self._modes = {name: layer.training for name, layer in model.named_modules()}
        self._empty = {
            name: [key for key, value in vars(layer).items() if value is None]
            for name, layer in model.named_modules()
        }
        self._initial: dict[str, Tensor] = {}
        self._batch: Batch | None = None
        self._expected: dict[str, float] = {}
        self._changed_by_passes: set[str] = set()  # the paths of Python values and tensors
        hooks = {name: own_functions(experiment.task.model)[name] for name in self._task.hooks}
        self._after_step = [hook for name, hook in hooks.items() if name != BEFORE_STEP]
        self._functions = [self._task.loss, *model.modules(), *hooks.values()]
        self._ignored = [*_tensors(model).values()]
        with trials.isolated(self._task), initial_loss():  # after a resume, it has a worker's state
            roots = {"model": model, "loss": self._task.loss, **self._task.hooks}
            self._objects = Snapshot(self._ignored, (), **roots)
        self._outer = OuterState(self._functions, self._ignored)
        self._changed_by_callbacks: set[str] = set()  # the paths of outer values
        self._accepted_floats: dict[str, float] = {}
        if sum(parameter.numel() for parameter in model.parameters()) > MAX_PARAMETERS:
            return
        self._initial = {
            name: t.detach().to("cpu", copy=True) for name, t in _tensors(model).items()
        }
        if self._outer.has_iterator():  # a pass would take its items
            return
        with trials.optional(self._task):
            self._batch = trial_batch(experiment, experiment.is_large)
        self.accept()
        if not self._expected:
            self._batch = None

    def accept(self) -> None:
        """Take the current state of the user's objects as the expected one."""
        self._expected = self._measure(self._has_other_weights())
        self._accepted_floats = self._changed_floats()

    @contextmanager
    def in_callbacks(self) -> Iterator[None]:
        """Note which outer values change in the context. Simulated workers may change others."""
        if self._experiment.config.engine != "sim":  # workers on Ray have their own variables
            yield
            return
        before = self._outer.marks()
        yield
        changed = self._outer.marks().items() - before.items()
        self._changed_by_callbacks.update(f"{name}.{key}" for (name, key), _ in changed)

    def _changed_by_workers(self) -> set[str]:
        """Return the paths of the outer values that the workers' passes and hooks have changed."""
        if self._experiment.config.engine != "sim" or has_stream_beside_copies(self._experiment):
            return self._changed_by_passes
        return self._changed_by_passes | ({*self._outer.changes()} - self._changed_by_callbacks)

    def check(self, suspect: str, step: int) -> None:
        """Raise RunError if something has changed by `step`. The message blames `suspect`."""
        is_loaded = self._has_other_weights()
        change = self._switched_part(is_loaded)
        if change is None and self._differs(is_loaded):
            change = "changed a value that the model, the loss or a hook reads"
        if change is not None:
            raise RunError(f"by step {step}, {suspect} has {change}. {REMEDY}")

    def _switched_part(self, is_loaded: bool) -> str | None:
        """Describe a parameter or layer that has been frozen or unfrozen, or return None."""
        model = self._task.model
        parameters = {n: p for n, p in model.named_parameters() if n in self._trains}
        switched = [name for name, p in parameters.items() if p.requires_grad != self._trains[name]]
        if unfrozen := [name for name in switched if not self._trains[name]]:
            return f"unfrozen {unfrozen[0]}"
        modes = {n: layer.training for n, layer in model.named_modules() if n in self._modes}
        layers = [name for name, mode in modes.items() if mode != self._modes[name]]
        if not (switched or layers) or is_loaded:
            return None
        if switched:
            return f"frozen {switched[0]}"
        is_one_mode = len({*modes.values()}) == 1  # as after `model.eval()` for inference
        return None if is_one_mode else f"switched the mode of {layers[0] or 'the model'}"

    def _differs(self, is_loaded: bool) -> bool:
        """Return whether the pass gives a different result than expected."""
        found = self._measure(is_loaded)
        if found and _are_close(found, self._expected):
            return self._reads_changed_float(self._after_step)
        if found and _are_close(found, self._measure(is_loaded)):
            return True
        return self._reads_changed_float(self._functions)

    def _reads_changed_float(self, functions: Collection[Any]) -> bool:
        """Return whether `functions` read, and never assign, a float that has changed."""
        if not functions:
            return False
        changed = self._changed_floats().items() - self._accepted_floats.items()
        names = {path.rpartition(".")[2] for path, _ in changed} - {*dir(Tensor)}
        owners = [*self._task.model.modules(), *self._outer.variables.values()]
        return bool(names and names & names_only_read_by(functions, owners))

    def _changed_floats(self) -> dict[str, float]:
        """Return the floats that something other than a worker has changed, by path."""
        with trials.isolated(self._task), self._initial_loss():
            changed = self._objects.changed_scalars()
        of_workers = self._changed_by_workers()
        changed |= {n: v for n, v in self._outer.changed_scalars().items() if n not in of_workers}
        return {n: v for n, v in changed.items() if isinstance(v, float) and not math.isnan(v)}

    def _measure(self, is_loaded: bool) -> dict[str, float]:
        """Return the results of `before_step` and a pass on the fixed batch, unless it fails.

        `is_loaded` tells whether trained weights have been loaded into the user's model.
        """
        if (batch := self._batch) is None:
            return {}
        task = self._task
        kept = self._tensors_to_keep(is_loaded)  # first: `optional` would hide a failed worker
        with (
            trials.optional(task),
            single_process(),
            restoring_outer(self._functions, self._ignored),
            self._initial_loss(),
        ):
            self._objects.restore(self._changed_by_passes)
            self._outer.restore(self._changed_by_workers())
            dtype = accumulation_dtype(self._experiment.dtype)
            model = FlatModel(self._comparable_copy(kept, is_loaded), dtype, with_x=False)
            module = model.module
            before = Snapshot(module.parameters(), model=module, loss=task.loss_for(module))
            read = partial(copy.deepcopy, batch)  # a model may change its input
            self._try_before_step(module)
            with trials.bounded(trials.MAX_PART_BYTES):
                result = trials.run_pass(model, partial(trials.seeded_loss, task, model, read))
            if not self._expected:
                self._changed_by_passes = {*before.changes(), *self._outer.changes()}
            values = {
                "the loss": result.loss.item(),
                "the norm": math.hypot(*result.norms.values()),
            }
            for name, tensor in _tensors(module).items():  # such as the update of a teacher
                initial = self._initial.get(name)
                if initial is None or self._trains.get(name) or name in kept:
                    continue
                if tensor.is_floating_point() and tensor.shape == initial.shape:
                    values[name] = tensor.detach().dist(initial.to(tensor.dtype)).item()
            return values
        return {}

    def _try_before_step(self, module: nn.Module) -> None:
        """Call `before_step` for an odd step in the middle, where no annealed weight is 0."""
        steps = self._experiment.config.steps
        now = trial_now(min(steps // 2 | 1, steps - 1), steps, self._experiment.epoch_steps)
        if self._task.before_step is not None:
            seed_generators(0)
            with suppress(Exception):  # it may need the values that callbacks return
                call_hook(BEFORE_STEP, module, now)

    def _comparable_copy(self, kept: Collection[str], is_loaded: bool) -> nn.Module:
        """Copy the user's model, and give it the initial tensors, except for those in `kept`."""
        trained = self._experiment.task.model
        module = copy_with_functions(self._task.model, trained)
        module.train()
        if is_loaded:
            for name, layer in module.named_modules():
                vars(layer).update(dict.fromkeys(self._empty.get(name, ())))
        generator = torch.Generator().manual_seed(0)
        for name, tensor in _tensors(module).items():
            if name in self._initial and name not in kept:
                tensor.data = self._initial[name].clone()
            if self._trains.get(name):
                tensor.data += NOISE * torch.rand(tensor.shape, generator=generator)
            tensor.requires_grad = self._trains.get(name, False)
        if self._task.before_step is not None:  # add the attributes that it creates
            for name, prepared in model_and_loss(trained)[0].named_modules():
                attributes = vars(module.get_submodule(name))
                attributes |= {k: v for k, v in vars(prepared).items() if attributes.get(k) is None}
        return module

    def _tensors_to_keep(self, is_loaded: bool) -> set[str]:
        """Return the untrained tensors that the user has changed, and that training has not."""
        tensors = _tensors(self._task.model).items()
        names = {n for n, t in tensors if not self._trains.get(n) and self._has_changed(n, t)}
        names = {name for name in names if f"model.{name}" not in self._changed_by_passes}
        if is_loaded:  # `after_step` may have changed any buffer
            names = set() if self._task.after_step else names - self._trains.keys()
        if not names:
            return names
        trained = _tensors(model_and_loss(self._trained_model())[0])
        return {n for n in names & trained.keys() if not self._has_changed(n, trained[n])}

    def _has_other_weights(self) -> bool:
        """Return whether trained weights have been loaded into the user's model."""
        parameters = self._task.model.named_parameters()
        return any(self._trains.get(n) and self._has_changed(n, p) for n, p in parameters)

    def _has_changed(self, name: str, tensor: Tensor) -> bool:
        """Return whether `tensor` differs from the initial one by more than a cast explains."""
        if (initial := self._initial.get(name)) is None or tensor.shape != initial.shape:
            return False
        value = tensor.detach().cpu()
        if not value.is_floating_point():
            return not value.equal(initial)
        rounding = max(torch.finfo(dtype).eps for dtype in (value.dtype, self._experiment.dtype))
        return not value.to(initial.dtype).allclose(initial, rounding, 0.0, equal_nan=True)


def _are_close(found: Mapping[str, float], expected: Mapping[str, float]) -> bool:
    """Return whether the results that both passes have are equal up to rounding."""
    names = found.keys() & expected.keys()
    return not any(abs(found[n] - expected[n]) > TOLERANCE * abs(expected[n]) for n in names)


def _tensors(model: nn.Module) -> Mapping[str, Tensor]:
    return dict(chain(model.named_parameters(), dense_buffers(model).items()))
