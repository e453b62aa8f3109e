"""Converts between a trained module and the files of a run directory.

`model.pt` loads into the user's model. A loss module that was trained too is in `loss.pt`.
"""

import sys
from contextlib import suppress
from pathlib import Path
from typing import Any

from torch import nn

from decentral.records.run_directory import open_file
from decentral.tasks.compiled import with_plain_names
from decentral.tasks.task import WithLoss
from decentral.utils.states import load_safely


def modules_by_file(module: nn.Module, prefix: str = "") -> dict[str, nn.Module]:
    """Return the parts of a trained `module` by the names of their files."""
    if isinstance(module, WithLoss):
        return {f"{prefix}loss.pt": module.loss, f"{prefix}model.pt": module.model}
    return {f"{prefix}model.pt": module}


def read_state(directory: Path, like: nn.Module, prefix: str = "") -> dict[str, Any]:
    """Read the state_dict of a trained module from its files, without running any code."""
    state = {}
    for name in modules_by_file(like):
        path = name.removesuffix("pt") if isinstance(like, WithLoss) else ""
        with open_file(directory / f"{prefix}{name}", sys.maxsize) as file:
            state |= {path + key: value for key, value in load_safely(file).items()}
    return with_plain_names(state)


def set_aside(directory: Path, prefix: str) -> None:
    """Put `prefix` before the names of the final model's files, which the run will write again."""
    for name in "model.pt", "loss.pt":
        with suppress(FileNotFoundError):
            (directory / name).replace(directory / f"{prefix}{name}")
