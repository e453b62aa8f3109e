"""The named state of one process, which checkpoints store and joining workers receive."""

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
from decentral.tasks.compiled import plain_name
from decentral.training.model.flat_model import local
from decentral.utils.states import load_safely
from decentral.wrapper.core.model import parameters_in, shaped_like
from decentral.wrapper.core.state import PREFIX
from decentral.wrapper.peers.peers import Peers


def add_tensors(
    state: dict[str, dict[str, Any]], dtypes: Mapping[str, torch.dtype], module: nn.Module
) -> dict[str, Tensor]:
    """Add zero tensors to an optimizer's state, as destinations for loading.

    Args:
        state: The optimizer's state by parameter name. Modified in place.
        dtypes: The dtype of each tensor, keyed as in `state_of`. Only optimizer keys are used.
        module: The model, whose parameters determine shape, sharding and device. The method's
            state is allocated on the CPU.

    Returns:
        The added tensors, with the keys of `dtypes`.
    """
    added = {}
    parameters = {f"optimizer/{plain_name(name)}": p for name, p in module.named_parameters()}
    for key, dtype in dtypes.items():
        owner = key.rpartition("/")[0]
        while owner and owner not in parameters:  # both names may contain slashes
            owner = owner.rpartition("/")[0]
        if owner:
            parameter = parameters[owner]
            entry = key.removeprefix(f"{owner}/")
            device = "cpu" if entry.startswith(PREFIX) else None
            part = torch.zeros_like(local(parameter), dtype=dtype, device=device)
            added[key] = shaped_like(parameter, part)
            state[owner.removeprefix("optimizer/")][entry] = added[key]
    return added


def check_states(states: Mapping[str, Any]) -> None:
    """Raise UserError if one of the named `states` could not be loaded without running code."""
    for name, state in states.items():
        file = io.BytesIO()
        torch.save(tree_map_only(Tensor, lambda _: None, state), file)
        file.seek(0)
        try:
            load_safely(file)
        except pickle.UnpicklingError as error:
            file.seek(0)
            unsafe = ", ".join(torch.serialization.get_unsafe_globals_in_checkpoint(file))
            raise UserError(
                f"its state has {unsafe or error}, which cannot be loaded without running code; let"
                " its state_dict return only tensors, numbers, strings, and lists and dictionaries"
                " of them",
                name,
            ) from None


def state_of(module: nn.Module, peers: Peers) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Collect the state of the model and the optimizers for a checkpoint.

    Returns:
        Two dictionaries. The first has the model's tensors and the parameter-shaped optimizer
        tensors, keyed "model/NAME" or "optimizer/NAME/KEY". The second has everything else, under
        "model", "state" and "param_groups".
    """
    tensors, model_rest = split_state(module)
    names = {parameter: plain_name(name) for name, parameter in module.named_parameters()}
    state = peers.state()
    param_groups = peers.optimizers.param_groups
    others: dict[str, dict[str, Any]] = {}
    for parameter in parameters_in(param_groups):
        name = names[parameter]
        others[name] = {}
        for key, value in state.get(parameter, {}).items():
            if _is_bulk_tensor(value) and value.shape == parameter.shape:
                tensors[f"optimizer/{name}/{key}"] = value
            elif isinstance(value, DTensor):
                raise UserError(f"save cannot save {key} of a sharded {name}; use AdamW or SGD")
            else:
                others[name][key] = value
    groups = [
        group | {"params": [names[parameter] for parameter in group["params"]]}
        for group in param_groups
    ]
    return tensors, {"model": model_rest, "state": others, "param_groups": groups}


def split_state(module: nn.Module) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Split a model's state into tensors and the rest: scalars, empty tensors and extra state."""
    tensors: dict[str, Tensor] = {}
    rest: dict[str, Any] = {}
    for name, value in module.state_dict().items():
        name = plain_name(name)
        if _is_bulk_tensor(value) and not name.endswith("_extra_state"):
            tensors[f"model/{name}"] = value
        else:
            rest[name] = value
    return tensors, rest


def _is_bulk_tensor(value: Any) -> bool:
    """Return whether a value goes into safetensors files, which omit scalars and empty tensors."""
    return (
        isinstance(value, Tensor)
        and value.dim() > 0
        and (value.numel() > 0 or isinstance(value, DTensor))
    )


def load_extra_state(module: nn.Module, model_rest: Mapping[str, Any]) -> None:
    """Call `set_extra_state` on each submodule that has an `_extra_state` key in `model_rest`."""
    for name, part in module.named_modules():
        key = f"{plain_name(name)}._extra_state".lstrip(".")
        if key in model_rest:
            part.set_extra_state(model_rest[key])


def random_state() -> dict[str, Any]:
    """Return the states of the global random generators of Python, NumPy, torch and CUDA."""
    name, numbers, *others = np.random.get_state()
    return {
        "python": random.getstate(),
        "numpy": (name, torch.from_numpy(np.array(numbers)), *others),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_available() else None,
    }


def set_random_state(state: dict[str, Any]) -> None:
    """Restore the global random generators from the result of `random_state`."""
    name, numbers, *others = state["numpy"]
    random.setstate(state["python"])
    np.random.set_state((name, numbers.numpy(), *others))
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])
