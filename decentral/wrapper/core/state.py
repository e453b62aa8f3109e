"""Stores a method's state in the optimizer's per-parameter state, like the moments of Adam.

The method's state is therefore saved, sharded and loaded together with the optimizer's.

`Optimizer.load_state_dict` casts each tensor to the dtype of its parameter, but leaves Python
numbers unchanged. The first parameter therefore also stores numbers, from which
`restore_dtypes` undoes the cast.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cache, partialmethod
from itertools import chain
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor
from torch.distributed.checkpoint import DefaultSavePlanner

from decentral.core.averaging import overlap
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError, set_existing
from decentral.network.averaging import error_feedback
from decentral.wrapper.core.model import UserModel, parameters_in, shaped_like
from decentral.wrapper.core.position import has_begun, survives_rounding

PREFIX = "decentral_"
PROGRESS = "progress"
UNSPLIT_PREFIX = "all_"  # key prefix of tensors that are not split by parameter
NUMBER_PREFIX = "number_"  # key prefix of Python numbers
ANCHOR = "clipping_anchor"  # the model from which `clip_changes` and `bits` measure changes
# A dtype is stored as its index in this tuple.
DTYPES = (torch.uint8, torch.bfloat16, torch.float16, torch.float32, torch.float64)
ROUNDED_MESSAGE = (
    "the optimizer has loaded a state before wrap, and torch has rounded the method's state"
    " to {}; load the state after wrap, into the optimizer that wrap returns"
)

State = dict[str, Any]


def by_parameter(
    method_state: Mapping[str, Tensor], progress: Tensor, model: UserModel
) -> dict[Tensor, State]:
    """Split the method's flat state tensors into one state dictionary per parameter.

    Each dictionary also gets `progress`, the tensor of step counts. Tensors that are not shaped
    like the flat model are stored unsplit with the first parameter.
    """
    states: dict[Tensor, State] = {p: {PREFIX + PROGRESS: progress} for p in model.named.values()}
    for name, tensor in sorted(method_state.items()):
        if tensor.shape != model.parameters.shape:
            next(iter(states.values()))[PREFIX + UNSPLIT_PREFIX + name] = tensor
            continue
        for (parameter, state), shard in zip(states.items(), model.shards(tensor), strict=True):
            state[PREFIX + name] = shaped_like(parameter, shard)
    return states


def exact_numbers(
    method_state: Mapping[str, Tensor], progress: Tensor, others: Mapping[str, float]
) -> State:
    """Return optimizer state entries that hold Python numbers, which `load_state_dict` never casts.

    The entries record the values of the `progress` tensor, the dtype of each tensor in
    `method_state`, and the named numbers in `others`.
    """
    numbers = {f"{PROGRESS}_{index}": number for index, number in enumerate(progress.tolist())}
    for name, tensor in method_state.items():
        if tensor.dtype in DTYPES:
            numbers[f"dtype_{name}"] = DTYPES.index(tensor.dtype)
    return {
        PREFIX + NUMBER_PREFIX + name: number for name, number in (numbers | {**others}).items()
    }


def restore_dtypes(states: Sequence[State]) -> tuple[Tensor | None, dict[str, float], list[State]]:
    """Undo the casts that an optimizer applied to the method's state when loading it.

    Args:
        states: The method's state for each trained parameter, with `PREFIX` removed from the keys.

    Returns:
        The progress tensor (None if there is none), the Python numbers by name, and each
        parameter's tensors in the dtypes in which they were saved.

    Raises:
        UserError: If a cast has lost precision.
    """
    entries = [(name, value) for state in states for name, value in state.items()]
    numbers = {
        n.removeprefix(NUMBER_PREFIX): value for n, value in entries if n.startswith(NUMBER_PREFIX)
    }
    progress = next((value for name, value in entries if name == PROGRESS), None)
    if progress is not None and numbers:
        exact = [numbers[f"{PROGRESS}_{index}"] for index in range(len(progress))]
        progress = torch.tensor(exact, dtype=torch.float64)
    elif progress is not None and progress.dtype != torch.float64:  # stored by release 0.2
        has_unsplit = any(name.startswith(UNSPLIT_PREFIX) for name, _ in entries)
        if has_begun(progress) and (has_unsplit or not survives_rounding(progress)):
            raise UserError(ROUNDED_MESSAGE.format(progress.dtype))

    def as_saved(name: str, tensor: Tensor) -> Tensor:
        number = numbers.get(f"dtype_{name.removeprefix(UNSPLIT_PREFIX)}")
        dtype = tensor.dtype if number is None else DTYPES[int(number)]
        if error_feedback.PREFIX in name:  # rounded errors are usable, but may overflow in float16
            return tensor.nan_to_num(0.0, 0.0, 0.0).to(dtype)
        if torch.promote_types(dtype, tensor.dtype) != tensor.dtype:
            raise UserError(ROUNDED_MESSAGE.format(tensor.dtype))
        return tensor.to(dtype)

    tensors = [
        {
            n: as_saved(n, t)
            for n, t in state.items()
            if n != PROGRESS and not n.startswith(NUMBER_PREFIX)
        }
        for state in states
    ]
    return progress, numbers, tensors


def loaded_progress(optimizers: Sequence[torch.optim.Optimizer]) -> Tensor | None:
    """Return the tensor of step counts from a state that `optimizers` loaded before `wrap`.

    The result is None if they loaded no such tensor, or if it records no completed step.

    Raises:
        UserError: If loading has rounded the method's state.
    """
    states = [
        {key.removeprefix(PREFIX): value for key, value in state.items() if _is_method_key(key)}
        for optimizer in optimizers
        for state in optimizer.state.values()
    ]
    progress, _, _ = restore_dtypes(states)
    return progress if progress is not None and has_begun(progress) else None


def clear_method_state(optimizer: torch.optim.Optimizer) -> None:
    """Remove the entries that decentral has added from the state of a plain torch optimizer."""
    for state in optimizer.state.values():
        for key in [key for key in state if _is_method_key(key)]:
            del state[key]
        _remove_step_zero(state)


def add_step_zero(states: Collection[State]) -> None:
    """Add `step = 0` to each per-parameter state that holds only decentral's own entries.

    Such a parameter has had no gradient yet, but optimizers like Adam require `step` in every
    non-empty state that they load. Nothing is added if no state has a `step`.
    """
    if any("step" in state for state in states):
        for state in states:
            if state and all(map(_is_method_key, state)):
                state["step"] = torch.tensor(0.0)


def _remove_step_zero(state: State) -> None:
    """Empty a parameter's `state` if its only entry is the placeholder `step = 0`."""
    if state.keys() == {"step"} and state["step"] == 0:
        state.clear()


