"""Checks that stacked workers compute what plain modules compute, before the simulator stacks them.

vmap and functional_call silently differ from a plain loop for some models. No list of such models
is complete, so the first gradient of two workers is computed both ways.
"""

import copy
import logging
import random
from collections.abc import Callable, Container, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode
from torch.utils.checkpoint import CheckpointError
from torch.utils.hooks import RemovableHandle

from decentral.engines.simulator.collated_batches import unstackable_part
from decentral.engines.simulator.fast.background_passes import (
    MAX_BYTES,
    gains_from_threads,
)
from decentral.engines.simulator.fast.own_draws import DRAW_LIKE, DROPOUTS
from decentral.engines.simulator.kept_activations import (
    KeptActivations,
    new_activations,
    replace_with_nan,
)
from decentral.engines.simulator.pass_sizes import has_convolutions
from decentral.engines.simulator.stacked_pass import StackedPass
from decentral.errors import first_line
from decentral.inspection.snapshot import Snapshot
from decentral.tasks.batches.collation import Batch, size_of
from decentral.tasks.batches.nests import cloned
from decentral.tasks.task import Task, shown_path
from decentral.training.model import trials
from decentral.training.model.changed_tensors import untrained_tensors
from decentral.training.model.flat_model import FlatModel, Tensors
from decentral.training.model.module_copies import copy_module, hooks_of
from decentral.training.model.module_pass import ModulePass, PassResults
from decentral.utils.generators import seed_generators

log = logging.getLogger(__name__)

SEED = 0
# Scale of the noise added to the workers' parameters. Without noise both workers would be equal,
# and a zero-initialized layer would hide the gradients of all layers before it.
NOISE = 1e-3
# Relative differences that count as rounding error, in float64 and in all other dtypes.
TOLERANCE_FLOAT64, TOLERANCE = 1e-10, 1e-4
# A true gradient may be zero, so this share of the largest gradient norm is added to each norm.
FLOOR = 1e-2

# The position of `dropout_p` among the arguments of each attention function.
ATTENTIONS = {
    functional.scaled_dot_product_attention: 4,
    functional.multi_head_attention_forward: 10,
}


class Obstacle(NamedTuple):
    """The reason why workers cannot be stacked.

    Attributes:
        reason: The explanation for the user.
        has_state: Whether a pass modifies Python objects.
        needs_action: Whether the user should change the code, which calls for a warning.
    """

    reason: str
    has_state: bool = False
    needs_action: bool = False


class Watch:
    """Detects side effects of passes, since its creation, that stacked workers would share.

    It seeds the generators with `seed`. To compare their next numbers is much faster than to copy
    their states, and `before_step` makes the simulator watch every step.
    """

    def __init__(self, module: ModulePass, task: Task, seed: int):
        model = module.model.module
        seed_generators(seed)
        self._numbers = _next_numbers()
        seed_generators(seed)
        self.snapshot = Snapshot(module.tensors, model=model, loss=task.loss_for(model))

    def obstacle(self, allowed: Container[str] = ()) -> Obstacle | None:
        """Return a side effect since this object was created that rules out vmap, or None.

        Changed Python attributes of the model or the loss count, unless they are `allowed`, and are
        restored. So do random numbers from Python or NumPy, whose generators are not restored.
        """
        if changes := [name for name in self.snapshot.changes() if name not in allowed]:
            self.snapshot.restore()
            return _changing(changes[0])
        for library, number in _next_numbers().items():
            if number != self._numbers[library]:
                return Obstacle(f"a pass draws random numbers from {library}")
        return None


def _changing(attribute: str) -> Obstacle:
    return Obstacle(f"a pass changes {shown_path(attribute)}", has_state=True)


def _next_numbers() -> dict[str, float]:
    return {"Python": random.random(), "NumPy": np.random.random()}


