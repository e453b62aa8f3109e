"""`decentral watch URL`: show the rounds and the sites of a run that trains through a bucket."""

import time
from collections.abc import Callable, Iterator

from decentral.errors import StorageError, UserError
from decentral.sites.manifests import Closed
from decentral.sites.overview import Overview, mean_loss
from decentral.sites.site_table import HEAD, reported_errors, rows_of
from decentral.utils.messages import say, warn

POLL_S = 2.0
SITES_EVERY = 15  # polls between two reads of the sites' heartbeats
TABLE_EVERY = 10  # rounds between two tables, unless the state of a site changes


def watch_sites(url: str, wait: Callable[[], None] = lambda: time.sleep(POLL_S)) -> None:
    """Show the finished rounds of a run and the status of its sites, until interrupted.

    If the model is synchronized in several fragments, only the rounds of the first are shown.

    Args:
        url: The bucket of the run.
        wait: Called between polls.

    Raises:
        UserError: If there is no run at `url`.
    """
    overview = Overview(url)
    previous_sites: set[str] = set()
    shown = polls = last_table_round = 0
    states = None
    while True:
        try:
            overview.update(None if polls % SITES_EVERY == 0 else 1)
            rounds = overview.rounds[0] if overview.rounds else []
            for number, closed in enumerate(rounds[shown:], shown + 1):
                say(line(number, closed, previous_sites))
                previous_sites = (
                    {each.site for each in closed.counted} if closed else previous_sites
                )
            shown = len(rounds)
            if polls % SITES_EVERY == 0:
                sites = overview.sites()
                rows = rows_of(sites)
                previous_states = states
                states = [(row[0], row[-1]) for row in rows]
                if rows and (states != previous_states or shown >= last_table_round + TABLE_EVERY):
                    last_table_round = shown
                    progress = overview.progress()
                    for text in (*_table(rows), *reported_errors(sites)):
                        say(text)
                    if progress is not None:
                        say(f"the run has {progress}")
        except StorageError as error:
            if not polls:
                raise UserError(f"{error}; check the URL and the keys", "DIR") from None
            warn(str(error))
        polls += 1
        wait()


def line(number: int, closed: Closed | None, previous_sites: set[str]) -> str:
    """Describe a finished round in one line: its number of sites, steps and loss.

    Args:
        number: The number of the round.
        closed: The round's manifest, or None if that file is missing or damaged.
        previous_sites: The sites of the previous round. Any that are now absent are named.
    """
    if closed is None:
        return f"round {number}: its file is missing or damaged"
    if closed.back_to is not None:
        return f"round {number}: back to the model of round {closed.back_to}"
    counted = closed.counted
    left_out = {each.site for each in closed.left_out}
    steps, tokens = sum(each.steps for each in counted), sum(each.tokens for each in counted)
    text = f"round {number}: {'1 site' if len(counted) == 1 else f'{len(counted)} sites'}"
    text += f", {steps:,} steps" + (f", {tokens:,} tokens" if tokens else "")
    text += f", loss {mean_loss(counted):.4g}"
    if missing := previous_sites - {each.site for each in counted} - left_out:
        text += f"; without {', '.join(sorted(missing))}"
    return f"{text}; left out as too large: {', '.join(sorted(left_out))}" if left_out else text


def _table(rows: list[list[str]]) -> Iterator[str]:
    """Yield the header and the `rows` of the table of sites, as aligned lines of text."""
    widths = [max(map(len, column)) for column in zip(HEAD, *rows, strict=True)]
    for row in (HEAD, *rows):
        cells = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        yield f"  {'  '.join(cells)}".rstrip()
