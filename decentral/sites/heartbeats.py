"""Who is alive. This decides only how long others wait, and never what counts."""

import time
from collections.abc import Callable
from typing import NamedTuple

from decentral.sites.files import Heartbeats
from decentral.sites.manifests import Heartbeat

EVERY_S = 10.0  # between two heartbeats
MISSED = 3.5  # heartbeats, after which a site is taken for dead
SKEW_S = 120.0  # by which the clocks of sites may differ
FORGOTTEN_S = 86_400.0  # after which a heartbeat is removed


class Clock(NamedTuple):
    """The time of a site. now: seconds that never decrease. date: seconds since 1970."""

    now: Callable[[], float] = time.monotonic
    date: Callable[[], float] = time.time


def is_recent(heartbeat: Heartbeat, date: float) -> bool:
    """Whether a site can be alive, to judge by its own clock."""
    return not heartbeat.has_ended and date - heartbeat.date < MISSED * heartbeat.every_s + SKEW_S


class Roster:
    """What one site knows of the heartbeats of the others.

    A site is alive while its heartbeat changes, by the clock of the one who looks. Its own date
    only spares the wait for a site that has been dead for long.
    """

    remembers = ("seen",)

    def __init__(self, files: Heartbeats, clock: Clock):
        self.files, self._clock = files, clock
        # Of each site: its heartbeat, until when that shows it alive, and when to read it again.
        self.seen: dict[str, tuple[Heartbeat, float, float]] = {}

    def heartbeat(self, site: str) -> Heartbeat | None:
        now, known = self._clock.now(), self.seen.get(site)
        if known is not None and (known[0].has_ended or now < known[2]):
            return known[0]
        found = self.files.read(site)
        if found is None:
            self.seen.pop(site, None)
            return None
        until = now + MISSED * found.every_s
        if known is not None and known[0].beats == found.beats:
            until = known[1]
        elif known is None and not is_recent(found, self._clock.date()):
            until = now
        self.seen[site] = found, until, min(until, now + 1) if until > now else now + 6 * EVERY_S
        return found

    def living(self, site: str) -> Heartbeat | None:
        """The heartbeat of a site, if it is alive."""
        found = self.heartbeat(site)
        if found is None or found.has_ended or self._clock.now() >= self.seen[site][1]:
            return None
        return found

    def wake(self, site: str) -> None:
        """Read a heartbeat again when it is next asked for, because the site has written."""
        if site in self.seen and self._clock.now() >= self.seen[site][1]:
            self.seen[site] = self.seen[site][0], self.seen[site][1], 0.0

    def remove_forgotten(self) -> None:
        for site, (_, until, _) in [*self.seen.items()]:
            if self._clock.now() - until > FORGOTTEN_S:
                self.files.remove(site)
                del self.seen[site]
