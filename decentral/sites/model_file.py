"""Writes a flat model as a safetensors file with the names of its parameters."""

import os
from collections.abc import Mapping
from pathlib import Path

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from decentral.sites.joining import WRAPPERS, dtypes_of, layout_of
from decentral.sites.manifests import Run
from decentral.utils.files import atomic


def state_dict_key(name: str) -> str:
    """Return the state_dict key of a parameter, without activation checkpointing's prefix."""
    return name.replace("_checkpoint_wrapped_module.", "")


def write_model(
    path: Path,
    run: Run,
    flat: Tensor,
    about: Mapping[str, str] | None = None,
    buffers: Mapping[str, Tensor] | None = None,
) -> None:
    """Write the flattened parameters `flat` and `buffers` to a safetensors file, atomically.

    `run` provides the parameters' names, shapes and dtypes. `about` is stored as metadata.

    Raises:
        OSError: If the file cannot be written.
    """
    dtypes = dtypes_of(run)
    tensors = {
        state_dict_key(WRAPPERS.sub("", name) if run.format == 1 else name): view.to(dtypes[name])
        for name, view in layout_of(run).views(flat).items()
    }
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        with atomic(path) as file:
            mode = os.stat(file.name).st_mode  # safetensors would let only the owner read the file
            save_file({**(buffers or {}), **tensors}, file.name, {"format": "pt", **(about or {})})
            os.chmod(file.name, mode)
    except SafetensorError as error:
        raise OSError(str(error)) from None
