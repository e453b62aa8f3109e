"""Reads the directories and configs of the runs of earlier releases.

Run directories have format 1, which format.json states from release 0.2 on.
"""

import os
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

State = dict[str, Any]


def is_launched(path: Path) -> bool:
    """Return whether `path` has metrics but no config, as `launch` runs of release 0.1.0 do."""
    return not os.path.lexists(path / "config.yaml") and (path / "metrics.jsonl").is_file()


def launched_config(name: str, records: Sequence[State]) -> State:
    """Reconstruct a partial config for a `launch` run of release 0.1.0, which stored none.

    `name` is the run's name. The numbers of steps and workers are taken from its `records`.
    """
    steps = max((record["step"] for record in records), default=1)
    workers = max((record["workers"] for record in records), default=1)
    sections = dict.fromkeys(("task", "optimizer", "algorithm"), "unknown")
    return {"engine": "launch", "name": name, "steps": steps, "workers": workers, **sections}


def drop_removed_keys(config: State) -> None:
    """Remove `over.format`, which releases up to 0.16 stored, from an unvalidated `config`."""
    if isinstance(over := config.get("over"), dict):
        config["over"] = {key: value for key, value in over.items() if key != "format"}


def is_same_object_name(stored: str, given: str) -> bool:
    """Compare the names of two objects, without the attributes that have changed since 0.5."""
    changed = r" (accuracy=top1|(remembers|of_place|common)=\([^)]*\)?|keeps=\S*\.\.\.[^)]*\))"
    old, new = (re.sub(changed, "", name).removesuffix(">") for name in (stored, given))
    # Up to 0.16, the place of these attributes in a Task's name depended on when they were set.
    moved = r" (?:(?:before_step|after_step|evaluate)=\S+|\d+ (?:take_model|_loaders))"
    if {*re.findall(moved, old)} == {*re.findall(moved, new)}:
        old, new = re.sub(moved, "", old), re.sub(moved, "", new)
    head, listed, _ = old.partition(" train=[")
    # A list of named tuples was spelled out, and is now counted. task.json compares the data.
    if listed and re.match(rf"{re.escape(head)} \d+ train", new):
        return True
    # Long names are cut, possibly within the name of an attribute that no longer exists.
    return old == new or (len(stored) > 300 and new.startswith(re.sub(r" \w+=?$", " ", old)))