def _is_method_key(key: Any) -> bool:
    return isinstance(key, str) and key.startswith(PREFIX)


def split(state_dict: State, groups: Sequence[State]) -> tuple[State, dict[Tensor, State]]:
    """Separate the method's state from an optimizer's state dict.

    Returns:
        The state dict without the method's entries, and those entries by parameter, with `PREFIX`
        removed from the keys.
    """
    saved = parameters_in(state_dict["param_groups"])
    parameters = parameters_in(groups)
    if len(saved) != len(parameters):
        raise UserError(f"the state has {len(saved)} parameters, the optimizer {len(parameters)}")
    states: State = {number: {} for number in saved}
    method_states: dict[Tensor, State] = {parameter: {} for parameter in parameters}
    for number, parameter in zip(saved, parameters, strict=True):
        for key, value in state_dict["state"].get(number, {}).items():
            if _is_method_key(key):
                method_states[parameter][key.removeprefix(PREFIX)] = value
            else:
                states[number][key] = value
        _remove_step_zero(states[number])
    return state_dict | {"state": states}, method_states


def process_suffix(model: UserModel) -> str:
    """Return the end of the name of a tensor that differs between the processes of a worker.

    `torch.distributed.checkpoint` would take tensors with one name for copies of each other.
    """
    return f"_of_{model.replica_groups.process}"


@cache
def save_copies_from_first_rank() -> None:
    """Make `torch.distributed.checkpoint` take all tensors with one name from the lowest rank.

    By default it takes each from any rank, which would mix the weights of different workers, and
    even the two moments of Adam. Names by worker would keep existing checkpoints from loading.
    """
    create = partialmethod(DefaultSavePlanner.__init__, dedup_save_to_lowest_rank=True)
    set_existing(DefaultSavePlanner, __init__=create)
    # The process of `async_save` lacks that change, so it needs a planner from this process.
    with suppress(ImportError):
        from torch.distributed.checkpoint._async_process_executor import _AsyncCheckpointProcess

        save = _AsyncCheckpointProcess.save

        def with_planner(*arguments: Any, planner: Any = None, **options: Any) -> Any:
            return save(*arguments, planner=planner or DefaultSavePlanner(), **options)

        set_existing(_AsyncCheckpointProcess, save=with_planner)


def load(states: Sequence[State], replica: SynchronousReplica, model: UserModel) -> None:
    """Load the method's per-parameter `states` into `replica`.

    Raises:
        UserError: If the states were saved by another method or outer optimizer.
    """
    replica.reset_state()
    x = replica.x
    needed = dict(replica.state)
    replica.state.clear()
    for name, tensor in sorted(chain.from_iterable(map(dict.items, states)), key=itemgetter(0)):
        if name.startswith(UNSPLIT_PREFIX):
            replica.state[name.removeprefix(UNSPLIT_PREFIX)] = tensor.to(x.device, copy=True)
        elif name not in replica.state:
            device = needed[name].device if name in needed else x.device
            replica.state[name] = model.flatten([state[name] for state in states], device)
    unfinished = {name: replica.state.pop(name) for name in overlap.NAMES if name in replica.state}
    if replica.overlap is not None:
        replica.overlap.load_state_dict(unfinished, x)
    names = [name for name in replica.state if name.startswith(error_feedback.PREFIX)]
    errors, suffix = {name: replica.state.pop(name) for name in names}, process_suffix(model)
    own = {name.removesuffix(suffix): e for name, e in errors.items() if name.endswith(suffix)}
    replica.errors.load_state_dict(own, x.device)
    anchor = replica.state.pop(ANCHOR, replica.state.get("outer_model"))
    if anchor is not None and replica.anchor is not None:
        replica.anchor.copy_(anchor)
    if missing := needed.keys() - replica.state.keys():
        raise UserError(
            "the optimizer's state is that of another method or outer optimizer: it has no"
            f" {', '.join(sorted(missing))}; call wrap as in the run that saved it, or load only"
            " the model"
        )
