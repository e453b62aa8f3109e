"""Functions that run eagerly until they are compiled explicitly, for the codec of quantization.py.

`torch.compile` alone would compile at the first call, and again whenever its assumptions change.
Other workers would wait meanwhile, and time out. Here, compilation happens only inside `compiling`.
"""

import os
import shutil
import sys
import threading
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

import torch
from torch import Tensor

from decentral.utils.messages import receiver, warn_once

NOTICE_S = 10.0  # loading code from torch's cache takes less time
GET_COMPILER = "install one, as with `apt-get install g++`, or set CXX to its path"


_MAY_COMPILE = ContextVar("may_compile", default=False)
_STANCE_LOCK = threading.Lock()  # torch has one compiler stance for all threads
_OPTIONS: dict[str, Any] = {
    "assert_indirect_indexing": False,  # the codec's indices are bytes, into tables of 256 rows
    # Keep long expressions in one loop, instead of storing intermediate results.
    "realize_opcount_threshold": 1000,
    "realize_acc_reads_threshold": 1000,
    "compile_threads": 1,  # a pool of compiler processes would stay for the whole training
}


def has_compiler() -> bool:
    """Return whether this machine has the C++ compiler that `torch.compile` uses for CPUs."""
    default = "clang++" if sys.platform == "darwin" else "g++"
    return shutil.which(os.environ.get("CXX", default)) is not None


class Compilable[**P, T]:
    """A function of tensors that uses compiled code if there is code for its arguments."""

    def __init__(self, function: Callable[P, T]):
        self._function = function
        self._compiled: Callable[..., T] | None = None

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> T:
        if self._compiled is None and _MAY_COMPILE.get():
            self._compiled = _compile(self._function)
        return (self._compiled or self._function)(*args, **kwargs)


@contextmanager
def compiling(subject: str) -> Iterator[None]:
    """Compile each `Compilable` that is called within the context, for tensors of any size.

    If that takes long, log a notice about `subject`.
    """
    message = (
        f"Compiling {subject}. This can take a minute; later runs use torch's cache. To skip it,"
        " set TORCH_COMPILE_DISABLE=1."
    )
    notice = threading.Timer(NOTICE_S, receiver().say, [message])
    notice.start()
    token = _MAY_COMPILE.set(True)
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # from the compiler's own imports
            yield
    finally:
        notice.cancel()
        _MAY_COMPILE.reset(token)


def _compile[T](function: Callable[..., T]) -> Callable[..., T]:
    """Wrap `function` with `torch.compile`. Its first argument must be a tensor."""
    compiled = torch.compile(function, dynamic=True, options=_OPTIONS)

    served: set[object] = set()  # the kinds of arguments that should find compiled code

    def call_with(stance: str, args: Sequence[Any]) -> T:
        # Compiled code is valid only for the modes, and the bases of views, that it was made for.
        with (
            _STANCE_LOCK,
            torch.compiler.set_stance(stance),  # pyright: ignore[reportArgumentType]
            torch.no_grad(),
            torch.autocast(args[0].device.type, enabled=False),
        ):
            return compiled(*(each.data if isinstance(each, Tensor) else each for each in args))

    def call(*args: Any) -> T:
        kind = _kind_of(args)
        if _MAY_COMPILE.get():
            result = call_with("default", args)
            served.add(kind)
            return result
        if kind in served:
            try:
                return call_with("fail_on_recompile", args)
            except RuntimeError as error:
                if "fail_on_recompile" not in str(error):
                    raise
            served.clear()
            warn_once(
                "the codec runs without its compiled code, and so is slower. That code requires"
                " torch's global settings at the time of compilation, such as the number of"
                " threads; do not change them during training"
            )
        return call_with("eager_on_recompile", args)

    disabled: Any = torch.compiler.disable(call)  # the caller may be a compiled training step
    return disabled


def _kind_of(args: Sequence[Any]) -> object:
    """Return what compiled code is specific to: constants, types, and the axes of length 1."""
    kinds = [
        (each.dtype, each.device, each.is_contiguous(), *(size > 1 for size in each.shape))
        if isinstance(each, Tensor)
        else each
        for each in args
    ]
    return args[0].shape[-1], *kinds
