"""Build the content of summary.json, which describes how a run ended."""

import importlib.metadata
import math
import os
import platform
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from decentral.config.schema import Config
from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.failures import Failure
from decentral.records.run_directory import TRAIN_LOSS
from decentral.utils.version import VERSION

PACKAGES = ("torch", "ray", "networkx", "numpy")
LOSSES_OF_MEAN = (TRAIN_LOSS, "validation_loss", "eval_loss")


def has_diverged(record: Mapping[str, Any]) -> bool:
    """Return whether no loss of the averaged model in `record` is finite.

    The workers' own loss decides only if the record has no evaluation, because an average can
    repair single workers. Stored records have None in place of numbers that are not finite.
    """
    losses = [record[name] for name in LOSSES_OF_MEAN if name in record]
    return not any(
        loss is not None and math.isfinite(loss) for loss in losses or [record.get("loss", 0.0)]
    )


def summary_of(
    config: Config,
    status: str,
    *,
    time: Mapping[str, float],
    parameters: int,
    topology: str | None,
    final: Record | None,
    failures: Sequence[Failure],
) -> dict[str, Any]:
    """Build the content of summary.json.

    `status` is `done`, `stopped` or `failed`. `time` holds the seconds of each part of the run,
    which add up to its duration. `parameters` is the number of trained parameters.
    """
    return {
        "name": config.name,
        "status": status,
        "engine": config.engine,
        "algorithm": config.algorithm.name,
        "topology": topology,
        "workers": config.workers,
        "parameters": parameters,
        "final": final,
        "failures": [asdict(failure) for failure in failures],
        "seconds": sum(time.values()),
        "time": dict(time),
        "evaluation_s": time.get("evaluation", 0.0),
        "versions": {
            "python": platform.python_version(),
            "decentral": VERSION,
            **{package: importlib.metadata.version(package) for package in PACKAGES},
        },
        "machine": {"system": platform.system(), "cpus": os.cpu_count()},
    }
