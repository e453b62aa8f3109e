"""Converts the state of a worker, or of all simulated workers, that a checkpoint of a run holds."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

State = dict[str, Any]
CHANGED = "changed_tensors"
CONVERTED_FOR = "decentral_converted_for"


def convert(state: State, replica: Any, model: Any) -> State:
    """Return a saved `state` in today's form, for `replica` and its flat `model` to load."""
    state = with_plain_names(state)
    changed = state.setdefault(CHANGED, {})
    for name, queue in _split_queues_(state, model).items():
        if "members" not in state:
            changed[name] = queue
        for row, worker in enumerate(state.get("members", ())):  # of the simulator
            changed.setdefault(worker, {})[name] = queue[row]
    if "optimizer" in state:  # of synchronous workers
        state["state"] = method_state(state["state"], state["x"], replica)
        state["optimizer"] = with_recipe_pairs(state["optimizer"])
        _count_steps_by_parameter_(state, len(replica.shapes))
    elif "members" in state and "under_way" not in state:  # the first release saved no exchanges
        state["under_way"] = replica.state_dict()["under_way"]
    return state


def with_plain_names(state: Any) -> Any:
    """Remove what `torch.compile` adds from the keys of nested dicts. Runs up to 0.7 stored it."""
    if type(state) is not dict:
        return state
    return {
        key.replace("_orig_mod.", "") if isinstance(key, str) else key: with_plain_names(value)
        for key, value in state.items()
    }


def with_recipe_pairs(optimizer: State) -> State:
    """Return an `optimizer`'s state with (n, k) where the `ddp_recipe` of 0.13 stored only n."""
    groups = [
        group | {CONVERTED_FOR: (n, n)} if isinstance(n := group.get(CONVERTED_FOR), int) else group
        for group in optimizer["param_groups"]
    ]
    return optimizer | {"param_groups": groups}


def _count_steps_by_parameter_(state: State, parameters: int) -> None:
    """Convert the `steps_taken` of each worker, which runs up to 0.15 stored, to `parameter_steps`.

    A single worker's optimizer has the right count itself, unless its state is a placeholder.
    """
    taken = state.pop("steps_taken", None)
    has_flat_optimizer = "state" in state["optimizer"]
    if taken is not None and has_flat_optimizer and (taken.dim() or not taken):
        counts = taken.double().unsqueeze(-1).expand(*taken.shape, parameters)
        state.setdefault("parameter_steps", {"step": counts})


def _split_queues_(state: State, model: Any) -> dict[str, Tensor]:
    """Remove the queues from the flat buffers in a replica's saved `state`, and return them.

    Earlier releases averaged queues. The result names them as changed tensors of the flat
    `model`, and keeps the axis of simulated workers.
    """
    dense = [(n, b) for n, b in model.module.named_buffers() if b.layout is torch.strided]
    shapes = {name: b.shape for name, b in dense if b.is_floating_point()} | model.buffers.shapes
    sizes = [shape.numel() for shape in shapes.values()]
    size = sum(sizes)
    if size == model.buffers.size or state["buffers"].shape[-1] != size:
        return {}
    parts = dict(zip(shapes, state["buffers"].split(sizes, -1), strict=True))
    is_kept = torch.cat(
        [
            torch.full([n], name in model.buffers.shapes)
            for name, n in zip(shapes, sizes, strict=True)
        ]
    )
    in_flight = state.get("under_way", {})
    for holder in state, state.get("overlap", {}), in_flight:
        for key in holder.keys() & {"buffers", "ema_buffers", "overlap_buffers", "before"}:
            holder[key] = holder[key][..., is_kept]
    for past in state.get("history", {}).values():
        past[:] = [(step, v[..., is_kept] if v.shape[-1] == size else v) for step, v in past]
    differences, parameters = in_flight.get("differences", {}), state["x"].shape[-1]
    for worker, v in differences.items():
        if len(v) > parameters:
            differences[worker] = torch.cat([v[:parameters], v[parameters:][is_kept]])
    queues = shapes.keys() - model.buffers.shapes.keys()
    return {f"model.{name}": parts[name].unflatten(-1, shapes[name]) for name in queues}


def method_state(saved: Mapping[str, Tensor], x: Tensor, replica: Any) -> dict[str, Tensor]:
    """Convert an algorithm's state tensors from an older checkpoint to their current form.

    `x` holds the flat parameters that were saved with the state. The `replica` that will load the
    state determines the expected names.
    """
    state = dict(saved)
    rule = replica.rule
    if "outer_momentum_buffer" in replica.state.keys() - state.keys():
        if "slow" in state:  # noloco stored its momentum scaled to the resulting step
            step = -torch.ones(1)
            rule.outer.step(step, rule.outer.start(torch.zeros(1)), 0.0)
            state["outer_model"] = state.pop("slow")
            state["outer_momentum_buffer"] = state.pop("momentum") / step.item()
        elif "outer_momentum" in state:  # diloco
            state["outer_momentum_buffer"] = state.pop("outer_momentum")
    elif "adapted" in state and rule.keeps.remembers == ("correction",):  # d2
        state["correction"] = x - state.pop("adapted").to(x)
    return state


def with_current_paths(
    state: Mapping[str, Tensor],
    known: Mapping[str, Tensor],
    through_loss: Mapping[str, Tensor],
    copied_loss: str,
) -> dict[str, Tensor]:
    """Rename the changed tensors in `state` whose path reaches the model through the loss.

    The entry of a buffer is dropped, because buffers are stored with the weights.

    Args:
        state: The stored tensors, by path.
        known: The tensors of the model and the loss, by today's paths.
        through_loss: The tensors that the loss holds, by their paths from the loss.
        copied_loss: The start of the paths in a copy of the loss, which a simulator on a GPU made.
    """
    names = {id(tensor): name for name, tensor in reversed([*known.items()])}
    renamed = {}
    for name, value in state.items():
        if name in known:
            renamed[name] = value
        elif name not in through_loss:
            renamed[name.removeprefix(copied_loss)] = value
        elif id(through_loss[name]) in names:
            renamed.setdefault(names[id(through_loss[name])], value)
    return renamed
