"""Read the directory of a sweep (`decentral compare`) into a `StoredSweep`."""

import csv
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import BaseModel, TypeAdapter, ValidationError

from decentral.analysis.results.sweep_config import CompareConfig
from decentral.compat.sweeps import points_in_table
from decentral.config.reading import read
from decentral.errors import UserError
from decentral.records.run_directory import open_file, write_atomically
from decentral.utils.messages import say


class StoredPoint(BaseModel, frozen=True):
    """The role of one run in its sweep.

    Attributes:
        method: The current name of the run's method. Its config may have an earlier name.
        length: For a run of `compare.one_machine`, its length as a multiple of the budget or steps.
        reference: A key that a run shares with the one-machine runs that it is compared with.
        initial_loss: For a one-machine run, the loss of the untrained model, if known.
        data_hash: A hash of the data's fingerprint, if the sweep varies options of a user's task.
        evaluation_batch: The size of its evaluation batches, if the sweep's runs differ in that
            size and their loss depends on it.
    """

    method: str
    length: float | None = None
    reference: str = ""
    initial_loss: float | None = None
    data_hash: str | None = None
    evaluation_batch: int | None = None

    def __setstate__(self, state: dict[Any, Any]) -> None:
        """Load a pickled point. That of an earlier release lacks the newer fields."""
        fields = vars(StoredPoint(**state["__dict__"]))
        super().__setstate__(state | {"__dict__": fields})


POINTS = "points.json"
_POINTS = TypeAdapter(dict[str, StoredPoint])


@dataclass(frozen=True, eq=False)
class StoredSweep:
    """What a sweep records about its runs. These are identified by the names of their directories.

    Attributes:
        compare: The sweep's settings.
        points: The runs, in the order of the sweep. Empty until the sweep has ended once.
        picked: The runs with the best values of `compare.pick.keys`, or None without a pick.
        warnings: The warnings of the sweep.
    """

    compare: CompareConfig
    points: Mapping[str, StoredPoint]
    picked: Collection[str] | None = None
    warnings: Sequence[str] = ()


def sweep_directory(run: Path) -> Path | None:
    """Return the directory of the sweep that contains the run directory `run`, or None."""
    folder = run.absolute().parent
    is_sweep = folder.name == "points" and (folder.parent / "compare.yaml").is_file()
    return folder.parent if is_sweep else None


def read_stored_sweep(directory: Path) -> StoredSweep:
    """Read a sweep without running any of its code. An unfinished sweep lacks some files."""
    try:
        compare = CompareConfig.model_validate(read(directory / "compare.yaml").get("compare", {}))
    except UserError, ValidationError:
        say(f"{directory / 'compare.yaml'}: left out, because it is damaged")
        compare = CompareConfig()
    picked = None
    if compare.pick is not None:
        with suppress(UserError, KeyError, TypeError):
            rows = read(directory / "picked.yaml")["picked"]
            picked = {str(name) for row in rows for name in row["directories"]}
    warnings = []
    with suppress(UserError, KeyError, TypeError):
        warnings = [str(line) for line in read(directory / "warnings.yaml")["warnings"]]
    return StoredSweep(compare, _read_points(directory, compare), picked, warnings)


def write_points(directory: Path, points: dict[str, StoredPoint]) -> None:
    """Write `StoredSweep.points` to the directory of a sweep."""
    write_atomically(directory / POINTS, _POINTS.dump_json(points, indent=1, exclude_defaults=True))


def _read_points(directory: Path, compare: CompareConfig) -> dict[str, StoredPoint]:
    with suppress(OSError, ValueError), open_file(directory / POINTS) as file:
        return _POINTS.validate_json(file.read())
    keys = [key for key in compare.grid if compare.pick is None or key not in compare.pick.keys]
    errors = OSError, ValueError, KeyError, TypeError, csv.Error
    with suppress(*errors), open_file(directory / "table.csv") as file:
        return _POINTS.validate_python(points_in_table(file.read().decode(), keys))
    return {}
