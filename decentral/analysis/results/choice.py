"""Filter runs by name, by config values, and by their role in a sweep."""

import difflib
import re
from collections.abc import Collection, Iterable, Sequence
from fnmatch import fnmatchcase
from itertools import compress
from pathlib import Path
from typing import Any

from decentral.analysis.results.groups import flat, value_of, with_sections
from decentral.analysis.results.runs import Run, sweeps_of
from decentral.config.reading import parse_overrides
from decentral.errors import UserError
from decentral.utils.messages import say


def as_list(values: str | Path | Iterable[Any]) -> list[Any]:
    """Return an argument that takes one value or several as a list."""
    return [values] if isinstance(values, str | Path) else list(values)


def choose(runs: Sequence[Run], only: Sequence[str], where: Sequence[str]) -> list[Run]:
    """Return the runs that match the user's filters.

    Args:
        runs: The runs to filter.
        only: Patterns such as `ours*`. At least one must match the run's name (in a sweep, the name
            of its method) or the name of its directory.
        where: Filters as `KEY=VALUE`, such as `algorithm.name=gossip*` or `optimizer.lr=0.1`. Each
            key must match one of its values. `null` matches configs without the key.

    Raises:
        UserError: If no run has one of the keys, or if no run matches.
    """
    chosen = [run for run in runs if _is_named(run, only)]
    if not chosen:
        known = _listed(run.point.method for run in runs)
        raise UserError(f"no run is called {' or '.join(only)}; there are {known}", "--only")
    wanted: dict[str, list[Any]] = {}
    for word in where:
        if not re.match("[^=]+=", word):
            raise UserError(
                f"must be KEY=VALUE, such as algorithm.name=gossip_sgd; got {word!r}", "--where"
            )
        key, _, text = word.partition("=")
        value = text if text.startswith("*") else parse_overrides([word])[key]  # * is not YAML
        wanted.setdefault(key, []).append(value)
    for key, values in wanted.items():
        configs = [flat(run.config) for run in chosen]
        actual = [value_of(config, key) for config in configs]
        if all(value is None for value in actual) and values != [None]:
            keys = with_sections(name for config in configs for name in config)
            close = difflib.get_close_matches(key, sorted(keys), n=1)
            hint = f"; did you mean {close[0]}?" if close else ""
            raise UserError(f"no run has the key {key}{hint}", "--where")
        matches = [
            any(_value_matches(candidate, value) for value in values) for candidate in actual
        ]
        if not any(matches):
            message = (
                f"no run has {key}={' or '.join(map(str, values))}; there are {_listed(actual)}"
            )
            raise UserError(message, "--where")
        without = [
            run.point.method
            for run, value, fits in zip(chosen, actual, matches, strict=True)
            if value is None and not fits
        ]
        if without:
            names = _listed(without)
            say(f"{names}: left out, because there is no {key}; to see all, add --where {key}=null")
        chosen = list(compress(chosen, matches))
    return chosen


def in_order(runs: Sequence[Run]) -> list[Run]:
    """Sort the runs of each sweep into the order of the sweep."""
    by_sweep: dict[object, list[Run]] = {}
    for run in runs:
        by_sweep.setdefault(run.sweep or run.path, []).append(run)
    for sweep in sweeps_of(runs):
        places = {name: place for place, name in enumerate(sweep.points)}
        by_sweep[sweep].sort(key=lambda run: places.get(run.path.name, len(places)))
    return [run for members in by_sweep.values() for run in members]


def keep_picked(runs: Sequence[Run], asked: Collection[str]) -> tuple[list[Run], set[str]]:
    """Return the runs with the values that their sweeps have picked, and the keys of these values.

    If the user has `asked` to see one of these keys, return all runs and no keys.
    """
    picks = [sweep.compare.pick for sweep in sweeps_of(runs) if sweep.picked is not None]
    keys = {key for pick in picks if pick for key in pick.keys}
    if keys.intersection(asked):
        return list(runs), set()
    return [run for run in runs if run.is_picked], keys


def split_references(runs: Sequence[Run], only: Sequence[str]) -> tuple[list[Run], list[Run]]:
    """Return the runs to compare, and the one-machine runs that train shorter or longer.

    Nothing is split off if the user has selected runs with the name patterns `only`, or if there
    are no other runs.
    """
    compared = [run for run in runs if run.point.length in (None, 1)]
    if not compared or any(pattern != "*" for pattern in only):
        return list(runs), []
    return compared, [run for run in runs if run.point.length not in (None, 1)]


def _is_named(run: Run, patterns: Sequence[str]) -> bool:
    names = run.point.method, run.path.resolve().name
    return not patterns or any(
        fnmatchcase(candidate, pattern) for candidate in names for pattern in patterns
    )


def _value_matches(value: Any, wanted: Any) -> bool:
    return value == wanted or (isinstance(wanted, str) and fnmatchcase(str(value), wanted))


def _listed(values: Iterable[Any]) -> str:
    texts = sorted({"null" if value is None else str(value) for value in values})
    return ", ".join(texts[:20]) + (", ..." if len(texts) > 20 else "")
