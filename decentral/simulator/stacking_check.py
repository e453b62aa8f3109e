"""Checks that stacked workers compute what plain modules compute, before the simulator stacks them.

vmap and functional_call silently differ from a plain loop for some models. No list of such models
is complete, so the first gradient of two workers is computed both ways.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.overrides import TorchFunctionMode

from decentral.errors import first_line
from decentral.simulator.stacked_pass import StackedPass
from decentral.tasks import Task
from decentral.tasks.generators import drawn_since, generator_states, seed_generators
from decentral.training.flat_model import FlatModel, Tensors
from decentral.training.module_copies import copy_module, hooks_of
from decentral.training.module_pass import ModulePass
from decentral.training.snapshot import Snapshot, restoring

SEED = 0
# The workers' parameters are moved by about this much. Otherwise both would have the same ones, and
# a layer that starts at zero would hide the gradients of all layers before it.
NOISE = 1e-3
# Relative differences that count as rounding: in a run in float64, and in all others.
TOLERANCE_FLOAT64, TOLERANCE = 1e-10, 1e-4
FLOOR = 1e-2  # a tensor counts as at least so large beside all: a true gradient may be zero

DROPOUTS = (
    *(getattr(functional, f"dropout{kind}") for kind in ("", "1d", "2d", "3d")),
    functional.alpha_dropout,
    functional.feature_alpha_dropout,
    torch.dropout,
)
# The place of `dropout_p` among their arguments.
ATTENTIONS = {
    functional.scaled_dot_product_attention: 4,
    functional.multi_head_attention_forward: 10,
}
DRAW_LIKE = (torch.rand_like, torch.randn_like, torch.randint_like)


class Obstacle(NamedTuple):
    """Why workers cannot be stacked. `has_state`: whether a pass changes Python objects."""

    reason: str
    has_state: bool = False


class Watch:
    """Notices what passes do that stacked workers would share: it starts when it is made."""

    def __init__(self, model: FlatModel, task: Task):
        ignored = ModulePass(model, task).tensors
        self._generators = generator_states()
        self._snapshot = Snapshot(ignored, model=model.module, loss=task.loss)

    def obstacle(self) -> Obstacle | None:
        """What has happened, if anything. Changes of the model and the loss are undone."""
        if changes := self._snapshot.changes():
            self._snapshot.restore()
            return Obstacle(f"a pass changes {changes[0]}", has_state=True)
        if library := drawn_since(self._generators, ("Python", "NumPy")):
            return Obstacle(f"a pass draws random numbers from {library}")
        return None


def find_obstacle(
    model: FlatModel, stacked: StackedPass, batch: Tensors, chunk: Callable[[], int]
) -> Obstacle | None:
    """Why `stacked` does not compute what plain modules do; None if it does.

    It sets the sizes of a pass in `model`, and changes nothing else.

    batch: the first one of two workers, or of the only one.
    chunk: tells from these sizes how many workers a pass will have.
    """
    with restoring(loss=stacked.task.loss):
        # A copy, because a stacked pass that fails may leave its tensors in the module.
        trial = _Trial(model.copy(model.module.parameters()), stacked, batch)
        expected, obstacle = trial.plain()
        return obstacle or _compare(model, trial, expected, chunk)


def failed(error: Exception) -> Obstacle:
    """The obstacle of a stacked pass that has raised an error."""
    return Obstacle(f"a stacked pass fails: {first_line(error)}")


def _compare(
    model: FlatModel, trial: "_Trial", expected: Tensors, chunk: Callable[[], int]
) -> Obstacle | None:
    if hooked := [name for name, p in model.module.named_parameters() if any(hooks_of(p))]:
        return Obstacle(f"the parameter {hooked[0]} has a hook")
    tolerance = TOLERANCE_FLOAT64 if model.dtype == torch.float64 else TOLERANCE
    try:
        trial.measure(model)
        vmaps = chunk() > 1
        different = trial.first_difference(trial.stacked(vmaps), expected, tolerance)
        if different is not None and model.dtype != torch.float64:
            # Rounding can do that too, for example if it tips a ReLU over. In float64 it cannot.
            trial = trial.in_float64()
            expected, _ = trial.plain()
            different = trial.first_difference(trial.stacked(vmaps), expected, tolerance)
    except Exception as error:  # any: the plain way has shown that the model works
        return failed(error)
    if different is None:
        return None
    again, obstacle = trial.plain()
    if obstacle is not None:  # one that does not show in every pass
        return obstacle
    if trial.first_difference(again, expected, tolerance) is not None:
        return Obstacle(
            "the same pass gives two results. It seems to use a global variable or generator, which"
            " all simulated workers share; move that into the model"
        )
    return Obstacle(f"stacked workers get another {different} than plain modules")


class _Trial:
    """The first pass of a few workers, which can be computed either way."""

    def __init__(self, model: FlatModel, stacked: StackedPass, batch: Tensors):
        self.model, self._stacked, self._batch = model, stacked, model.cast(batch)
        workers, draws = len(batch[0]), torch.Generator(model.device).manual_seed(SEED)
        noise = model.x.new_empty(workers, len(model.x)).uniform_(-NOISE, NOISE, generator=draws)
        x = noise.add_(model.x)
        buffers = model.buffers.views(model.b) | model.counters()
        self._parameters = tuple(model.parameters.views(x).values())
        self._buffers = tuple(b.expand(workers, *b.shape) for b in buffers.values())
        self._names = [
            "loss",
            *(f"buffer {name}" for name in buffers),
            *(f"gradient of {name}" for name in model.parameters.shapes),
        ]

    def in_float64(self) -> "_Trial":
        model = FlatModel(copy_module(self.model.module), torch.float64, self.model.device)
        return _Trial(model, replace(self._stacked, autocast=None), self._batch)

    def plain(self) -> tuple[Tensors, Obstacle | None]:
        """What `StackedPass` should return, or an obstacle that shows in a plain pass."""
        task, model, found = self._stacked.task, self.model.copy(), []
        module = ModulePass(model, task, self._stacked.autocast)
        seed_generators(SEED, model.device)  # as each pass does, so that only draws show
        watch = Watch(model, task)
        for worker in range(len(self._batch[0])):
            models, batch = self._of(slice(worker, worker + 1))
            with _SameDraws():
                found.append(module.of_row(models, batch, SEED, True))
            if obstacle := watch.obstacle():
                return (), obstacle
            after = zip(model.parameters.shapes, self._parameters, models, strict=False)
            if changed := [name for name, old, new in after if not old[worker].equal(new[0])]:
                return (), Obstacle(f"a pass changes the parameter {changed[0]}")
        return tuple(map(torch.cat, zip(*found, strict=True))), None

    def measure(self, model: FlatModel) -> None:
        """Set the sizes of a pass in `model`."""
        models, batch = self._of(slice(1))
        kept = self._stacked.kept_bytes(self.model, models, batch)
        model.pass_bytes = sum(kept) + model.x.nbytes
        model.tensor_bytes = max([model.x.nbytes, *kept])
        model.sample_bytes = -(-sum(kept) // batch[0].shape[1])

    def stacked(self, vmaps: bool) -> Tensors:
        """What `StackedPass` returns."""
        workers, found = len(self._batch[0]), []
        stacked = replace(self._stacked, randomness="same")
        for rows in [slice(workers)] if vmaps else [slice(i, i + 1) for i in range(workers)]:
            seed_generators(SEED, self.model.device)
            with _SameDraws():
                found.append(stacked(self.model, *self._of(rows), vmaps, True))
        return tuple(map(torch.cat, zip(*found, strict=True)))

    def first_difference(self, found: Tensors, expected: Tensors, tolerance: float) -> str | None:
        """The name of the first result that differs by more than rounding; None if none does."""
        first = 1 + len(self._buffers)  # of the gradients
        sizes = [_norm(tensor) for tensor in expected]
        floor = FLOOR * max(sizes[first:])
        for place, (name, one, other) in enumerate(zip(self._names, found, expected, strict=True)):
            if not one.is_floating_point():
                is_same = torch.equal(one, other)
            else:
                size = sizes[place] + (floor if place >= first else NOISE)
                is_same = _norm(one - other) <= tolerance * size
                is_same &= torch.equal(one.isfinite(), other.isfinite())
            if not is_same:
                return name
        return None

    def _of(self, rows: slice) -> tuple[Tensors, Tensors]:
        """Copies of the models and of the batch of some workers: a pass may change them."""
        models = *self._parameters, *self._buffers
        return tuple(t[rows].clone() for t in models), tuple(t[rows].clone() for t in self._batch)


def _norm(tensor: Tensor) -> float:
    """The norm of the finite numbers of a float tensor; 0 for other tensors."""
    if not tensor.is_floating_point():
        return 0.0
    return float(torch.linalg.vector_norm(tensor.nan_to_num(0.0, 0.0, 0.0), dtype=torch.float64))


class _SameDraws(TorchFunctionMode):
    """A context in which both ways draw the same random numbers.

    Which number an element gets depends on the layout in memory, which differs between the ways. So
    dropout is off, and other noise is drawn for a contiguous tensor.
    """

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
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
            with sdpa_kernel(SDPBackend.MATH):  # vmap warns of the kernel for no dropout
                return func(*args, **options)
        return func(*args, **options)
