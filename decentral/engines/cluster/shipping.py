"""Sends values to a worker process, together with the definitions of the driver's script."""

import io
import os
import pickle
import runpy
import sys
import tempfile
from annotationlib import Format, get_annotations
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import ray
import torch
from ray import cloudpickle
from torch import Tensor

from decentral.engines.cluster.pieces import PIECE_BYTES, blocks_of, in_pieces, is_dense
from decentral.errors import UserError, first_line
from decentral.training.freed_memory import release_freed_memory
from decentral.training.model.module_copies import is_expanded

# Ray requests an object again, often from another node, if it has not arrived after 10 seconds. On
# a slow link a large piece would arrive several times, so a value is cut into `PIECES` small ones.
MIN_PIECE_BYTES, PIECES = 2**19, 256
MIN_STORED_BYTES = 2**14  # smaller tensors stay in the pickle


class StoredTensors:
    """Copies of tensors in Ray's object store, in pieces that Ray can move to disk."""

    def __init__(self, tensors: Sequence[Tensor]):
        size = _piece_bytes(sum(tensor.numel() * tensor.element_size() for tensor in tensors))
        blocks = (block for i, tensor in enumerate(tensors) for block in blocks_of(i, tensor, size))
        self._pieces: list[Any] = []
        for piece in in_pieces(blocks, size):
            if piece.blocks:
                self._pieces.append(ray.put(piece))
            if not piece.is_last:
                release_freed_memory()  # the pieces would fragment the heap

    def copy_to(self, tensors: Sequence[Tensor]) -> None:
        """Fetch one piece at a time, and copy its values to `tensors` of the same shapes."""
        for reference in self._pieces:
            [piece] = ray.get([reference])
            for number, index, values in piece.blocks:
                target = tensors[number][index] if index else tensors[number]
                if not (is_expanded(target) and target.cpu().equal(values)):  # it is read-only
                    target.copy_(values)


