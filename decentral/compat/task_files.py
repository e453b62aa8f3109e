"""Converts a run's task.json, so that it can be compared with today's fingerprint of the task."""

import re
from collections.abc import Collection
from typing import Any

from decentral.compat.workers import with_plain_names

State = dict[str, Any]
# Today's files have these keys. The first one came with 0.8, and the second one with 0.15.
MARKS = {"plain_names": True, "reads_as_0_15": True}


def comparable_model(stored: State, was_compiled: bool, layout_key: str) -> State:
    """Return the model's fingerprint in `stored`, without the names that compiling has added."""
    if was_compiled and "plain_names" not in stored:
        return with_plain_names(stored["model"]) | {layout_key: None}
    return stored["model"]


def comparable_data(stored: State, repeating: Collection[str], random: Collection[str]) -> State:
    """Return the data's fingerprint in `stored`, without the samples that are now read otherwise.

    Args:
        stored: The content of the file.
        repeating: The held-out sets whose sampler repeats samples. Up to 0.14, each counted once.
        random: The data sets that have generators. Up to 0.14, those were not seeded.
    """
    data = stored["data"]
    if "reads_as_0_15" in stored:
        return data
    for name in repeating:
        data = {key: value for key, value in data.items() if f" {name}" not in key}
    for name in random:
        of_samples = re.compile(rf"(input \d+|the targets) of {name}")
        data = {key: value for key, value in data.items() if not of_samples.match(key)}
    return data
