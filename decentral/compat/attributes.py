"""Keeps the hash of an object stable when its class gains or loses an attribute.

A checkpoint identifies an object in its config by a hash of the object's attributes. List such a
change of a class here, so that stored runs still recognize their objects.
"""

from typing import Any

# These attributes count only if they are not None, because their class did not always have them.
ADDED = {"decentral.tasks.task.Task": ("_loaders", "before_step", "after_step", "evaluate")}
# These attributes count as None, because their class no longer has them.
REMOVED = {"decentral.tasks.sampling.prepared.Prepared": ("_first_reader",)}
# These attributes do not count, because their class did not always have them.
IGNORED = {
    "decentral.tasks.loaders.Loader": ("parts", "source"),
    "decentral.tasks.sampling.prepared.Prepared": ("_in_processes",),
}


def hashed_object(value: Any) -> Any:
    """Return the data set in place of a wrapper that earlier releases did not add."""
    is_wrapper = _path(type(value)) == "decentral.tasks.sampling.prepared.InLoaderProcess"
    return value.dataset if is_wrapper else value


def hashed_attributes(kind: type, attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the `attributes` of an object of the class `kind`, as its hash covers them."""
    for base in kind.__mro__:
        path = _path(base)
        attributes = {k: v for k, v in attributes.items() if k not in IGNORED.get(path, ())}
        if path in ADDED:
            unset = {name for name in ADDED[path] if attributes.get(name) is None}
            attributes = {name: attributes[name] for name in attributes.keys() - unset}
        if path in REMOVED:
            attributes = attributes | dict.fromkeys(REMOVED[path])
    return attributes


def _path(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"
