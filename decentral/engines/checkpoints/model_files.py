"""Converts between a trained module and the files of a run directory.

`model.pt` loads into the user's model, as does `ema.pt`. A loss module that was trained too is in
`loss.pt`. `attributes.pt` has the values that training has changed but a state_dict lacks, if any.
Only some runs write these three files, so a script may have its own files of the same names.
"""

import pickle
import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from decentral.compat.workers import with_plain_names
from decentral.engines.experiment import Experiment
from decentral.records.run_directory import open_file
from decentral.tasks.task import WithLoss, model_and_loss
from decentral.training.model.changed_tensors import attribute_tensors, changed_attributes
from decentral.utils.messages import warn, warn_once
from decentral.utils.states import load_safely

EMA_FILE, LOSS_FILE, ATTRIBUTES = "ema.pt", "loss.pt", "attributes.pt"


def states_by_file(experiment: Experiment, module: nn.Module) -> dict[str, dict[str, Any]]:
    """Return the parts of a trained `module` by the names of their files, with model.pt last."""
    states = {}
    if attributes := changed_attributes(module, experiment.task.model):
        states[ATTRIBUTES] = attributes
    model, loss = model_and_loss(module)
    if loss is not None:
        states[LOSS_FILE] = dict(loss.state_dict())
    return states | {"model.pt": dict(model.state_dict())}


def read_state(directory: Path, like: nn.Module, prefix: str = "") -> dict[str, Any]:
    """Read the state_dict of a trained module from its files, without running any code."""
    if not isinstance(like, WithLoss):
        return _read(directory / f"{prefix}model.pt")
    return {
        f"{part}.{key}": value
        for part in ("loss", "model")
        for key, value in _read(directory / f"{prefix}{part}.pt").items()
    }


def read_module(experiment: Experiment, directory: Path, prefix: str = "") -> nn.Module:
    """Return the trained module whose files have names that begin with `prefix`."""
    module = _with_attributes(experiment, directory / f"{prefix}{ATTRIBUTES}")
    module.load_state_dict(read_state(directory, module, prefix))
    return module


def read_ema(experiment: Experiment, directory: Path) -> nn.Module:
    """Return the user's model with the weights of the moving average."""
    model = model_and_loss(_with_attributes(experiment, directory / ATTRIBUTES))[0]
    model.load_state_dict(_read(directory / EMA_FILE))
    return model


def _with_attributes(experiment: Experiment, path: Path) -> nn.Module:
    may_need_file = path.exists() and attribute_tensors(experiment.task.model)
    if not (may_need_file or holds_attributes(path)):
        return experiment.module_for_user()
    with suppress(pickle.UnpicklingError):  # for other objects than tensors; damage raises others
        if _are_attributes(state := _load(path)):
            return experiment.module_for_user(with_plain_names(state))
    warn_once(
        f"the run has not written {path}, so the tensors that the model's state_dict lacks have"
        " their initial values. If training changes them, give your own file another name"
    )
    return experiment.module_for_user()


def _are_attributes(state: Any) -> bool:
    """Return whether `state` has the form of `changed_attributes`: values by their paths."""
    if not isinstance(state, dict) or not state:
        return False
    return all(str(key).startswith("model.") for key in state)


def holds_attributes(path: Path) -> bool:
    """Return whether `path` is an intact file of attributes, as a run writes it."""
    with suppress(Exception):  # torch does not document what other files raise
        return _are_attributes(_load(path))
    return False


def holds_state_dict(path: Path) -> bool:
    """Return whether `path` is an intact file with a dict that contains tensors."""
    with suppress(Exception):  # torch does not document what other files raise
        return any(isinstance(value, Tensor) for value in _load(path).values())
    return False


def _read(path: Path) -> dict[str, Any]:
    return with_plain_names(_load(path))


def _load(path: Path) -> Any:
    with open_file(path, sys.maxsize) as file:
        return load_safely(file)


def set_aside(directory: Path, prefix: str, *, has_loss: bool, has_ema: bool) -> None:
    """Put `prefix` before the names of the final model's files, which the run will write again.

    `has_loss` and `has_ema` say whether the run has a trained loss module and a moving average.
    """
    names = ["model.pt"]
    if has_loss:
        names.append(LOSS_FILE)
    if has_ema:
        names.append(EMA_FILE)
    if holds_attributes(directory / ATTRIBUTES):
        names.append(ATTRIBUTES)
    for name in names:
        with suppress(FileNotFoundError):
            (directory / name).replace(directory / f"{prefix}{name}")


def set_other_attributes_aside(path: Path) -> None:
    """Rename the file at `path` if no run has written it, before the run writes its attributes."""
    if path.exists() and not holds_attributes(path):
        with suppress(OSError):  # writing the model will report the disk error
            path.replace(path.with_name(f"previous_{path.name}"))
            warn(f"the run writes its own {path}, so the existing one is now previous_{path.name}")
