"""Steps an optimizer of flat parameters as torch steps separate ones, if some have no gradient.

Such a parameter gets no weight decay and no momentum, and its step count stays behind. A flat
optimizer has one step count for all, so from the first skipped parameter on, `ParameterSteps` keeps
the scalars of the state for each worker and parameter. Tensors stay in the optimizer's state.
"""

import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.training.model.flat_model import Layout
from decentral.training.shaped_optimizer import ShapedOptimizer, State

# An optimizer that steps another tensor than x has this attribute: that tensor, and its layout.
WHOLE_MODEL = "decentral_whole_model"


class Part(NamedTuple):
    """A `tensor` with its gradient and `state`, to step with the options of a parameter `group`."""

    group: int
    tensor: Tensor
    state: State


class _Block(NamedTuple):
    """Consecutive workers and parameters, in the tensor `whole` of a parameter `group`."""

    group: int
    whole: Tensor
    rows: slice
    parameters: slice


class ParameterSteps:
    """Steps some of the P parameters of each worker.

    Args:
        optimizer: A new optimizer of x, or of views of x.
        x: The flat parameters, [..., D].
        layout: The parameters in x.
    """

    def __init__(self, optimizer: Optimizer, x: Tensor, layout: Layout):
        self._optimizer = optimizer
        self._x, layout = getattr(optimizer, WHOLE_MODEL, (x, layout))
        self._starts = np.array([0, *accumulate(map(math.prod, layout.shapes.values()))])
        self._shape = math.prod(x.shape[:-1]), len(layout.shapes)
        self._scalars: dict[str, np.ndarray] = {}  # float64 [workers, P], including "step"
        # Most optimizers create their state in the first step, but Adagrad has it from the start.
        self._starts_with_state = any(getattr(optimizer, "state", {}).values())

    @property
    def is_separate(self) -> bool:
        """Whether parameters have their own step counts, so that only `step` may step them."""
        return bool(self._scalars)

    def separate(self, steps_taken: Tensor | None = None) -> None:
        """Give each parameter its own copy of the scalars in the state, unless it has one.

        `steps_taken`, int64 [...], replaces the optimizer's step count if workers have skipped
        steps.
        """
        if self.is_separate or isinstance(self._optimizer, ShapedOptimizer):
            return
        self._scalars["step"] = np.zeros(self._shape)
        self.copy_scalars(slice(None))
        if steps_taken is not None:
            self._scalars["step"][:] = steps_taken.cpu().numpy().reshape(-1, 1)

    def copy_scalars(self, place: slice) -> None:
        """Give the parameters in `x[..., place]` the scalars that the optimizer's state has now."""
        for block in self._tensors(place):
            state = self._optimizer.state.get(block.whole, {})
            self._scalars["step"][:, block.parameters] = float(state.get("step", bool(state)))
            self._store_scalars(block, state)

    def step(
        self, skipped: np.ndarray, undecayed: np.ndarray | None = None, place: slice = slice(None)
    ) -> None:
        """Step with the gradient in `x.grad`. Call `separate` first.

        Args:
            skipped: The parameters that stay as they are, bool [..., P].
            undecayed: The parameters that step without weight decay, bool [..., P].
            place: The range of x to step, which consists of whole parameters.
        """
        optimizer = self._optimizer
        if isinstance(optimizer, ShapedOptimizer):
            optimizer.step_without(skipped)
            return
        skipped = skipped.reshape(self._shape)
        undecayed = np.zeros_like(skipped) if undecayed is None else undecayed.reshape(self._shape)
        # Fused SGD cannot take the first step of some tensors and a later step of others at once.
        calls: dict[tuple[bool, bool], list[_Block]] = defaultdict(list)
        for block in self._equal_blocks(np.stack([skipped, undecayed]), place):
            first = block.rows.start, block.parameters.start
            if not skipped[first]:
                calls[self._scalars["step"][first] == 0, bool(undecayed[first])].append(block)
        if not calls or not all(map(self._state_of, self._tensors())):
            calls.setdefault((True, False), [])  # creates the state, and satisfies a scheduler
        groups = optimizer.param_groups
        for (is_first, is_undecayed), blocks in sorted(calls.items()):
            options = {"weight_decay": 0.0} if is_undecayed else {}
            stepped = self._step_blocks(blocks, is_first, options)
            groups = groups if is_undecayed else stepped
        for group, after in zip(optimizer.param_groups, groups, strict=True):
            group.update(after, params=group["params"])  # an optimizer may count in its groups

    def _step_blocks(self, blocks: Sequence[_Block], is_first: bool, options: State) -> list[State]:
        """Step `blocks` with further `options`, and return the result of `step_parts`."""
        parts = [self._part(block, is_first) for block in blocks]
        # Workers average their states when others join, so each tensor needs one, even if unused.
        stateless = [block for block in self._tensors() if is_first and not self._state_of(block)]
        samples = [self._sample(block) for block in stateless]
        groups = step_parts(self._optimizer, [*parts, *samples], options)
        for block, sample in zip(stateless, samples, strict=True):
            self._add_entries(block, sample.state)
        for block, part in zip(blocks, parts, strict=True):
            self._add_entries(block, part.state)
            _copy_back(part.tensor, self._view(block.whole, block))
            self._scalars["step"][block.rows, block.parameters] += 1
            self._store_scalars(block, part.state)
            for name in filter(lambda name: _is_array(part.state[name]), [*part.state]):
                _copy_back(part.state.pop(name), self._view(self._state_of(block)[name], block))
        return groups

    def _part(self, block: _Block, is_first: bool) -> Part:
        """Return the values of `block`. They are contiguous, as fused optimizers require."""
        assert self._x.grad is not None, "the caller sets it"
        tensor = self._view(block.whole, block).contiguous()
        tensor.grad = self._view(self._x.grad, block._replace(whole=self._x)).contiguous()
        if is_first and not self._starts_with_state:
            return Part(block.group, tensor, {})
        state = {n: v.contiguous() if _is_array(v) else v for n, v in self._views(block).items()}
        return Part(block.group, tensor, state)

    def _sample(self, block: _Block) -> Part:
        """Return a small part whose first step shows the entries of the state of `block`."""
        shape = self._optimizer.param_groups[block.group].get("shape", ())  # of Muon's matrices
        tensor = self._x.new_zeros(math.prod(shape))
        tensor.grad = torch.zeros_like(tensor)
        return Part(block.group, tensor, {})

    def _add_entries(self, block: _Block, state: State) -> None:
        """Add the entries of `state` that the state of `block` lacks, with zeros in tensors."""
        for name, value in state.items():
            if name not in self._state_of(block):
                entry = value.new_zeros(block.whole.shape) if _is_array(value) else value
                self._optimizer.state[block.whole][name] = entry

    def _store_scalars(self, block: _Block, state: State) -> None:
        for name, value in state.items():
            if name != "step" and value is not None and not _is_array(value):
                table = self._scalars.setdefault(name, np.zeros(self._shape))
                table[block.rows, block.parameters] = float(value)

    def _state_of(self, block: _Block) -> State:
        return self._optimizer.state.get(block.whole, {})

    def _views(self, block: _Block) -> State:
        """Return the state of `block`: views of the tensors, and the block's own scalars."""
        views = {}
        for name, value in self._state_of(block).items():
            if _is_array(value):
                value = self._view(value, block)
            elif value is not None:
                own = self._scalars[name][block.rows.start, block.parameters.start].item()
                value = torch.full_like(value, own) if torch.is_tensor(value) else type(value)(own)
            views[name] = value
        return views

    def _view(self, tensor: Tensor, block: _Block) -> Tensor:
        """Return the view for `block` of a `tensor` that has the shape of `block.whole`."""
        offset = offset_in(self._x, block.whole)
        start, stop = self._starts[[block.parameters.start, block.parameters.stop]] - offset
        view = tensor[..., start:stop]
        return view if view.dim() == 1 else view[block.rows].squeeze(0)

    def _tensors(self, place: slice = slice(None)) -> Iterator[_Block]:
        """Yield a block for each of the optimizer's tensors, with its parameters in `place`."""
        start, stop, _ = place.indices(self._x.shape[-1])
        for number, group in enumerate(self._optimizer.param_groups):
            for whole in group["params"]:
                offset = offset_in(self._x, whole)
                limits = max(start, offset), min(stop, offset + whole.shape[-1])
                parameters = slice(*self._starts.searchsorted(limits).tolist())
                yield _Block(number, whole, slice(0, self._shape[0]), parameters)

    def _equal_blocks(self, flags: np.ndarray, place: slice) -> Iterator[_Block]:
        """Cut `place` into blocks in which the scalars and `flags`, [*, workers, P], are equal."""
        keys = np.stack([*flags, *self._scalars.values()])
        for block in self._tensors(place):
            if block.parameters.start >= block.parameters.stop:
                continue
            for rows in _equal_runs(keys[..., block.parameters].swapaxes(0, 1), 0):
                of_row = keys[:, rows.start, block.parameters].T
                for parameters in _equal_runs(of_row, block.parameters.start):
                    if self._starts[parameters.start] < self._starts[parameters.stop]:
                        yield block._replace(rows=rows, parameters=parameters)

    def states_of_group(self, index: int) -> list[State]:
        """Return views of the states in the group number `index`, each with its own step count."""
        blocks = self._equal_blocks(np.zeros((0, *self._shape)), slice(None))
        return [self._views(block) for block in blocks if block.group == index]

    def state_dict(self) -> dict[str, Tensor]:
        """Return the scalars by name, float64 [..., P]. There are none before `separate`."""
        shape = *self._x.shape[:-1], -1
        return {
            name: torch.tensor(table, device=self._x.device).view(shape)
            for name, table in self._scalars.items()
        }

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load the result of `state_dict`."""
        self._scalars = {n: t.cpu().numpy().reshape(self._shape).copy() for n, t in state.items()}


def step_parts(
    optimizer: Optimizer, parts: Sequence[Part], options: State | None = None
) -> list[State]:
    """Step `parts` in place of the optimizer's parameters, with copies of its parameter groups.

    The copies also have the given `options`. Return them as they are after the step.
    """
    groups, state = optimizer.param_groups, optimizer.state
    part_groups = [group | (options or {}) | {"params": []} for group in groups]
    part_state: Any = defaultdict(dict)
    for part in parts:
        part_groups[part.group]["params"].append(part.tensor)
        part_state[part.tensor] = part.state
    optimizer.param_groups, optimizer.state = part_groups, part_state
    try:
        optimizer.step()
    finally:
        optimizer.param_groups, optimizer.state = groups, state
    for part in parts:
        part.state.update(part_state[part.tensor])  # an optimizer may replace the dict
    return part_groups


def offset_in(x: Tensor, view: Tensor) -> int:
    """Return the index on the last axis of `x` at which `view` begins."""
    return int(view.storage_offset() - x.storage_offset())


def nonzero_parameters(direction: Tensor, layout: Layout, among: np.ndarray) -> np.ndarray:
    """Return which of the parameters `among`, bool [..., P], are not all zero in `direction`."""
    found = np.zeros_like(among)
    indices = np.flatnonzero(np.atleast_2d(among).any(axis=0))
    if len(indices):
        parts = direction.split([shape.numel() for shape in layout.shapes.values()], dim=-1)
        flags = torch.stack([parts[index].any(dim=-1) for index in indices], dim=-1)
        found[..., indices] = flags.cpu().numpy()
    return found & among


def _equal_runs(keys: np.ndarray, first: int) -> list[slice]:
    """Return the ranges of equal consecutive `keys`, which are numbered from `first`."""
    differs = (keys[1:] != keys[:-1]).any(axis=tuple(range(1, keys.ndim)))
    cuts = [0, *(np.flatnonzero(differs) + 1).tolist(), len(keys)]
    return [slice(first + start, first + stop) for start, stop in pairwise(cuts)]


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0


def _copy_back(result: Tensor, view: Tensor) -> None:
    if result.data_ptr() != view.data_ptr():
        view.copy_(result)
