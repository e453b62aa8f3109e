"""Notices a change of a data set, such as `set_epoch`, that a loader's processes must see."""

from argparse import Namespace
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

from torch.utils.data import Dataset

from decentral.tasks.snapshot import is_library_class, is_same
from decentral.training.model.closures import names_used_by
from decentral.utils.object_walk import ABSENT, walk

MAX_SETTINGS = 64  # a longer collection holds samples


class DatasetSettings:
    """The attributes of `dataset`, of its inner data sets and transforms, and of their options."""

    def __init__(self, dataset: Any):
        self._dataset = dataset
        self._first = [(_entries(each), dict(_entries(each))) for each in _holders(dataset)]
        self._remember()

    def have_changed(self) -> bool:
        """Return whether an attribute that the data set reads has a new value."""
        return any(
            not is_same(value := now.get(name, ABSENT), before) and not _is_handle(value)
            for now, name, before in self._watched
        )

    @contextmanager
    def for_new_processes(self) -> Iterator[None]:
        """Hide the files and connections that the data set has opened, within the context.

        Forked processes would otherwise share them, and read each other's samples. On exit, the
        current attributes become the baseline of `have_changed`.
        """
        opened = [
            (now, key, value, first.get(key, ABSENT))
            for now, first in self._first
            for key, value in now.items()
            if value is not first.get(key, ABSENT) and _is_handle(value)
        ]
        for now, key, _, original in opened:
            if original is ABSENT:
                del now[key]
            else:
                now[key] = original
        try:
            yield
        finally:
            for now, key, value, _ in opened:
                now[key] = value
        self._remember()

    def _remember(self) -> None:
        """Copy the attributes that the data set reads. For a library's class, that may be any."""
        holders = [each for each in _holders(self._dataset) if not isinstance(each, dict)]
        methods = "__getitem__", "__getitems__"
        reads = [getattr(type(each), name, None) for each in holders for name in methods]
        values = [value for each in holders for value in (each, *_entries(each).values())]
        names = names_used_by(filter(callable, [*reads, *values]), holders)
        self._watched = [
            (_entries(each), name, _entries(each).get(name, ABSENT))
            for each in holders
            for name in (
                _entries(each)
                if _is_part(each) and is_library_class(type(each))
                else names & {*dir(each)}
            )
        ]


def _holders(dataset: Any) -> list[Any]:
    """Return `dataset`, and the objects and small collections in it that may hold settings."""
    return [*filter(_has_settings, walk([dataset], enters=_has_settings))]


def _has_settings(obj: Any) -> bool:
    if isinstance(obj, dict | list | tuple):
        return len(obj) <= MAX_SETTINGS
    is_namespace = isinstance(obj, Namespace | SimpleNamespace)
    return _is_part(obj) or is_namespace or not is_library_class(type(obj))


def _entries(obj: Any) -> dict[Any, Any]:
    """Return a dict itself, or the attributes of another object that can be set."""
    entries = obj if isinstance(obj, dict) else getattr(obj, "__dict__", None)
    return entries if isinstance(entries, dict) else {}


def _is_part(obj: Any) -> bool:
    """Return whether `obj` is a data set or a transform."""
    return isinstance(obj, Dataset) or callable(obj)


def _is_handle(value: Any) -> bool:
    """Return whether `value` is or holds something to close, such as a file or a connection."""
    parts = walk([value], enters=_has_settings)
    return not isinstance(value, Dataset) and any(hasattr(type(part), "close") for part in parts)