def find_obstacle(
    model: FlatModel, stacked: StackedPass, batch: Batch, chunk: Callable[[], int]
) -> Obstacle | None:
    """Return why the workers cannot be computed together with vmap, or None if they can.

    The stacked pass is compared with an ordinary pass per worker. As a side effect, the measured
    memory of a pass, the names of its kept activations and `has_own_draws` are stored in `model`.

    `batch` is the first batch of two workers, or of the only worker. `chunk` returns the number of
    workers per pass, once the memory is measured.
    """
    if isinstance(batch[0], list) and (kind := unstackable_part(batch[0][0])):
        # Without a trial pass, assume that the model has state.
        return Obstacle(f"a batch holds a {kind}, which cannot be stacked", has_state=True)
    with trials.isolated(stacked.task):
        # A copy, because a stacked pass that fails may leave its tensors in the module.
        trial = _Trial(model.copy(model.module.parameters()), stacked, batch)
        try:
            expected, obstacle = trial.plain()
        except CheckpointError:
            # `_SameDraws` does not reach the forward pass that a backward pass repeats.
            obstacle = trial.plain(nullcontext)[1] or Obstacle("the model checkpoints activations")
        else:
            obstacle = (
                obstacle or _unsupported(model) or _choose_draws(model, trial, expected, chunk)
            )
    if obstacle and trial.kept and not obstacle.has_state:  # a pass may have read the last one's
        return _changing(trial.kept[0])
    model.kept_activations = () if obstacle else trial.kept
    return obstacle


def allows_background_passes(model: FlatModel, stacked: StackedPass, batch: Batch) -> bool:
    """Return whether workers with their own modules gain from `BackgroundPasses`."""
    if model.device != "cpu" or len(batch[0]) == 1:
        return False
    # A frozen backbone or a teacher takes its time in the forward pass, which needs all threads.
    untrained = untrained_tensors(model.module, stacked.task.loss_for(model.module))
    if not sum(tensor.nbytes for tensor in untrained.values()) <= model.x.nbytes <= MAX_BYTES:
        return False
    with trials.isolated(stacked.task):
        return _Trial(model, stacked, batch).gains_from_threads()


def obstacle_from_error(error: Exception) -> Obstacle:
    """Turn an `error` from a vmapped pass into a reason to compute workers one by one."""
    log.info("a stacked pass fails: %s", first_line(error))
    return Obstacle("the model or the loss uses an operation that cannot be stacked")


def _unsupported(model: FlatModel) -> Obstacle | None:
    """Return a part of `model` that rules out stacking without a trial, or None."""
    if hooked := [name for name, p in model.module.named_parameters() if any(hooks_of(p))]:
        return Obstacle(f"the parameter {hooked[0]} has a hook")
    if model.base_dtype is not None:
        return Obstacle(f"the frozen parameters are {model.base_dtype}")
    return None


def _choose_draws(
    model: FlatModel, trial: _Trial, expected: Tensors, chunk: Callable[[], int]
) -> Obstacle | None:
    """Compare stacked and plain passes, with `OwnDraws` if the model needs or gains from them.

    Workers with kept activations, collated batches or recurrent layers must draw the same numbers
    as on Ray, so they get their own modules if `OwnDraws` fails. Convolutional models use it to run
    passes in parallel.
    """
    needs_own = bool(trial.kept or trial.is_collated or model.recurrent)
    is_cpu = model.device == "cpu"
    draws = (needs_own or (is_cpu and has_convolutions(model))) and trial.draws()
    may_begin = needs_own and is_cpu and trial.has_hooks  # a hook may switch dropout on
    if draws or may_begin:
        own = trial.with_own_draws()
        model.has_own_draws = is_cpu and not _compare(model, own, own.plain()[0], chunk)
        if model.has_own_draws:
            return None
        if needs_own and draws:
            return Obstacle("a pass draws random numbers", has_state=bool(trial.kept))
    return _compare(model, trial, expected, chunk)


def _compare(
    model: FlatModel, trial: _Trial, expected: Tensors, chunk: Callable[[], int]
) -> Obstacle | None:
    """Run `trial` as a stacked pass; return why it differs from `expected`, or None if equal.

    `expected` holds the results of ordinary passes. See `find_obstacle` for `model` and `chunk`.
    """
    tolerance = TOLERANCE_FLOAT64 if model.dtype == torch.float64 else TOLERANCE
    try:
        trial.measure(model)
        vmaps = chunk() > 1
        different = trial.first_difference(trial.stacked(vmaps), expected, tolerance)
        if different is not None and model.dtype != torch.float64:
            # Rounding may be the cause, for example if it flips a ReLU. float64 rules that out.
            trial = trial.in_float64()
            expected, _ = trial.plain()
            different = trial.first_difference(trial.stacked(vmaps), expected, tolerance)
    except Exception as error:  # any error is due to stacking, because the plain pass worked
        return obstacle_from_error(error)
    if different is None:
        return None
    again, obstacle = trial.plain()
    if obstacle is not None:  # an obstacle that appears only in some passes
        return obstacle
    if trial.first_difference(again, expected, tolerance) is not None:
        return Obstacle(
            "the same pass gives two results. It seems to use a global variable or generator, which"
            " all simulated workers share; move that into the model",
            needs_action=True,
        )
    return Obstacle(f"stacked workers get another {different} than plain modules")


