"""Where an optimizer keeps what a method remembers: with each parameter, like the moments of Adam.

So it is saved, sharded and loaded with them.

An optimizer of torch that loads a state casts each tensor to the dtype of its parameter, and leaves
plain numbers alone. So the first parameter also has numbers, from which `restored` undoes that.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import chain
from operator import itemgetter
from typing import Any

import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.training.synchronous import SynchronousReplica
from decentral.wrapper.core.model import UserModel, shaped_like
from decentral.wrapper.core.position import has_begun, survives_rounding

PREFIX = "decentral_"
PROGRESS = "progress"
WHOLE = "all_"  # of tensors that have no shard for each parameter
NUMBER = "number_"  # of plain numbers
ANCHOR = "clipping_anchor"  # the model from which `clip_changes` measures changes
DTYPES = (torch.uint8, torch.bfloat16, torch.float16, torch.float32, torch.float64)  # by a number
ROUNDED = (
    "the optimizer has loaded a state before wrap, and torch has rounded what the method remembers"
    " to {}; load the state after wrap, into the optimizer that wrap returns"
)

State = dict[str, Any]


def by_parameter(
    remembered: Mapping[str, Tensor], progress: Tensor, model: UserModel
) -> dict[Tensor, State]:
    """The tensors that a method remembers, flat like the model, as shards for each parameter.

    The first parameter also gets those of other shapes.
    """
    states: dict[Tensor, State] = {p: {PREFIX + PROGRESS: progress} for p in model.named.values()}
    for name, tensor in sorted(remembered.items()):
        if tensor.shape != model.parameters.shape:
            next(iter(states.values()))[PREFIX + WHOLE + name] = tensor
            continue
        for (parameter, state), shard in zip(states.items(), model.shards(tensor), strict=True):
            state[PREFIX + name] = shaped_like(parameter, shard)
    return states


def exact_numbers(
    remembered: Mapping[str, Tensor], progress: Tensor, others: Mapping[str, float]
) -> State:
    """The plain numbers for the first parameter: the progress, the dtypes, and `others`."""
    numbers = {f"{PROGRESS}_{place}": number for place, number in enumerate(progress.tolist())}
    for name, tensor in remembered.items():
        if tensor.dtype in DTYPES:
            numbers[f"dtype_{name}"] = DTYPES.index(tensor.dtype)
    return {PREFIX + NUMBER + name: number for name, number in (numbers | {**others}).items()}


def restored(states: Sequence[State]) -> tuple[Tensor | None, dict[str, float], list[State]]:
    """The progress, the plain numbers, and the tensors with the dtypes that they were saved with.

    states: of the method, for each parameter that trained, without the prefix.

    Raises UserError if an optimizer has rounded them.
    """
    found = [(name, value) for state in states for name, value in state.items()]
    numbers = {n.removeprefix(NUMBER): value for n, value in found if n.startswith(NUMBER)}
    progress = next((value for name, value in found if name == PROGRESS), None)
    if progress is not None and numbers:
        exact = [numbers[f"{PROGRESS}_{place}"] for place in range(len(progress))]
        progress = torch.tensor(exact, dtype=torch.float64)
    elif progress is not None and progress.dtype != torch.float64:  # stored by release 0.2
        has_whole = any(name.startswith(WHOLE) for name, _ in found)
        if has_begun(progress) and (has_whole or not survives_rounding(progress)):
            raise UserError(ROUNDED.format(progress.dtype))

    def as_saved(name: str, tensor: Tensor) -> Tensor:
        number = numbers.get(f"dtype_{name.removeprefix(WHOLE)}")
        dtype = tensor.dtype if number is None else DTYPES[int(number)]
        if torch.promote_types(dtype, tensor.dtype) != tensor.dtype:
            raise UserError(ROUNDED.format(tensor.dtype))
        return tensor.to(dtype)

    tensors = [
        {n: as_saved(n, t) for n, t in state.items() if n != PROGRESS and not n.startswith(NUMBER)}
        for state in states
    ]
    return progress, numbers, tensors


def loaded_progress(optimizers: Sequence[torch.optim.Optimizer]) -> Tensor | None:
    """The progress of a run with steps, if the user's optimizers have loaded its state.

    Raises UserError if that has rounded it.
    """
    states = [
        {key.removeprefix(PREFIX): value for key, value in state.items() if _is_of_method(key)}
        for optimizer in optimizers
        for state in optimizer.state.values()
    ]
    progress, _, _ = restored(states)
    return progress if progress is not None and has_begun(progress) else None


def forget_method(optimizer: torch.optim.Optimizer) -> None:
    """Remove what a method remembers from an optimizer that is not wrapped."""
    for state in optimizer.state.values():
        for key in [key for key in state if _is_of_method(key)]:
            del state[key]
        _remove_step_zero(state)


def add_step_zero(states: Collection[State]) -> None:
    """Give a count of steps to parameters that have had no gradient yet, if the others have one.

    Adam and its like expect it in each state that is not empty, when they load one before `wrap`.
    """
    if any("step" in state for state in states):
        for state in states:
            if state and all(map(_is_of_method, state)):
                state["step"] = torch.tensor(0.0)


def _remove_step_zero(state: State) -> None:
    """Undo `add_step_zero`, in a state without what the method remembers."""
    if state.keys() == {"step"} and state["step"] == 0:
        state.clear()


def _is_of_method(key: Any) -> bool:
    return isinstance(key, str) and key.startswith(PREFIX)


def split(state_dict: State, groups: Sequence[State]) -> tuple[State, dict[Tensor, State]]:
    """A state dict without what the method remembers, and that by parameter, without the prefix."""
    saved = list(chain.from_iterable(group["params"] for group in state_dict["param_groups"]))
    parameters = list(chain.from_iterable(group["params"] for group in groups))
    if len(saved) != len(parameters):
        raise UserError(f"the state has {len(saved)} parameters, the optimizer {len(parameters)}")
    states: State = {number: {} for number in saved}
    of_method: dict[Tensor, State] = {parameter: {} for parameter in parameters}
    for number, parameter in zip(saved, parameters, strict=True):
        for key, value in state_dict["state"].get(number, {}).items():
            if _is_of_method(key):
                of_method[parameter][key.removeprefix(PREFIX)] = value
            else:
                states[number][key] = value
        _remove_step_zero(states[number])
    return state_dict | {"state": states}, of_method


def load(states: Sequence[State], replica: SynchronousReplica, model: UserModel) -> None:
    """Let a replica remember `states`, one for each parameter.

    Raises UserError if they are those of another method.
    """
    replica.reset_state()
    x, needed = replica.x, dict(replica.state)
    replica.state.clear()
    for name, tensor in sorted(chain.from_iterable(map(dict.items, states)), key=itemgetter(0)):
        if name.startswith(WHOLE):
            replica.state[name.removeprefix(WHOLE)] = tensor.to(x.device, copy=True)
        elif name not in replica.state:
            device = needed[name].device if name in needed else x.device
            replica.state[name] = model.flatten([state[name] for state in states], device)
    anchor = replica.state.pop(ANCHOR, replica.state.get("outer_model"))
    if anchor is not None and replica.anchor is not None:
        replica.anchor.copy_(anchor)
    if missing := needed.keys() - replica.state.keys():
        raise UserError(
            "the optimizer's state is that of another method or outer optimizer: it has no"
            f" {', '.join(sorted(missing))}; call wrap as in the run that saved it, or load only"
            " the model"
        )
