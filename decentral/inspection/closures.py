"""Makes the functions in a copy of a module refer to that copy, instead of the original.

`copy.deepcopy` does not copy functions. So after `self.encode = lambda x: self.layer(x)`, a copy
would compute with the layer of the original. module_copies.py calls this module.
"""

import dis
import inspect
import weakref
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import filterfalse, pairwise
from types import BuiltinMethodType, CellType, CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from torch import Tensor, nn

from decentral.errors import UserError
from decentral.inspection.object_walk import MAX_ITEMS, global_names, names_in, pop_distinct
from decentral.inspection.snapshot import is_library_class

# deepcopy leaves these unchanged, or leaves the functions within them unchanged.
UNCOPIED = (FunctionType, MethodType, BuiltinMethodType, partial, weakref.ref, tuple)
_ASSIGNMENTS = "STORE_ATTR", "STORE_GLOBAL", "STORE_DEREF"


class Rebinder:
    """Replaces references to the parts of a module by references to their copies.

    Whatever is not part of the module stays shared, such as a list to which a hook logs.

    Args:
        memo: The memo of the `copy.deepcopy` that has copied the module.
    """

    def __init__(self, memo: dict[int, Any]):
        self._memo = memo  # it also has the tensors that the copy shares with the original
        self._copies = {
            key: value for key, value in memo.items() if key not in (id(memo), id(value))
        }
        self._new = {id(value) for value in self._copies.values()}
        self._replaced: list[Any] = []  # keeps the ids of replaced objects from being reused
        # deepcopy also copies a hook's bound objects, in which the hook may store features.
        self._hook_owners = {id(part) for new in memo.values() for part in _bound_objects(new)}

    def rebind_all(self) -> None:
        """Replace the functions in all attributes, dictionaries and lists of the copy."""
        for copied in list(self._copies.values()):
            if isinstance(copied, list | dict):
                self._rebind_items(copied)
            elif type(copied).__dictoffset__:
                self._rebind_items(vars(copied))
            if isinstance(copied, nn.Module) and not is_library_class(type(copied)):
                self._rebind_methods(copied)

    def parts_reached_by(self, function: Any) -> list[Any]:
        """Return the copies of the parts to which a function or a callable object refers."""
        owner = function.__self__ if isinstance(function, MethodType) else function
        pending = [function, getattr(owner, "__dict__", None)]
        parts = []
        for value in pop_distinct(pending):
            if id(value) in self._memo:
                parts.append(self._memo[id(value)])
            else:
                pending += self._parts(value)
        return parts

    def _rebind_methods(self, layer: nn.Module) -> None:
        """Give `layer` its own version of each method of its class that refers to the original."""
        for kind in filterfalse(is_library_class, type(layer).__mro__):
            for name, member in vars(kind).items():
                function = member.fget if isinstance(member, property) else member
                if name == "__init__" or not isinstance(function, FunctionType):
                    continue
                if not self._refers_to_original(function, set()):
                    continue
                if getattr(type(layer), name) is function and not name.startswith("__"):
                    vars(layer).setdefault(name, MethodType(self.rebound(function), layer))
                elif name not in ("__repr__", "__str__"):  # Python looks these up in the class
                    _refuse_trained(function, self.parts_reached_by(function))

    def _rebind_items(self, container: Any) -> None:
        items = enumerate(container) if isinstance(container, list) else container.items()
        for key, value in list(items):
            if isinstance(value, UNCOPIED) and self._refers_to_original(value, set()):
                container[key] = self.rebound(value)

    def rebound(self, value: Any) -> Any:
        """Return what the copy must hold in place of `value`, which may be `value` itself."""
        if id(value) in self._copies:
            return self.rebound(self._copies[id(value)])
        if not self._refers_to_original(value, set()):
            return value
        if isinstance(value, FunctionType):
            return self._rebound_function(value)
        if isinstance(value, MethodType):
            return MethodType(self.rebound(value.__func__), self.rebound(value.__self__))
        if isinstance(value, BuiltinMethodType):
            return getattr(self.rebound(value.__self__), value.__name__)
        if isinstance(value, weakref.ref):
            return weakref.ref(self.rebound(value()))
        if isinstance(value, partial):
            keywords = self._rebound_values(value.keywords)
            new = partial(self.rebound(value.func), *self.rebound(value.args), **keywords)
            vars(new).update(vars(value))
            return new
        if isinstance(value, tuple):
            return tuple(map(self.rebound, value))
        # A container is registered before it is filled, because it may contain itself.
        container = self._register(value, type(value)())
        if isinstance(value, list):
            container.extend(map(self.rebound, value))
        else:
            container.update(map(self.rebound, value.items()))
        return container

    def _rebound_function(self, function: FunctionType) -> FunctionType:
        cells = function.__closure__ or ()
        unfilled = [
            cell
            for cell in cells
            if id(cell) not in self._copies and self._refers_to_original(cell, set())
        ]
        for cell in unfilled:
            self._register(cell, CellType())
        reaching = {
            name: value
            for name, value in self._global_parts(function).items()
            if self._refers_to_original(value, set())
        }
        variables = _Globals(function.__globals__, reaching) if reaching else function.__globals__
        closure = tuple(self._copies.get(id(cell), cell) for cell in cells)
        new = FunctionType(function.__code__, variables, function.__name__, None, closure)
        self._register(function, new)
        variables.update(self._rebound_values(reaching))
        for cell in unfilled:
            self._copies[id(cell)].cell_contents = self.rebound(cell.cell_contents)
        new.__defaults__ = self.rebound(function.__defaults__)
        new.__kwdefaults__ = self._rebound_values(function.__kwdefaults__ or {})
        new.__qualname__ = function.__qualname__
        vars(new).update(self._rebound_values(vars(function)))
        return new

    def _rebound_values(self, values: dict[str, Any]) -> dict[str, Any]:
        return {name: self.rebound(value) for name, value in values.items()}

    def _register(self, original: Any, new: Any) -> Any:
        self._replaced.append(original)
        self._copies[id(original)] = new
        self._new.add(id(new))
        return new

    def _refers_to_original(self, value: Any, seen: set[int]) -> bool:
        if id(value) in self._copies:
            return True
        if id(value) in seen:
            return False
        seen.add(id(value))
        return any(self._refers_to_original(part, seen) for part in self._parts(value))

    def _parts(self, value: Any) -> Iterator[Any]:
        """Yield the references of `value` that `rebound` can replace."""
        if id(value) in self._new and isinstance(value, FunctionType | list | dict):
            return
        if isinstance(value, FunctionType):
            yield from value.__closure__ or ()
            yield from (value.__defaults__, value.__kwdefaults__)
            yield from self._global_parts(value).values()
        elif isinstance(value, CellType):
            with suppress(ValueError):  # the variable has no value yet
                yield value.cell_contents
        elif isinstance(value, MethodType):
            yield from (value.__func__, value.__self__)
        elif isinstance(value, BuiltinMethodType):
            yield value.__self__
        elif type(value) is weakref.ref:
            yield value()
        elif isinstance(value, partial):
            yield from (value.func, *value.args, *value.keywords.values())
        elif type(value) in (tuple, list, dict, OrderedDict) and len(value) <= MAX_ITEMS:
            yield from value
            if isinstance(value, dict):
                yield from value.values()

    def _global_parts(self, function: FunctionType) -> dict[str, Any]:
        """Return the global variables through which `function` may reach the original.

        These hold its layers, tensors or hook objects, or other functions of the same file.
        """
        read, assigned = global_names(function.__code__)
        parts = {}
        helpers = {}
        for name in read & function.__globals__.keys():
            value = function.__globals__[name]
            if id(value) in self._memo:
                is_owner = id(self._memo[id(value)]) in self._hook_owners
                if is_owner or isinstance(value, nn.Module | Tensor):
                    parts[name] = value
            elif isinstance(value, FunctionType) and value.__module__ == function.__module__:
                helpers[name] = value
        if not assigned:
            return parts | helpers
        # A function with other globals would lose its assignments.
        _refuse_trained(function, [part for part in parts.values() if id(part) in self._copies])
        return {}


