"""Prepares a worker's training data for the processes of `ray.readers`, which unpickle them."""

import os
import pickle
from typing import Any

import numpy as np
from torch import Tensor

from decentral.engines.experiment import Experiment
from decentral.errors import UserError


def picklable_data(experiment: Experiment) -> Any:
    """Return an object that unpickles as the training data, as they were before the first read.

    Raises:
        UserError: If the data cannot be pickled.
    """
    experiment.unread_data.restore()
    data = experiment.task.train
    try:
        with open(os.devnull, "wb") as nowhere:
            _WithoutArrays(nowhere).dump(data)
        return data  # multiprocessing then shares its tensors, instead of copying them
    except Exception:  # such as a lambda
        from ray import cloudpickle  # the fork server imports this module, but must not import Ray
    try:
        return _Pickled(cloudpickle.dumps(data))
    except Exception as error:
        raise UserError(
            f"requires a Dataset and a `collate` that can be pickled ({error}); open files at the"
            " first read, or set ray.readers=0",
            "ray.readers",
        ) from None


class _WithoutArrays(pickle.Pickler):
    """Finds out quickly whether an object can be pickled."""

    def persistent_id(self, obj: Any) -> int | None:
        return 0 if isinstance(obj, Tensor | np.ndarray) else None


class _Pickled:
    """Unpickles as the object that `content` holds."""

    def __init__(self, content: bytes):
        self._content = content

    def __reduce__(self) -> tuple[Any, ...]:
        return pickle.loads, (self._content,)
