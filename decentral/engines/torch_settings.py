"""Copies torch's global settings, such as TF32 and the default dtype, to another process."""

import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial, reduce
from typing import Any

import torch

Accessors = tuple[Callable[[], Any], Callable[[Any], Any]]  # the getter and the setter

# Attributes below torch.backends. A setting may change those after it, so the order matters.
ATTRIBUTES = (
    *(f"cudnn.{name}" for name in ("enabled", "benchmark", "deterministic", "allow_tf32")),
    *(f"cuda.matmul.allow_{dtype}_reduced_precision_reduction" for dtype in ("fp16", "bf16")),
    "cuda.matmul.allow_fp16_accumulation",
    "fp32_precision",
    *(f"{owner}.fp32_precision" for owner in ("cudnn", "cuda.matmul", "cudnn.conv", "cudnn.rnn")),
)


def _attribute(path: str) -> Accessors:
    *owners, name = path.split(".")
    owner = partial(reduce, getattr, owners, torch.backends)
    return lambda: getattr(owner(), name), lambda value: setattr(owner(), name, value)


def _attention(kernel: str) -> Accessors:
    cuda = torch.backends.cuda
    return getattr(cuda, f"{kernel}_sdp_enabled"), getattr(cuda, f"enable_{kernel}_sdp")


SETTINGS: dict[str, Accessors] = {
    "default dtype": (torch.get_default_dtype, torch.set_default_dtype),
    "matmul precision": (torch.get_float32_matmul_precision, torch.set_float32_matmul_precision),
    # The driver may have no GPU, so a kernel without a deterministic form must not end the run.
    "deterministic": (
        torch.are_deterministic_algorithms_enabled,
        partial(torch.use_deterministic_algorithms, warn_only=True),
    ),
    **{kernel: _attention(kernel) for kernel in ("flash", "mem_efficient", "math", "cudnn")},
    **{path: _attribute(path) for path in ATTRIBUTES},
}


def read_settings() -> dict[str, Any]:
    """Return the values of SETTINGS in this process."""
    return {name: value for name in SETTINGS if (value := _read(name)) is not None}


def apply_settings(values: dict[str, Any]) -> None:
    """Set those of the `values` from `read_settings` that differ in this process."""
    for name, value in values.items():
        if _read(name) != value:
            SETTINGS[name][1](value)


def _read(name: str) -> Any:
    """Return a setting, or None if this torch lacks it, or `fp32_precision` has superseded it."""
    with suppress(AttributeError, RuntimeError), warnings.catch_warnings():
        warnings.simplefilter("ignore")  # some versions deprecate allow_tf32
        return SETTINGS[name][0]()
    return None
