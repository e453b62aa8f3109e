"""Read the rounds of sites that exchange through a bucket, as the records of a run."""

import math
from collections import Counter
from itertools import count, takewhile
from typing import NamedTuple

from decentral.config.reading import load
from decentral.config.schema import Config, as_name
from decentral.errors import UserError
from decentral.records.run_directory import Record
from decentral.records.storage import StorageError
from decentral.sites.files import Change, Files


class Sites(NamedTuple):
    """A run of sites. rounds: the steps of each site that took part."""

    config: Config
    records: list[Record]
    rounds: list[Counter[str]]


def read(url: str) -> Sites:
    """The run at a URL, with a record for each round that is closed by now.

    The steps of a round are those of the site that has taken most. So if all sites are equally
    fast, steps are those of each site, as in other runs.

    Raises UserError if there is no run, or no closed round.
    """
    try:
        files, parts = Files(url, "DIR"), list[list[list[Change]]]()
        about = files.about()
        while rounds := _closed_rounds(files, len(parts)):
            parts.append(rounds)
    except StorageError as error:
        raise UserError(f"cannot read the run at {url}: {error}", "DIR") from None
    if not parts:
        raise UserError(f"no round of {url} is closed yet; try again later", "DIR")

    records, attendance = list[Record](), list[Counter[str]]()
    step = tokens = sent = 0
    for number, of_parts in enumerate(zip(*parts, strict=False), 1):
        changes = of_parts[0]  # the other parts have nearly the same, as in `decentral watch`
        steps = Counter[str]()
        for change in changes:
            steps[change.site] += change.steps
        attendance.append(steps)
        if not steps:
            continue
        step += max(steps.values())
        tokens += sum(change.tokens for change in changes)
        sent += sum(change.size for of_part in of_parts for change in of_part)
        record: Record = {"step": step, "workers": len(steps), "bytes_sent": sent}
        record["rounds_closed"] = number
        if tokens:
            record["tokens_trained"] = tokens
        told = [change for change in changes if not math.isnan(change.loss)]
        if told:
            total = math.fsum(change.loss * change.steps for change in told)
            record["loss"] = total / sum(change.steps for change in told)
        records.append(record)

    known = {
        "engine": "launch",  # a loop of the user's own
        "name": as_name(url.rstrip("/").rpartition("/")[2]),
        "workers": max(1, *map(len, attendance)),
        "steps": max(1, step),
        "task": {"name": "sites", "path": url},  # tells runs with the same method apart
        "optimizer": "unknown",
        "algorithm": "unknown",
    }
    method = {key: value for key, value in about.items() if key.startswith("algorithm.")}
    return Sites(load(known, method), records, attendance)


def _closed_rounds(files: Files, part: int) -> list[list[Change]]:
    """Who counts in each closed round of a part of the model."""
    closed = takewhile(lambda number: files.look(part, number).is_closed, count())
    return [files.closed(part, number) for number in closed]