class _Globals(dict[str, Any]):
    """Global variables of which those in `own` are private. The others follow `original`."""

    def __init__(self, original: dict[str, Any], own: Collection[str]):
        super().__init__(original)
        self._original = original
        self._own = {*own}

    def __getitem__(self, name: str) -> Any:
        return super().__getitem__(name) if name in self._own else self._original[name]


def _bound_objects(function: object) -> list[Any]:
    """Return the object of a method, or the containers of features that a `partial` binds."""
    if type(function) is partial:
        return [*filter(_holds_only_tensors, (*function.args, *function.keywords.values()))]
    return [function.__self__] if type(function) is MethodType else []


def _holds_only_tensors(value: object) -> bool:
    """Return whether `value` is a list or a dict of tensors, rather than of shared settings."""
    items = [*value.values()] if isinstance(value, dict) else value
    return isinstance(items, list) and all(isinstance(item, Tensor) for item in items)


def _refuse_trained(function: FunctionType, parts: Iterable[Any]) -> None:
    """Raise UserError if one of `parts`, which `function` takes from the original, is trained."""
    for part in parts:
        tensors = part.parameters() if isinstance(part, nn.Module) else [part]
        if any(isinstance(tensor, Tensor) and tensor.requires_grad for tensor in tensors):
            raise UserError(
                f"a run trains copies of the model, but {function.__qualname__} uses a layer of the"
                " original through an outer variable; get the layer from `self`, or from the"
                " arguments of the hook",
                "task.name",
            )


