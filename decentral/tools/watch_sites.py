"""`decentral watch URL`: the rounds of sites that exchange through a bucket."""

import time
from collections.abc import Callable, Iterator

from decentral.sites.files import Change, Files

POLL_S = 2.0


def watch_sites(
    url: str, say: Callable[[str], None], wait: Callable[[], None] = lambda: time.sleep(POLL_S)
) -> None:
    """Show the rounds of the first part of the model, until the user stops. Calls `wait` before it
    looks again. Raises UserError if there is no run."""
    files, before = Files(url, "DIR"), set[str]()
    files.about()
    for number, changes in _rounds(files, wait):
        sites = {change.site for change in changes}
        say(line(number + 1, changes, sorted(before - sites)))
        before = sites


def line(number: int, changes: list[Change], missing: list[str]) -> str:
    """A round in words; `missing`: sites that took part in the round before."""
    steps = sum(change.steps for change in changes)
    tokens = sum(change.tokens for change in changes)
    loss = sum(change.loss * change.steps for change in changes) / max(1, steps)
    count = "1 site" if len(changes) == 1 else f"{len(changes)} sites"
    told = f", {tokens:,} tokens" if tokens else ""
    text = f"round {number}: {count}, {steps:,} steps{told}, loss {loss:.4g}"
    return f"{text}; without {', '.join(missing)}" if missing else text


def _rounds(files: Files, wait: Callable[[], None]) -> Iterator[tuple[int, list[Change]]]:
    number = 0
    while True:
        if files.look(0, number).is_closed:
            yield number, files.closed(0, number)
            number += 1
        else:
            wait()
