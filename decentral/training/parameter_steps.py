"""Steps an optimizer of flat parameters as torch steps separate ones, if some are skipped.

A parameter is skipped if it has no gradient, or if its worker skips the step. It then gets no
weight decay and no momentum, and its step count stays behind. A flat optimizer has one step count
for all, so from the first skipped parameter on, `ParameterSteps` keeps the scalars of the state for
each worker and parameter. Tensors stay in the optimizer's state.
"""

import copy
import math
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from torch.optim import Optimizer

from decentral.core.layout import Layout
from decentral.training.shaped_optimizer import ShapedOptimizer, State

# An optimizer that steps another tensor than x has this attribute: that tensor, and its layout.
WHOLE_MODEL = "decentral_whole_model"
# From this number of elements per worker on, stepping each row in place is faster than copying the
# rows into one contiguous tensor and back.
WIDE_BLOCK = 2**14


class Part(NamedTuple):
    """A `tensor` with its gradient and `state`, to step with the options of a parameter `group`."""

    group: int
    tensor: Tensor
    state: State


class _Block(NamedTuple):
    """Consecutive parameters of some workers, in the tensor `whole` of a parameter `group`."""

    group: int
    whole: Tensor
    rows: slice | np.ndarray  # indices only if the workers are not consecutive
    parameters: slice

    @property
    def first(self) -> tuple[int, int]:
        """The indices of the first worker and the first parameter."""
        row = self.rows.start if isinstance(self.rows, slice) else self.rows[0]
        return row, self.parameters.start