class Names(NamedTuple):
    """The attributes, keys and outer variables that some code reads, and those that it assigns."""

    read: set[str]
    assigned: set[str]


def names_used_by(
    functions: Iterable[Any], layers: Iterable[Any], arguments: Collection[str] = ()
) -> Names:
    """Return the names in `functions`, and in the functions and methods of `layers` they call.

    Reads from the local variables `arguments`, and from the results of calls, do not count.
    """
    names = Names(set(), set())
    for code in _code_used_by(functions, layers):
        names.read.update(_names_read_in(code, arguments), code.co_freevars)
        for each in dis.get_instructions(code):
            is_local = each.opname == "STORE_DEREF" and each.argval not in code.co_freevars
            if each.opname in _ASSIGNMENTS and not is_local:
                names.assigned.add(each.argval)
    return names


def _names_read_in(code: CodeType, arguments: Collection[str]) -> Iterator[str]:
    """Yield the globals, attributes and keys that `code` reads. See `names_used_by`."""
    steps = [*dis.get_instructions(code)]
    skipped = {*arguments}
    for call, store in pairwise(steps):
        if call.opname.startswith("CALL") and store.opname.startswith("STORE_FAST"):
            skipped.add(_variables(store)[0])
    is_skipped = False  # whether the value on top of the stack comes from a skipped one
    for before, step, after in zip(steps, steps[1:], steps[2:], strict=False):
        is_text = step.opname == "LOAD_CONST" and isinstance(step.argval, str)
        is_key = is_text and (after.opname == "BINARY_OP" or before.argval == "get")
        if step.opname == "LOAD_GLOBAL":
            is_skipped = False
        elif "LOAD_FAST" in step.opname or step.opname == "LOAD_DEREF":
            is_skipped = _variables(step)[-1] in skipped
        elif not (is_key or step.opname in ("LOAD_ATTR", "BINARY_OP")):
            is_skipped = step.opname.startswith("CALL")
        if (is_key or step.opname in ("LOAD_ATTR", "LOAD_GLOBAL")) and not is_skipped:
            yield step.argval
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _names_read_in(inner, skipped)


def _variables(step: dis.Instruction) -> tuple[str, ...]:
    """Return the local variables of an instruction. Some instructions combine two."""
    return step.argval if isinstance(step.argval, tuple) else (step.argval,)


def _code_used_by(functions: Iterable[Any], layers: Iterable[Any]) -> Iterator[CodeType]:
    pending = [*functions]
    owners = [each.__self__ if isinstance(each, MethodType) else each for each in pending]
    kinds = {base for each in (*owners, *layers) for base in type(each).__mro__}
    scopes = [vars(kind) for kind in filterfalse(is_library_class, kinds)]
    for value in pop_distinct(pending):
        if isinstance(value, FunctionType):
            for cell in value.__closure__ or ():
                with suppress(ValueError):  # the variable has no value yet
                    pending += filter(inspect.isroutine, [cell.cell_contents])
            used = names_in(value.__code__)
            yield value.__code__
            found = [scope.get(name) for scope in (*scopes, value.__globals__) for name in used]
            pending += [each for each in found if isinstance(each, FunctionType | property)]
        elif isinstance(value, MethodType):
            pending.append(value.__func__)
        elif isinstance(value, partial | property):
            pending.append(value.func if isinstance(value, partial) else value.fget)
        elif callable(value):
            pending.append(value.forward if isinstance(value, nn.Module) else type(value).__call__)