class _Trial:
    """The first pass of a few workers, which can be computed stacked or with plain modules."""

    def __init__(self, model: FlatModel, stacked: StackedPass, batch: Tensors):
        self.model, self._stacked, self._batch = model, stacked, model.cast(batch)
        self.is_collated = isinstance(batch[0], list)
        self.has_hooks = bool(stacked.task.hooks)
        self._has_own_draws = False
        self.kept: list[str] = []  # the attributes in which `plain` has found activations
        workers = len(batch[0])
        rng = torch.Generator(model.device).manual_seed(SEED)
        noise = model.x.new_empty(workers, len(model.x)).uniform_(-NOISE, NOISE, generator=rng)
        x = noise.add_(model.x)
        buffers = model.buffers.views(model.b) | model.counters()
        self._parameters = tuple(model.parameters.views(x).values())
        self._buffers = tuple(b.expand(workers, *b.shape) for b in buffers.values())
        self._names = [
            "loss",
            *(f"buffer {name}" for name in buffers),
            *(f"gradient of {name}" for name in model.parameters.shapes),
            "set of used parameters",
        ]

    def in_float64(self) -> _Trial:
        """Return a copy of this trial that computes in float64, without autocast."""
        model = FlatModel(copy_module(self.model.module), torch.float64, self.model.device)
        trial = _Trial(model, replace(self._stacked, autocast=None), self._batch)
        return trial.with_own_draws() if self._has_own_draws else trial

    def with_own_draws(self) -> _Trial:
        """Return a copy of this trial in which stacked workers must draw what plain modules do."""
        trial = copy.copy(self)
        trial._has_own_draws = True
        return trial

    def _draws(self) -> AbstractContextManager[Any]:
        return nullcontext() if self._has_own_draws else _SameDraws()

    def _watched_copy(self) -> tuple[ModulePass, Watch]:
        """Return a copy of the model for ordinary passes, and a watch of their side effects."""
        task = self._stacked.task
        module = ModulePass(self.model.copy(), task, self._stacked.autocast)
        return module, Watch(module, task, SEED)  # each pass sets this seed too

    def plain(self, draws: Callable[[], Any] | None = None) -> tuple[Tensors, Obstacle | None]:
        """Compute reference results with an ordinary forward and backward pass per worker.

        Each pass runs in the context `draws()`, by default that of this trial.

        Returns:
            The tensors of `_flat`, and None. If a pass has a side effect that rules out
            vmap, an empty tuple and a description of the side effect.
        """
        results = []
        module, watch = self._watched_copy()
        workers = len(self._batch[0])
        # It takes a second pass to rule out a state, and a hook could switch on code that reads it.
        may_keep = workers > 1 and not self.has_hooks
        counts: dict[str, int] = {}  # of the first pass's activations
        for worker in range(workers):
            models, batch = self._copy_inputs(slice(worker, worker + 1))
            try:
                with (draws or self._draws)():
                    results.append(self._flat(module.start_row(models, batch, SEED, True)()))
            except Exception:
                if not counts:
                    raise
                return (), _changing(self.kept[0])  # the pass has read a NaN
            kept = new_activations(watch.snapshot) if may_keep else {}
            if worker == 0:
                self.kept, counts = [*kept], {name: len(each) for name, each in kept.items()}
            if obstacle := watch.obstacle([n for n in kept if len(kept[n]) == counts.get(n)]):
                return (), obstacle
            replace_with_nan(kept)
            after = zip(self.model.parameters.shapes, self._parameters, models, strict=False)
            if changed := [name for name, old, new in after if not old[worker].equal(new[0])]:
                return (), Obstacle(f"a pass changes the parameter {changed[0]}")
        watch.snapshot.restore()
        return tuple(map(torch.cat, zip(*results, strict=True))), None

    def draws(self) -> bool:
        """Return whether an ordinary pass draws from torch's generators, as dropout does."""
        device = self.model.device

        def next_numbers() -> list[float]:
            return [torch.rand((), device=each).item() for each in ("cpu", device)]

        module, watch = self._watched_copy()
        seed_generators(SEED, device)
        without_draws = next_numbers()
        module.start_row(*self._copy_inputs(slice(1)), SEED, True)
        watch.snapshot.restore()
        return next_numbers() != without_draws

    def gains_from_threads(self) -> bool:
        """Run a forward pass, and return whether a thread should take its backward pass."""
        module, watch = self._watched_copy()
        next_hook, losses = RemovableHandle.next_id, []
        module.start_row(*self._copy_inputs(slice(1)), SEED, True, backward=losses.append)
        gains = gains_from_threads(losses[0], module.parameters, next_hook)
        losses[0].backward()  # a later pass may expect that
        watch.snapshot.restore()
        return gains

    def _removing_activations(self) -> AbstractContextManager[None]:
        return KeptActivations(self.model, self._stacked.task, self.kept).removing()

    def measure(self, model: FlatModel) -> None:
        """Measure the memory of one worker's pass, and store the sizes in `model`."""
        models, batch = self._copy_inputs(slice(1))
        with self._removing_activations():
            kept = self._stacked.kept_bytes(self.model, models, batch)
        model.pass_bytes = sum(kept) + model.x.nbytes
        model.tensor_bytes = max([model.x.nbytes, *kept])
        model.sample_bytes = -(-sum(kept) // size_of(tuple(part[0] for part in batch)))

    def stacked(self, vmaps: bool) -> Tensors:
        """Return the tensors of `_flat` as the simulator's stacked pass computes them.

        If `vmaps` is true, all workers run in one vmapped pass. Otherwise they run one by one.
        """
        workers = len(self._batch[0])
        results = []
        stacked = replace(self._stacked, randomness="error" if self._has_own_draws else "same")
        for rows in [slice(workers)] if vmaps else [slice(i, i + 1) for i in range(workers)]:
            seed_generators(SEED, self.model.device)
            seeds = [SEED] * workers if self._has_own_draws else []
            with self._draws(), self._removing_activations():
                found = stacked(self.model, *self._copy_inputs(rows), vmaps, True, seeds[rows])
            results.append(self._flat(found))
        return tuple(map(torch.cat, zip(*results, strict=True)))

    def _flat(self, results: PassResults) -> Tensors:
        """Return `(losses, *buffers, *gradients, unused)`, where `unused` is bool [workers, P]."""
        unused = [k in results.unused for k in range(len(self._parameters))]
        return *results.tensors, torch.tensor([unused] * len(results.tensors[0]))

    def first_difference(self, results: Tensors, expected: Tensors, tolerance: float) -> str | None:
        """Return the name of the first result that differs by more than rounding, or None."""
        first = 1 + len(self._buffers)  # index of the first gradient
        sizes = [_norm(tensor) for tensor in expected]
        floor = FLOOR * max(sizes[first:])
        for place, (name, one, other) in enumerate(
            zip(self._names, results, expected, strict=True)
        ):
            if not one.is_floating_point():
                is_same = torch.equal(one, other)
            else:
                size = sizes[place] + (floor if place >= first else NOISE)
                is_same = _norm(one - other) <= tolerance * size
                is_same &= torch.equal(one.isfinite(), other.isfinite())
            if not is_same:
                return name
        return None

    def _copy_inputs(self, rows: slice) -> tuple[Tensors, Tensors]:
        """Return clones of `(*parameters, *buffers)` and of the batch for the workers in `rows`."""
        models = *self._parameters, *self._buffers  # cloned, because a pass may modify them
        return tuple(t[rows].clone() for t in models), tuple(cloned(t[rows]) for t in self._batch)


def _norm(tensor: Tensor) -> float:
    """Return the norm of the finite elements of a float tensor, or 0 for other dtypes."""
    if not tensor.is_floating_point():
        return 0.0
    return torch.linalg.vector_norm(tensor.nan_to_num(0.0, 0.0, 0.0), dtype=torch.float64).item()


class _SameDraws(TorchFunctionMode):
    """A context in which stacked and plain passes draw the same random numbers.

    The number that an element gets depends on the memory layout, which differs between the two.
    Dropout is therefore disabled, and other noise is drawn into a contiguous tensor.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        """Call `func` with dropout disabled, and with contiguous outputs for `rand*_like`."""
        options = dict(kwargs or {})
        if func in DROPOUTS and args:
            return args[0]
        if func in DRAW_LIKE:
            options["memory_format"] = torch.contiguous_format
        elif (place := ATTENTIONS.get(func)) is not None:
            if len(args) > place:
                args = *args[:place], 0.0, *args[place + 1 :]
            else:
                options["dropout_p"] = 0.0
            with sdpa_kernel(SDPBackend.MATH):  # the default dropout-free kernel warns under vmap
                return func(*args, **options)
        return func(*args, **options)
