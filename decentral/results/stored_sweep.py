"""Read the directory of a sweep (`decentral compare`) into a `StoredSweep`."""

import csv
import io
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from pydantic import BaseModel, ValidationError

from decentral.config.reading import read
from decentral.errors import UserError
from decentral.messages import say
from decentral.records.run_directory import open_file
from decentral.results.sweep_config import CompareConfig
from decentral.units import written_worth


class StoredPoint(BaseModel, frozen=True):
    """The role of one run in its sweep.

    Attributes:
        method: The current name of the run's method. Its config may have an earlier name.
        length: For a run of `compare.one_machine`, its length as a multiple of the budget or steps.
    """

    method: str
    length: float | None = None
    worth: str = "–"
    worth_by: str | None = None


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
    except (UserError, ValidationError):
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
    return StoredSweep(compare, _read_points(directory), picked, warnings)


def _read_points(directory: Path) -> dict[str, StoredPoint]:
    points = {}
    errors = OSError, ValueError, KeyError, TypeError, csv.Error
    with suppress(*errors), open_file(directory / "table.csv") as file:
        for row in csv.DictReader(io.StringIO(file.read().decode())):
            known = {"method": row["method"]}
            if row.get("worth_by"):
                known |= {"length": row["length"] or None, "worth_by": row["worth_by"]}
                known["worth"] = written_worth(float(row["worth"] or "nan"), row["worth_bound"])
            points[Path(row["directory"]).name] = StoredPoint.model_validate(known)
    return points
