"""Read the rounds of sites that exchange through a bucket, as the records of a run."""

import math
from collections import Counter
from typing import NamedTuple

from decentral.config.reading import load
from decentral.config.schema import Config, as_name
from decentral.errors import UserError
from decentral.records.run_directory import Record
from decentral.records.storage import StorageError
from decentral.sites.overview import Overview, mean_loss
from decentral.tools import site_table


class Sites(NamedTuple):
    """A run of sites. rounds: the steps of each site that took part.

    table: how each site does, as a caption, a head and rows.
    """

    config: Config
    records: list[Record]
    rounds: list[Counter[str]]
    table: tuple[str, list[str], list[list[str]]]


def read(url: str) -> Sites:
    """The run at a URL, with a record for each round that is closed by now.

    The steps of a round are those of the site that has taken most. So if all sites are equally
    fast, steps are those of each site, as in other runs.

    Raises UserError if there is no run, or no closed round.
    """
    overview = Overview(url)
    try:
        overview.update()
        sites = overview.sites()
    except StorageError as error:
        raise UserError(f"cannot read the run at {url}: {error}", "DIR") from None
    if not overview.rounds:
        raise UserError(f"no round of {url} is closed yet; try again later", "DIR")

    records, attendance = list[Record](), list[Counter[str]]()
    step = tokens = sent = 0
    for number, of_fragments in enumerate(zip(*overview.rounds, strict=False), 1):
        # The other fragments have nearly the same, as in `decentral watch`.
        contributions = of_fragments[0].counted if of_fragments[0] else []
        steps = Counter[str]()
        for contribution in contributions:
            steps[contribution.site] += contribution.steps
        attendance.append(steps)
        if not steps:
            continue
        step += max(steps.values())
        tokens += sum(each.tokens for each in contributions)
        sent += sum(each.size for closed in of_fragments if closed for each in closed.counted)
        record: Record = {"step": step, "workers": len(steps), "bytes_sent": sent}
        record["rounds_closed"] = number
        if tokens:
            record["tokens_trained"] = tokens
        if not math.isnan(loss := mean_loss(contributions)):
            record["loss"] = loss
        records.append(record)

    progress = overview.progress()
    notes = [f"The run has {progress}."] if progress else []
    notes += [
        f"Round {closed.head.number} went back to round {closed.back_to}."
        for closed in overview.rounds[0]
        if closed is not None and closed.back_to is not None
    ]
    known = {
        "engine": "launch",  # a loop of the user's own
        "name": as_name(url.rstrip("/").rpartition("/")[2]),
        "workers": max(1, *map(len, attendance)),
        "steps": max(1, step),
        "task": {"name": "sites", "path": url},  # tells runs with the same method apart
        "optimizer": "unknown",
        "algorithm": "unknown",
    }
    method = {key: v for key, v in overview.run.same.items() if key.startswith("algorithm.")}
    caption = " ".join([f"The sites of {url}.", *notes, *site_table.troubles_of(sites)])
    table = caption, [*site_table.HEAD], site_table.rows_of(sites)
    return Sites(load(known, method), records, attendance, table)
