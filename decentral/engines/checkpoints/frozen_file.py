"""frozen_tensors.pt in a run directory: the initial values of tensors that are not trained.

Checkpoints omit these tensors, but a restarted script may build others, such as random Fourier
features. Nothing shows whether a tensor is random or pretrained. So a run stores them all, once,
unless they are large: a resume then verifies their fingerprints in task.json.
"""

import copy
import sys
import zipfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import torch
from torch import Tensor

from decentral.config.objects import ObjectName
from decentral.engines.experiment import Experiment
from decentral.errors import first_line
from decentral.records.run_directory import open_file
from decentral.tasks.checks.fingerprint import FROZEN, ROUNDING, model_fingerprint
from decentral.tasks.task import Task, shown_path
from decentral.training.model.changed_tensors import untrained_tensors, without_large_base
from decentral.training.model.module_copies import copy_module, is_expanded
from decentral.utils.files import atomic
from decentral.utils.messages import say, warn
from decentral.utils.states import load_safely, save_state
from decentral.utils.units import first_few

NAME = "frozen_tensors.pt"


def write(directory: Path, experiment: Experiment) -> None:
    """Store the tensors that the size limits allow. Raise OSError if writing fails."""
    stored = {}
    for name, tensor in without_large_base(_tensors(experiment), experiment.task.model).items():
        is_view = tensor.untyped_storage().nbytes() != tensor.nbytes  # torch saves whole storages
        stored[name] = tensor.detach().clone() if is_view else tensor.detach()
    if stored:
        with atomic(directory / NAME) as file:
            save_state(stored, file)


def read_differing(directory: Path, experiment: Experiment) -> dict[str, Tensor]:
    """Return the stored tensors whose values differ in the task of `experiment`."""
    tensors = _tensors(experiment)
    try:
        with open_file(directory / NAME, sys.maxsize) as file:
            stored = load_safely(file)
            if zipfile.ZipFile(file).testzip() is not None:  # torch ignores these checksums
                raise ValueError("it is not what was written")
        return {
            name: value
            for name, value in stored.items()
            if name in tensors and _has_other_values(tensors[name], value)
        }
    except FileNotFoundError:
        return {}
    except Exception as error:  # torch does not document what damaged files raise
        warn(f"ignoring {directory / NAME}, which cannot be read: {first_line(error)}")
        return {}


def restore(experiment: Experiment, differing: Mapping[str, Tensor]) -> Experiment:
    """Return `experiment` with the result of `read_differing` in a copy of the user's model."""
    if not differing:
        return experiment
    task = copy.copy(experiment.task)
    kept = [p for name, p in task.model.named_parameters() if FROZEN + name not in differing]
    task.model = copy_module(task.model, kept)
    task.loss = task.loss_for(task.model)
    experiment = replace(experiment, task=task, restored_tensors=differing)
    load_restored(experiment)
    experiment.fingerprints()["model"] = model_fingerprint(task)
    names = first_few([*map(shown_path, differing)], 1)
    # A task's function runs with the run's seed, so a difference may be the user's intention.
    tell = say if _is_built_by_script(experiment) else warn
    tell(
        f"the model was built with other values for {names}; continuing with the stored values,"
        " with which the run has trained. To train with the new ones, use another folder"
    )
    return experiment


def load_restored(experiment: Experiment) -> None:
    """Copy the `restored_tensors` into the task's model, in place."""
    tensors = _tensors(experiment) if experiment.restored_tensors else {}
    for name in tensors.keys() & experiment.restored_tensors.keys():
        tensors[name].detach().copy_(experiment.restored_tensors[name])


def _tensors(experiment: Experiment) -> dict[str, Tensor]:
    """Return the tensors that a restart may build differently, named as in a fingerprint."""
    model = experiment.task.model
    names = {id(p): FROZEN + name for name, p in model.named_parameters()}
    tensors = {}
    for path, tensor in untrained_tensors(model).items():
        # Workers that call a task's function get only parameters and buffers from the driver.
        is_restorable = id(tensor) in names or _is_built_by_script(experiment)
        if is_restorable and not is_expanded(tensor):
            tensors[names.get(id(tensor), path)] = tensor
    return tensors


def _is_built_by_script(experiment: Experiment) -> bool:
    """Return whether the config holds a `Task`, instead of a function that builds one."""
    name = experiment.config.task.name
    return isinstance(name, ObjectName) and isinstance(name.object, Task)


def _has_other_values(tensor: Tensor, stored: Tensor) -> bool:
    """Return whether two tensors of one shape and dtype differ by more than rounding."""
    if (tensor.shape, tensor.dtype) != (stored.shape, stored.dtype):
        return False
    rounding = ROUNDING if tensor.is_floating_point() else 0.0
    return not torch.allclose(tensor.cpu(), stored, rtol=rounding, equal_nan=True)
