"""Sends values to a worker process, together with the definitions of the driver's script."""

import io
import os
import pickle
import runpy
import sys
import tempfile
from contextlib import suppress
from functools import cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import ray
from ray import cloudpickle

# Ray requests an object again, often from another node, if it has not arrived after 10 seconds. On
# a slow link a large value would arrive several times, so workers fetch it piece by piece.
MIN_PIECE_BYTES, MAX_PIECES = 2**19, 256


class Shipped:
    """A pickled value for workers.

    Workers unpickle it inside a call, so that a missing module is reported as that call's failure.

    Classes and functions of a script are pickled by value. On the worker, they get their names in
    the script's module again, which `torch.save` and a spawning DataLoader require.
    """

    def __init__(self, value: object):
        pickler = _ScriptPickler(file := io.BytesIO())
        pickler.dump(value)
        pickler.dump([*pickler.definitions])  # as references into the first pickle
        pickled = file.getvalue()
        size = max(MIN_PIECE_BYTES, len(pickled) // MAX_PIECES + 1)
        self._pickled: bytes | list[Any] = pickled
        if len(pickled) > size and len(ray.nodes()) > 1:
            self._pickled = [ray.put(pickled[i : i + size]) for i in range(0, len(pickled), size)]
        self._sources: dict[str, tuple[str, bytes]] = {}
        for module, path in pickler.files.items():
            with suppress(OSError):
                self._sources[module] = os.path.abspath(path), Path(path).read_bytes()

    def unpickle(self) -> Any:
        pickled = self._pickled
        if isinstance(pickled, list):
            pickled = b"".join(ray.get([piece])[0] for piece in pickled)
        unpickler = pickle.Unpickler(io.BytesIO(pickled))
        value = unpickler.load()
        for definition in unpickler.load():
            name = definition.__module__
            if (module := _script_module(name, self._sources.get(name))) is not None:
                setattr(module, definition.__name__, definition)
        return value


class _ScriptPickler(cloudpickle.CloudPickler):
    """Also lists the top-level classes and functions of scripts, and the scripts' files."""

    def __init__(self, file: io.BytesIO):
        super().__init__(file)
        self.definitions: list[type | FunctionType] = []
        self.files: dict[str, str] = {}

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, type | FunctionType) and (module := obj.__module__):
            is_script = module == "__main__" or module not in sys.modules
            if is_script and obj.__qualname__.isidentifier():
                self.definitions.append(obj)
            names = getattr(obj, "__globals__", {})
            if is_script and names.get("__name__") == module and names.get("__file__"):
                self.files[module] = names["__file__"]
        return super().reducer_override(obj)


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
