"""Converts between a trained module and the files of a run directory.

`model.pt` loads into the user's model, as does `ema.pt`. A loss module that was trained too is in
`loss.pt`. `attributes.pt` has the tensors that training has changed but a state_dict lacks, if any.
"""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import nn

from decentral.engines.experiment import Experiment
from decentral.records.run_directory import open_file
from decentral.tasks.compiled import with_plain_names
from decentral.tasks.task import WithLoss, model_and_loss
from decentral.training.model.changed_tensors import changed_attributes
from decentral.utils.states import load_safely

EMA_FILE, ATTRIBUTES = "ema.pt", "attributes.pt"


def states_by_file(experiment: Experiment, module: nn.Module) -> dict[str, dict[str, Any]]:
    """Return the parts of a trained `module` by the names of their files, with model.pt last."""
    states = {}
    if attributes := changed_attributes(module, experiment.task.model):
        states[ATTRIBUTES] = attributes
    model, loss = model_and_loss(module)
    if loss is not None:
        states["loss.pt"] = dict(loss.state_dict())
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
    return experiment.module_for_user(_read(path) if path.exists() else None)


def _read(path: Path) -> dict[str, Any]:
    with open_file(path, sys.maxsize) as file:
        return with_plain_names(load_safely(file))


def set_aside(directory: Path, prefix: str) -> None:
    """Put `prefix` before the names of the final model's files, which the run will write again."""
    for name in "model.pt", "loss.pt", EMA_FILE, ATTRIBUTES:
        with suppress(FileNotFoundError):
            (directory / name).replace(directory / f"{prefix}{name}")