def _piece_bytes(total_bytes: int) -> int:
    return min(max(MIN_PIECE_BYTES, total_bytes // PIECES + 1), PIECE_BYTES)


class Shipped:
    """A pickled value for workers.

    Workers unpickle it inside a call, so that a missing module is reported as that call's failure.

    Classes and functions of a script are pickled by value. On the worker, they get their names in
    the script's module again, which `torch.save` and a spawning DataLoader require.

    Large tensors are stored beside the pickle, which would be another copy of a model or its data.
    """

    def __init__(self, value: object):
        pickler = _ScriptPickler(file := io.BytesIO())
        try:
            pickler.dump(value)
        except (TypeError, RuntimeError, pickle.PicklingError) as error:
            raise UserError(
                "Ray's workers get a copy of what you pass, but a part of it cannot be copied:"
                f" {first_line(error)}. Create objects such as files, locks and log writers in the"
                " function that uses them"
            ) from error
        pickler.dump([*pickler.definitions])  # as references into the first pickle
        pickled = file.getvalue()
        size = _piece_bytes(len(pickled))
        self._pickled: bytes | list[Any] = pickled
        if len(pickled) > size:
            self._pickled = [ray.put(pickled[i : i + size]) for i in range(0, len(pickled), size)]
        self._layouts = [(t.shape, t.stride(), t.dtype) for t in pickler.tensors]
        self._tensors = StoredTensors(pickler.tensors)
        self._sources: dict[str, tuple[str, bytes]] = {}
        for module, path in pickler.files.items():
            with suppress(OSError):
                self._sources[module] = os.path.abspath(path), Path(path).read_bytes()

    def unpickle(self) -> Any:
        pickled = self._pickled
        if isinstance(pickled, list):
            pickled = b"".join(ray.get([piece])[0] for piece in pickled)
        tensors = [
            torch.empty_strided(shape, stride, dtype=dtype, device="cpu")
            for shape, stride, dtype in self._layouts
        ]
        self._tensors.copy_to(tensors)
        unpickler = _Unpickler(io.BytesIO(pickled), tensors)
        value = unpickler.load()
        for definition in unpickler.load():
            name = definition.__module__
            if (module := _script_module(name, self._sources.get(name))) is not None:
                setattr(module, definition.__name__, definition)
        return value


class _ScriptPickler(cloudpickle.CloudPickler):
    """Also lists the top-level classes and functions of scripts, and the scripts' files.

    It lists large tensors too, and pickles only their positions in that list.
    """

    def __init__(self, file: io.BytesIO):
        super().__init__(file)
        self.definitions: list[type | FunctionType] = []
        self.files: dict[str, str] = {}
        self.tensors: list[Tensor] = []
        self._positions: dict[int, int] = {}  # by the id of the tensor

    def persistent_id(self, obj: Any) -> int | None:
        if type(obj) is not Tensor or not _can_store(obj):  # a Parameter pickles its `data`
            return None
        if id(obj) not in self._positions:
            self._positions[id(obj)] = len(self.tensors)
            self.tensors.append(obj)
        return self._positions[id(obj)]

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type | FunctionType) and (module := obj.__module__):
            is_script = module == "__main__" or module not in sys.modules
            if is_script and obj.__qualname__.isidentifier():
                self.definitions.append(obj)
            names = getattr(obj, "__globals__", {})
            if is_script and names.get("__name__") == module and names.get("__file__"):
                self.files[module] = names["__file__"]
        if isinstance(obj, FunctionType):
            try:
                get_annotations(obj)  # as cloudpickle will
            except NameError:  # only type checkers know a name
                obj.__annotations__ = get_annotations(obj, format=Format.STRING)
        return super().reducer_override(obj)


def _can_store(tensor: Tensor) -> bool:
    """Return whether `tensor` is large, and its shape, strides, dtype and values describe it."""
    if not (is_dense(tensor) and tensor.is_cpu and tensor.nbytes >= MIN_STORED_BYTES):
        return False
    is_compact = torch.empty_like(tensor, device="meta").stride() == tensor.stride()
    return is_compact and not tensor.requires_grad and not vars(tensor)


class _Unpickler(pickle.Unpickler):
    """Loads the result of `_ScriptPickler`, given the `tensors` that it has listed."""

    def __init__(self, file: io.BytesIO, tensors: Sequence[Tensor]):
        super().__init__(file)
        self._tensors = tensors

    def persistent_load(self, pid: Any) -> Tensor:
        return self._tensors[pid]


@cache
def _script_module(name: str, source: tuple[str, bytes] | None) -> ModuleType | None:
    """Return the module for a script's definitions, or None if a library has its `name`.

    `source` holds the script's path and content, from which a spawned process imports it.
    """
    if name == "__main__":
        module = sys.modules[name]
        if source is not None and b"__main__" in source[1]:  # else each import would start a run
            module.__file__, module.__spec__ = _local_file(*source), None
        return module
    if name in sys.modules or source is None:
        return None
    module = sys.modules[name] = ModuleType(name)
    file = module.__file__ = _local_file(*source)
    sys.path.append(os.path.dirname(file))
    run_script = cache(lambda: runpy.run_path(file, run_name=name))

    def missing(attribute: str) -> Any:
        """Find a name that was not pickled, for example because only `torch.load` needs it."""
        is_candidate = not attribute.startswith("__") and attribute.encode() in source[1]
        if not is_candidate or attribute not in run_script():
            raise AttributeError(f"module {name!r} has no attribute {attribute!r}")
        return run_script()[attribute]

    vars(module)["__getattr__"] = missing
    cloudpickle.register_pickle_by_value(module)  # for results: the driver has no such module
    return module


def _local_file(path: str, content: bytes) -> str:
    """Return `path` if this machine has it, or else the path of a temporary copy."""
    if os.path.isfile(path):
        return path
    copy = Path(tempfile.mkdtemp(prefix="decentral-script-"), os.path.basename(path))
    copy.write_bytes(content)
    return str(copy)