class _Call(NamedTuple):
    """What the blocks in one call of the optimizer have in common."""

    is_first: bool  # fused SGD cannot take a first step and a later step at once
    is_undecayed: bool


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
        self._starts = [0, *accumulate(map(math.prod, layout.shapes.values()))]
        self._shape = math.prod(x.shape[:-1]), len(layout.shapes)
        self._scalars: dict[str, np.ndarray] = {}  # float64 [workers, P], including "step"
        # Most optimizers create their state in the first step, but Adagrad has it from the start.
        self._starts_with_state = any(getattr(optimizer, "state", {}).values())

    @property
    def is_separate(self) -> bool:
        """Whether parameters have their own step counts, so that only `step` may step them."""
        return bool(self._scalars)

    def separate(self) -> None:
        """Give each parameter its own copy of the scalars in the state, unless it has one."""
        if self.is_separate or isinstance(self._optimizer, ShapedOptimizer):
            return
        self._scalars["step"] = np.zeros(self._shape)
        self.copy_scalars(slice(None))

    def copy_scalars(self, place: slice) -> None:
        """Give the parameters in `x[..., place]` the scalars that the optimizer's state has now."""
        for block in self._tensors(place):
            state = self._state_of(block)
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
        calls: dict[_Call, list[_Block]] = defaultdict(list)
        for block in self._equal_blocks(skipped, undecayed, place):
            is_first = bool(self._scalars["step"][block.first] == 0)
            blocks = calls[_Call(is_first, bool(undecayed[block.first]))]
            blocks += self._single_rows(block) if self._is_wide(block) else [block]
        groups = optimizer.param_groups
        if not calls or any(map(self._awaits_state, self._tensors())):
            # Even without blocks, a first step creates the state, and satisfies a scheduler.
            calls.setdefault(_Call(is_first=True, is_undecayed=False), [])
        for call, blocks in sorted(calls.items()):
            options = {"weight_decay": 0.0} if call.is_undecayed else {}
            # A first step creates states that are then copied. Small batches limit the peak memory.
            for batch in self._small_batches(blocks) if call.is_first else [blocks]:
                stepped = self._step_blocks(batch, call.is_first, options)
                if not call.is_undecayed:
                    groups = stepped
        for group, after in zip(optimizer.param_groups, groups, strict=True):
            group.update(after, params=group["params"])  # an optimizer may count in its groups

    def _is_wide(self, block: _Block) -> bool:
        width = self._starts[block.parameters.stop] - self._starts[block.parameters.start]
        return width >= WIDE_BLOCK

    def _single_rows(self, block: _Block) -> list[_Block]:
        """Return a block for each worker of `block`."""
        rows = np.arange(self._shape[0])[block.rows].tolist()
        return [block._replace(rows=slice(row, row + 1)) for row in rows]

    def _small_batches(self, blocks: Sequence[_Block]) -> list[list[_Block]]:
        """Return a batch for each of the wide `blocks`, and one batch for all others."""
        batches = [[block] for block in blocks if self._is_wide(block)]
        narrow = [block for block in blocks if not self._is_wide(block)]
        if narrow or not batches:
            batches.append(narrow)
        return batches

    def _awaits_state(self, block: _Block) -> bool:
        """Return whether `block` has no state because none of its parameters has taken a step."""
        return not self._state_of(block) and not self._scalars["step"][:, block.parameters].any()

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
            self._write(block.whole, block, part.tensor)
            self._scalars["step"][block.rows, block.parameters] += 1
            self._store_scalars(block, part.state)
            for name in filter(lambda name: _is_array(part.state[name]), [*part.state]):
                self._write(self._state_of(block)[name], block, part.state.pop(name))
        return groups

    def _part(self, block: _Block, is_first: bool) -> Part:
        """Return the values of `block`. They are contiguous, as fused optimizers require."""
        assert self._x.grad is not None, "the caller sets it"
        tensor = self._read(block.whole, block).contiguous()
        tensor.grad = self._read(self._x.grad, block._replace(whole=self._x)).contiguous()
        if is_first and not self._starts_with_state:
            return Part(block.group, tensor, {})
        state = self._read_state(block)
        state = {n: v.contiguous() if _is_array(v) else v for n, v in state.items()}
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

    def _read_state(self, block: _Block) -> State:
        """Return the state of `block`: its part of the tensors, and its own scalars."""
        state = {}
        for name, value in self._state_of(block).items():
            if _is_array(value):
                value = self._read(value, block)
            elif value is not None:
                own = self._scalars[name][block.first].item()
                value = torch.full_like(value, own) if torch.is_tensor(value) else type(value)(own)
            state[name] = value
        return state

    def _read(self, tensor: Tensor, block: _Block) -> Tensor:
        """Return the part for `block` of a `tensor` that has the shape of `block.whole`.

        The result is a view if the workers are consecutive, and otherwise a copy.
        """
        columns = self._columns(block)
        if tensor.dim() == 1:
            return tensor[columns]
        if not isinstance(block.rows, slice):
            rows = torch.as_tensor(block.rows, device=tensor.device)
            return tensor[:, columns].index_select(0, rows)
        if block.rows.stop == block.rows.start + 1:
            return tensor[block.rows.start, columns]
        return tensor[block.rows, columns]

    def _write(self, tensor: Tensor, block: _Block, values: Tensor) -> None:
        """Store `values` in the part of `tensor` that `_read` returns, unless they are a view."""
        if not isinstance(block.rows, slice):
            rows = torch.as_tensor(block.rows, device=tensor.device)
            tensor[:, self._columns(block)].index_copy_(0, rows, values)
        elif values.untyped_storage().data_ptr() != tensor.untyped_storage().data_ptr():
            self._read(tensor, block).copy_(values)

    def _columns(self, block: _Block) -> slice:
        """Return the range of `block` on the last axis of `block.whole`."""
        offset = offset_in(self._x, block.whole)
        start = self._starts[block.parameters.start]
        stop = self._starts[block.parameters.stop]
        return slice(start - offset, stop - offset)

    def _tensors(self, place: slice = slice(None)) -> Iterator[_Block]:
        """Yield a block for each of the optimizer's tensors, with its parameters in `place`."""
        start, stop, _ = place.indices(self._x.shape[-1])
        for number, group in enumerate(self._optimizer.param_groups):
            for whole in group["params"]:
                offset = offset_in(self._x, whole)
                limits = max(start, offset), min(stop, offset + whole.shape[-1])
                parameters = slice(*(bisect_left(self._starts, limit) for limit in limits))
                yield _Block(number, whole, slice(0, self._shape[0]), parameters)

    def _equal_blocks(
        self, skipped: np.ndarray, undecayed: np.ndarray, place: slice
    ) -> Iterator[_Block]:
        """Cut `place`, without what is `skipped`, into blocks of equal scalars and `undecayed`."""
        scalars = dict(self._scalars)
        if not any("step" in state for state in self._optimizer.state.values()):
            scalars["step"] = scalars["step"] > 0  # only the first step differs from the others
        keys = np.stack([skipped, undecayed, *scalars.values()], axis=-1)  # [workers, P, *]
        keys[skipped] = 1
        for block in self._tensors(place):
            if block.parameters.start >= block.parameters.stop:
                continue
            for row, rows in _equal_rows(keys[:, block.parameters]):
                for parameters in _equal_runs(keys[row, block.parameters], block.parameters.start):
                    is_empty = self._starts[parameters.start] == self._starts[parameters.stop]
                    if not (is_empty or skipped[row, parameters.start]):
                        yield _Block(block.group, block.whole, rows, parameters)

    def states_of_group(self, index: int) -> list[State]:
        """Return views of the states in the group number `index`, each with its own step count."""
        none = np.zeros(self._shape, dtype=bool)
        blocks = [b for b in self._equal_blocks(none, none, slice(None)) if b.group == index]
        return [self._read_state(row) for block in blocks for row in self._single_rows(block)]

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
    fillers = []
    if parts and not type(optimizer).__module__.startswith(("torch.", "decentral.")):
        empty = {*range(len(groups))} - {part.group for part in parts}
        fillers = [_filler(number, parts[0]) for number in empty]
    for part in (*parts, *fillers):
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


def _filler(group: int, like: Part) -> Part:
    """Return a part whose step is discarded. A user's optimizer may fail for an empty group."""
    tensor = like.tensor.new_zeros(1)
    tensor.grad = torch.zeros_like(tensor)
    state = {k: v.new_zeros(1) if _is_array(v) else copy.deepcopy(v) for k, v in like.state.items()}
    return Part(group, tensor, state)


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


def _equal_rows(keys: np.ndarray) -> Iterator[tuple[int, slice | np.ndarray]]:
    """Yield the first index and all indices of each group of equal rows of `keys`."""
    groups: dict[bytes, list[int]] = defaultdict(list)
    for row, key in enumerate(keys):
        groups[key.tobytes()].append(row)
    for rows in groups.values():
        if rows[-1] - rows[0] + 1 == len(rows):
            yield rows[0], slice(rows[0], rows[-1] + 1)
        else:
            yield rows[0], np.array(rows)


def _equal_runs(keys: np.ndarray, first: int) -> list[slice]:
    """Return the ranges of equal consecutive rows of `keys`, which are numbered from `first`."""
    differs = (keys[1:] != keys[:-1]).any(axis=1)
    cuts = [0, *(np.flatnonzero(differs) + 1).tolist(), len(keys)]
    return [slice(first + start, first + stop) for start, stop in pairwise(cuts)]


def _is_array(value: Any) -> bool:
    return isinstance(value, Tensor) and value.dim() > 0
