"""The JSON that benchmarks write: figures, and on which hardware and versions they were taken."""

import importlib.metadata
import json
import os
import platform
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch

from decentral.utils.version import VERSION


def describe(started: float, packages: Sequence[str] = ()) -> dict[str, Any]:
    """Describe the processor, its load and the installed versions.

    Args:
        started: The load average when the benchmark began, `os.getloadavg()[0]`.
        packages: Packages to list besides decentral, torch and numpy.
    """
    names = "torch", "numpy", *packages
    return {
        "cpu": _cpu_model(),
        "cores": os.cpu_count(),
        "threads": torch.get_num_threads(),
        "load_average": {"start": started, "end": os.getloadavg()[0]},
        "system": platform.system(),
        "versions": {
            "python": platform.python_version(),
            "decentral": VERSION,
            **{name: importlib.metadata.version(name) for name in names},
        },
    }


def write(figures: dict[str, Any], out: Path) -> None:
    """Write figures as JSON, four significant digits, so that a diff shows what changed."""
    out.parent.mkdir(parents=True, exist_ok=True)
    out.write_text(json.dumps(_rounded(figures), indent=2, ensure_ascii=False) + "\n")


class FinishedRuns:
    """The runs of a long benchmark. They are also in the file `out`, so that it can go on later.

    settings: what all its runs have in common. A file with others is refused.
    """

    def __init__(self, benchmark: str, settings: dict[str, Any], out: Path | None):
        self.settings = settings
        self.runs: list[dict[str, Any]] = []
        self._benchmark, self._out, self._load = benchmark, out, os.getloadavg()[0]
        if out is not None and out.exists():
            before = json.loads(out.read_text(encoding="utf-8"))
            if before["settings"] != settings:
                raise SystemExit(
                    f"{out} has runs with other settings; move it, or choose another file.\n"
                    f"There: {before['settings']}\nNow:   {settings}"
                )
            self.runs = before["runs"]

    def add(self, run: dict[str, Any]) -> None:
        self.runs.append(run)
        if self._out is not None:
            figures = {"benchmark": self._benchmark, "settings": self.settings}
            write(figures | {"runs": self.runs, "machine": describe(self._load)}, self._out)


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rounded(item) for key, item in value.items()}
    if isinstance(value, list):
        return [_rounded(item) for item in value]
    return float(f"{value:.4g}") if isinstance(value, float) else value


def _cpu_model() -> str:
    """The processor's name; /proc knows it where Linux runs, `platform` often does not."""
    cpuinfo = Path("/proc/cpuinfo")
    lines = cpuinfo.read_text().splitlines() if cpuinfo.exists() else []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.processor() or platform.machine()
