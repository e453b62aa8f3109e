"""Convert the rounds in a bucket of sites into the records of a run."""

import math
from collections import Counter
from typing import NamedTuple

from decentral.config.reading import load
from decentral.config.schema import Config, as_name
from decentral.core.coordinator.columns import Record
from decentral.errors import StorageError, UserError
from decentral.sites import site_table
from decentral.sites.overview import Overview, mean_loss


class Sites(NamedTuple):
    """A run of sites, converted for a report.

    Attributes:
        config: A config that describes the run.
        records: One record for each closed round with contributions.
        rounds: For each round, the steps of each participating site.
        table: The caption, header and rows of the table of site statuses.
    """

    config: Config
    records: list[Record]
    rounds: list[Counter[str]]
    table: tuple[str, list[str], list[list[str]]]


def read(url: str) -> Sites:
    """Read the multi-site run at `url`, with one metric record for each finished round.

    Each round advances the step count by the number of steps that its fastest site took.

    Raises:
        UserError: If there is no run at `url`, or no round has finished.
    """
    overview = Overview(url)
    try:
        overview.update()
        sites = overview.sites()
    except StorageError as error:
        raise UserError(f"cannot read the run at {url}: {error}", "DIR") from None
    if not overview.rounds:
        raise UserError(f"no round of {url} is closed yet; try again later", "DIR")

    records: list[Record] = []
    attendance: list[Counter[str]] = []
    step = tokens = sent = 0
    for number, fragments in enumerate(zip(*overview.rounds, strict=False), 1):
        # As in `decentral watch`, use the first fragment; the others have nearly the same sites.
        contributions = fragments[0].counted if fragments[0] else []
        steps = Counter[str]()
        for contribution in contributions:
            steps[contribution.site] += contribution.steps
        attendance.append(steps)
        if not steps:
            continue
        step += max(steps.values())
        tokens += sum(each.tokens for each in contributions)
        sent += sum(each.size for closed in fragments if closed for each in closed.counted)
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
        "engine": "launch",  # the user's own training loop
        "name": as_name(url.rstrip("/").rpartition("/")[2]),
        "workers": max(1, *map(len, attendance)),
        "steps": max(1, step),
        "task": {"name": "sites", "path": url},  # distinguishes runs with the same method
        "optimizer": "unknown",
        "algorithm": "unknown",
    }
    method = {key: v for key, v in overview.run.same.items() if key.startswith("algorithm.")}
    caption = " ".join([f"The sites of {url}.", *notes, *site_table.reported_errors(sites)])
    table = caption, [*site_table.HEAD], site_table.rows_of(sites)
    return Sites(load(known, method), records, attendance, table)
