"""Reads simulated sites."""

from collections.abc import Mapping, Sequence
from typing import Any

State = dict[str, Any]


def kept_rounds(stored: Mapping[str, Any]) -> dict[str, int]:
    """Return config overrides that keep the round rules when resuming a bucket run of 0.2.0.

    `stored` is the config in the run's checkpoint. The result is empty for any other run.
    """
    over = stored.get("over")
    return {"over.format": 1} if isinstance(over, Mapping) and "format" not in over else {}


# Checkpoints of release 0.3 have a list of values for each part of a site, in this order.
FIELDS_OF_0_3 = {
    "site": (
        *("turns", "unsent", "offered", "steps", "beats", "sites"),
        *("carried", "counted_lr", "stepped_s", "step_s", "again_s"),
    ),
    "roster": ("seen",),
    "standing": ("trouble", "lost", "late", "misses", "said", "warned_s"),
    "rounds": ("now", "saving", "upload_s", "download_s"),
    "fragment": ("state", "sent", "error", "messages"),
}


def sites_of_0_3(saved: list[Any], keys: Sequence[str], sites: int) -> State:
    """Name the fields in the state of simulated sites, whose parts have the given `keys`."""
    lists, folders = saved
    parts = {
        key: dict(zip(FIELDS_OF_0_3[key.split("/")[1]], values, strict=True))
        for key, values in zip(keys, lists, strict=True)
    }
    for worker in range(sites):
        parts[f"{worker}/site"]["peers"] = sites - 1
    return {"parts": parts, "folders": folders}
