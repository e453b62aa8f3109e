"""Summarizes the rounds and sites of a bucket of either format, for `watch` and `report`."""

import math
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import count
from typing import NamedTuple

from decentral.records.storage import Damaged
from decentral.sites.files import FragmentFiles, Heartbeats
from decentral.sites.heartbeats import is_recent
from decentral.sites.joining import open_run
from decentral.sites.manifests import FORMAT, NOBODY, Closed, Contribution, Head, Heartbeat
from decentral.sites.store import BucketStore, RetryingStore

MAX_ROUNDS = 10**6


class Overview:
    """A read-only view of the run in a bucket.

    `key` is the name of the option that holds the URL, for error messages.

    Attributes:
        rounds: The closed rounds of each fragment that `update` has read. A round whose file is
            missing or damaged is None.

    Raises:
        UserError: If there is no run at `url`.
    """

    def __init__(self, url: str, key: str = "DIR"):
        self.store = RetryingStore(BucketStore(url, key))
        self._key = key
        self.run = open_run(self.store, key)
        self.rounds: list[list[Closed | None]] = []
        self._is_listed: set[int] = set()  # fragments whose rounds were listed once

    def update(self, fragments: int | None = None) -> None:
        """Read the newly closed rounds of the first `fragments` fragments (default: all)."""
        if self.run.format != FORMAT:
            self.run = open_run(self.store, self._key)
        for fragment in count() if fragments is None else range(fragments):
            rounds = self.rounds[fragment] if fragment < len(self.rounds) else []
            if self.run.is_upgraded and fragment not in self._is_listed:
                rounds += self._format_1_rounds(fragment, rounds[-1] if rounds else None)
            if self.run.format == FORMAT:
                self._read(fragment, rounds)
            if not rounds:
                return
            self.rounds[fragment : fragment + 1] = [rounds]

    def _read(self, fragment: int, rounds: list[Closed | None]) -> None:
        files = FragmentFiles(self.store, self.run.id, fragment)

        def closed(number: int) -> Closed | None:
            try:
                return files.closed(number)
            except Damaged:
                return None

        if fragment not in self._is_listed:
            numbers = range(len(rounds), files.open_round() or 0)
            if len(numbers) > MAX_ROUNDS:
                raise Damaged(f"{files.folder} names more than {MAX_ROUNDS:,} rounds")
            rounds += self.store.each([partial(closed, number) for number in numbers])
            self._is_listed.add(fragment)
        while (newest := closed(len(rounds))) is not None:
            rounds.append(newest)

    def _format_1_rounds(self, fragment: int, last: Closed | None) -> Iterator[Closed]:
        """Yield the rounds of `fragment` that release 0.2 closed, converted to the current format.

        Start after the round `last`, or at round 0 if `last` is None.
        """
        from decentral.sites.format_1 import upgrade
        from decentral.sites.format_1.files import Files

        head = Head() if last is None else last.head
        for old in upgrade.closed_rounds(Files(self.store, fragment), head.number):
            counted = [upgrade.as_contribution(each) for each in old]
            steps, tokens = sum(c.steps for c in counted), sum(c.tokens for c in counted)
            head = Head(
                number=head.number + 1, steps=head.steps + steps, tokens=head.tokens + tokens
            )
            yield Closed(after=NOBODY, head=head, counted=counted)

    def progress(self) -> str | None:
        """Return a text such as `500 of 1,000 steps (50%)`, or None if the run has no limit."""
        known = [each for each in (self.rounds or [[]])[0] if each is not None]
        head = known[-1].head if known else Head()
        run = self.run
        done, total, unit = head.steps, run.total_steps, "steps"
        if run.total_tokens is not None:
            done, total, unit = head.tokens, run.total_tokens, "tokens"
        return None if total is None else f"{done:,} of {total:,} {unit} ({done / total:.0%})"

    def sites(self) -> list[SiteFigures]:
        """Return statistics for each site that has contributed or has a heartbeat.

        Processes with the same label count as one site.
        """
        by_label: dict[str, SiteFigures] = {}
        first = [each for each in (self.rounds or [[]])[0] if each and each.back_to is None]
        for number, closed in enumerate(first):
            for each in [*closed.counted, *closed.left_out]:
                by_label.setdefault(each.site, SiteFigures(each.site, len(first) - number))
            for label in {each.site for each in closed.counted}:
                contributions = [each for each in closed.counted if each.site == label]
                by_label[label].add(contributions, len(first) - 1 - number)
        for closed in (each for rounds in self.rounds for each in rounds if each):
            for each in closed.counted:
                by_label.setdefault(each.site, SiteFigures(each.site, 0)).bytes_sent += each.size
        for heartbeat in self._heartbeats():
            by_label.setdefault(
                heartbeat.site, SiteFigures(heartbeat.site, 0)
            ).heartbeat = heartbeat
        return [by_label[label] for label in sorted(by_label)]

    def _heartbeats(self) -> list[Heartbeat]:
        """Read all heartbeats, sorted so that those of live sites come last."""
        files = Heartbeats(self.store, self.run.id)
        date = time.time()
        ids = files.ids() if self.run.format == FORMAT else []
        heartbeats = filter(None, self.store.each([partial(files.read, site) for site in ids]))
        return sorted(heartbeats, key=lambda each: (is_recent(each, date), each.date))


def mean_loss(contributions: Sequence[Contribution]) -> float:
    """Return the step-weighted mean of the reported losses, or NaN if none is reported."""
    losses = [(each.loss, each.steps) for each in contributions if each.loss is not None]
    total = sum(steps for _, steps in losses)
    return math.fsum(loss * (steps / total) for loss, steps in losses) if losses else math.nan


@dataclass
class SiteFigures:
    """Statistics of one site.

    Attributes:
        rounds: The number of rounds closed since the site's first contribution.
        counted: The number of those rounds that counted the site.
        absent: The number of rounds closed since the site last counted.
        loss: The mean loss in the last round that counted the site.
        steps_per_s: The training speed in that round.
    """

    label: str
    rounds: int
    counted: int = 0
    absent: int | None = None
    steps: int = 0
    bytes_sent: int = 0
    loss: float = math.nan
    steps_per_s: float = math.nan
    heartbeat: Heartbeat | None = None

    def add(self, contributions: Sequence[Contribution], rounds_after: int) -> None:
        """Update the site's statistics with its accepted `contributions` to one round.

        `rounds_after` is the number of rounds that have closed since that round.
        """
        steps, seconds = sum(c.steps for c in contributions), sum(c.seconds for c in contributions)
        self.counted += 1
        self.absent = rounds_after
        self.steps += steps
        self.loss = mean_loss(contributions)
        self.steps_per_s = steps / seconds if seconds else math.nan

    def state(self, date: float) -> State:
        """Return the status of the site at `date`, in seconds since 1970."""
        heartbeat = self.heartbeat
        if heartbeat is None:
            return State("")
        if heartbeat.has_ended:
            return State("has ended", heartbeat.trouble)
        if not is_recent(heartbeat, date):
            return State("is gone")
        if heartbeat.trouble is not None or (self.absent or 0) >= 3:
            return State("is alive, but does not count", heartbeat.trouble)
        if date - heartbeat.date > 3.5 * heartbeat.every_s:  # or its clock is behind
            return State("is silent")
        return State("trains" if self.counted else "has joined")


class State(NamedTuple):
    """The status of a site in words, and the problem that the site reports, if any."""

    words: str
    trouble: str | None = None
