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
from decentral.sites.files import Contribution, Files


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
        files, fragments = Files(url, "DIR"), list[list[list[Contribution]]]()
        about = files.about()
        while rounds := _closed_rounds(files, len(fragments)):
            fragments.append(rounds)
    except StorageError as error:
        raise UserError(f"cannot read the run at {url}: {error}", "DIR") from None
    if not fragments:
        raise UserError(f"no round of {url} is closed yet; try again later", "DIR")

    records, attendance = list[Record](), list[Counter[str]]()
    step = tokens = sent = 0
    for number, of_fragments in enumerate(zip(*fragments, strict=False), 1):
        # The other fragments have nearly the same, as in `decentral watch`.
        contributions = of_fragments[0]
        steps = Counter[str]()
        for contribution in contributions:
            steps[contribution.site] += contribution.steps
        attendance.append(steps)
        if not steps:
            continue
        step += max(steps.values())
        tokens += sum(each.tokens for each in contributions)
        sent += sum(each.size for of_fragment in of_fragments for each in of_fragment)
        record: Record = {"step": step, "workers": len(steps), "bytes_sent": sent}
        record["rounds_closed"] = number
        if tokens:
            record["tokens_trained"] = tokens
        told = [each for each in contributions if not math.isnan(each.loss)]
        if told:
            total = math.fsum(each.loss * each.steps for each in told)
            record["loss"] = total / sum(each.steps for each in told)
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


def _closed_rounds(files: Files, fragment: int) -> list[list[Contribution]]:
    """Who counts in each closed round of a fragment of the model."""
    closed = takewhile(lambda number: files.look(fragment, number).is_closed, count())
    return [files.closed(fragment, number) for number in closed]
