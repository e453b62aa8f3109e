"""`decentral watch URL`: the rounds of sites that exchange through a bucket."""

import time
from collections.abc import Callable, Iterator

from decentral.sites.files import Contribution, Files

POLL_S = 2.0


def watch_sites(
    url: str, say: Callable[[str], None], wait: Callable[[], None] = lambda: time.sleep(POLL_S)
) -> None:
    """Show the rounds of the first fragment of the model, until the user stops. Calls `wait` before
    it looks again. Raises UserError if there is no run."""
    files, before = Files(url, "DIR"), set[str]()
    files.about()
    for number, contributions in _rounds(files, wait):
        sites = {each.site for each in contributions}
        say(line(number + 1, contributions, sorted(before - sites)))
        before = sites


def line(number: int, contributions: list[Contribution], missing: list[str]) -> str:
    """A round in words; `missing`: sites that took part in the round before."""
    steps = sum(each.steps for each in contributions)
    tokens = sum(each.tokens for each in contributions)
    loss = sum(each.loss * each.steps for each in contributions) / max(1, steps)
    count = "1 site" if len(contributions) == 1 else f"{len(contributions)} sites"
    told = f", {tokens:,} tokens" if tokens else ""
    text = f"round {number}: {count}, {steps:,} steps{told}, loss {loss:.4g}"
    return f"{text}; without {', '.join(missing)}" if missing else text


def _rounds(files: Files, wait: Callable[[], None]) -> Iterator[tuple[int, list[Contribution]]]:
    number = 0
    while True:
        if files.look(0, number).is_closed:
            yield number, files.closed(0, number)
            number += 1
        else:
            wait()
