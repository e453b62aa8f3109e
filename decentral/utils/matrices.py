"""Converts the matrices that users pass to NumPy arrays."""

from typing import Any

import numpy as np


def as_array(value: Any) -> np.ndarray | None:
    """Convert an `np.matrix`, a tensor or a sparse matrix to an array. Return None for others."""
    if isinstance(value, np.ndarray):
        return np.asarray(value)
    # The classes are not imported, because torch and scipy are slow to import.
    modules = {kind.__module__ for kind in type(value).__mro__}
    if "torch" in modules and hasattr(value, "to_dense"):
        dense = value.detach().cpu().to_dense()
        return (dense.double() if dense.is_floating_point() else dense).numpy()
    if any(module.startswith("scipy.sparse") for module in modules):
        return value.toarray()
    return None
