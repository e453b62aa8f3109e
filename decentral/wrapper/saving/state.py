"""The state of one process, by name: what a checkpoint has of it, and what a new worker takes."""

import io
import pickle
import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.utils._pytree import tree_map_only

from decentral.errors import UserError
from decentral.states import load_safely
from decentral.training.flat_model import local
from decentral.wrapper.core.model import plain_name, shaped_like
from decentral.wrapper.core.state import PREFIX
from decentral.wrapper.peers.peers import Peers


def add_tensors(
    state: dict[str, dict[str, Any]], dtypes: Mapping[str, torch.dtype], module: nn.Module
) -> dict[str, Tensor]:
    """Add zeros to an optimizer's `state`, by name, where `state_of` has the tensors `dtypes`.

    Returns what it has added, by the same keys. What the method remembers is in host memory.
    """
    added = {}
    parameters = {f"optimizer/{plain_name(name)}": p for name, p in module.named_parameters()}
    for key, dtype in dtypes.items():
        owner = key.rpartition("/")[0]
        while owner and owner not in parameters:  # both names may contain slashes
            owner = owner.rpartition("/")[0]
        if owner:
            parameter, entry = parameters[owner], key.removeprefix(f"{owner}/")
            device = "cpu" if entry.startswith(PREFIX) else None
            part = torch.zeros_like(local(parameter), dtype=dtype, device=device)
            added[key] = shaped_like(parameter, part)
            state[owner.removeprefix("optimizer/")][entry] = added[key]
    return added


def check_states(states: Mapping[str, Any]) -> None:
    """Raise UserError if `load` would refuse one of these states, which are by name."""
    for name, state in states.items():
        file = io.BytesIO()
        torch.save(tree_map_only(Tensor, lambda _: None, state), file)
        file.seek(0)
        try:
            load_safely(file)
        except pickle.UnpicklingError as error:
            file.seek(0)
            found = ", ".join(torch.serialization.get_unsafe_globals_in_checkpoint(file))
            raise UserError(
                f"its state has {found or error}, which nobody could load without running code; let"
                " its state_dict return only tensors, numbers, texts, and lists and dictionaries of"
                " them",
                name,
            ) from None


def state_of(module: nn.Module, peers: Peers) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The tensors that are sharded like the model, by name, and everything else."""
    tensors, of_model = split_state(module)
    names = {parameter: plain_name(name) for name, parameter in module.named_parameters()}
    state, own_groups = peers.state(), peers.optimizers.param_groups
    others: dict[str, dict[str, Any]] = {}
    for parameter in (p for group in own_groups for p in group["params"]):
        name = names[parameter]
        others[name] = {}
        for key, value in state.get(parameter, {}).items():
            if _has_parts(value) and value.shape == parameter.shape:
                tensors[f"optimizer/{name}/{key}"] = value
            elif isinstance(value, DTensor):
                raise UserError(f"save cannot save {key} of a sharded {name}; use AdamW or SGD")
            else:
                others[name][key] = value
    groups = [
        group | {"params": [names[parameter] for parameter in group["params"]]}
        for group in own_groups
    ]
    return tensors, {"model": of_model, "state": others, "param_groups": groups}


def split_state(module: nn.Module) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """The tensors of a model, and the rest: scalars, empty tensors, and extra state."""
    tensors: dict[str, Tensor] = {}
    rest: dict[str, Any] = {}
    for name, value in module.state_dict().items():
        name = plain_name(name)
        if _has_parts(value) and not name.endswith("_extra_state"):
            tensors[f"model/{name}"] = value
        else:
            rest[name] = value
    return tensors, rest


def _has_parts(value: Any) -> bool:
    """Whether a value goes into the safetensors files, which have no scalars or empty tensors."""
    return (
        isinstance(value, Tensor)
        and value.dim() > 0
        and (value.numel() > 0 or isinstance(value, DTensor))
    )


def load_extra_state(module: nn.Module, of_model: Mapping[str, Any]) -> None:
    """Give modules what their `get_extra_state` has returned, from a state of `state_of`."""
    for name, part in module.named_modules():
        key = f"{plain_name(name)}._extra_state".lstrip(".")
        if key in of_model:
            part.set_extra_state(of_model[key])


def random_state() -> dict[str, Any]:
    name, numbers, *others = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (name, torch.from_numpy(np.array(numbers)), *others),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_available() else None,
    }


def set_random_state(state: dict[str, Any]) -> None:
    name, numbers, *others = state["numpy"]
    random.setstate(state["python"])
    np.random.set_state((name, numbers.numpy(), *others))
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
