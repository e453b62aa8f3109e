"""Tracks which sites are alive. This affects how long rounds wait, never which work counts."""

import time
from collections.abc import Callable
from typing import NamedTuple

from decentral.sites.files import Heartbeats
from decentral.sites.manifests import Heartbeat
from decentral.utils.wall_clock import REAL_TIME

EVERY_S = 10.0  # between two heartbeats
MAX_MISSED = 3.5  # missed heartbeats after which a site is considered dead
SKEW_S = 120.0  # tolerated difference between the clocks of sites
FORGOTTEN_S = 86_400.0  # the heartbeat of a site that has been dead this long is removed


class SiteClock(NamedTuple):
    """A site's clock: `now` returns monotonic seconds, and `date` returns seconds since 1970."""

    now: Callable[[], float] = REAL_TIME.now
    date: Callable[[], float] = time.time


def is_recent(heartbeat: Heartbeat, date: float) -> bool:
    """Return whether the site that wrote `heartbeat` may be alive at the Unix time `date`.

    The site must not have ended, and its heartbeat must be recent, allowing for clock skew.
    """
    return (
        not heartbeat.has_ended and date - heartbeat.date < MAX_MISSED * heartbeat.every_s + SKEW_S
    )


class Roster:
    """One site's cache of the heartbeats of the other sites.

    A site is alive while its heartbeat keeps changing, as measured by the observer's `clock`. The
    timestamp in a heartbeat only avoids waiting for a site that died long ago.
    """

    remembers = ("seen",)

    def __init__(self, files: Heartbeats, clock: SiteClock):
        self.files = files
        self._clock = clock
        # For each site: its heartbeat, the time until which it counts as alive, and the next read.
        self.seen: dict[str, tuple[Heartbeat, float, float]] = {}

    def heartbeat(self, site: str) -> Heartbeat | None:
        """Return the last heartbeat of `site`, or None. Read it again if the cache has expired."""
        now = self._clock.now()
        known = self.seen.get(site)
        if known is not None and (known[0].has_ended or now < known[2]):
            return known[0]
        heartbeat = self.files.read(site)
        if heartbeat is None:
            self.seen.pop(site, None)
            return None
        until = now + MAX_MISSED * heartbeat.every_s
        if known is not None and known[0].beats == heartbeat.beats:
            until = known[1]
        elif known is None and not is_recent(heartbeat, self._clock.date()):
            until = now
        self.seen[site] = (
            heartbeat,
            until,
            min(until, now + 1) if until > now else now + 6 * EVERY_S,
        )
        return heartbeat

    def living(self, site: str) -> Heartbeat | None:
        """Return the heartbeat of `site` if the site is alive, and otherwise None."""
        heartbeat = self.heartbeat(site)
        if heartbeat is None or heartbeat.has_ended or self._clock.now() >= self.seen[site][1]:
            return None
        return heartbeat

    def wake(self, site: str) -> None:
        """If `site` is presumed dead, expire its cached heartbeat so that it is read again."""
        if site in self.seen and self._clock.now() >= self.seen[site][1]:
            self.seen[site] = self.seen[site][0], self.seen[site][1], 0.0

    def remove_forgotten(self) -> None:
        """Delete the heartbeats of sites that have been dead for `FORGOTTEN_S`."""
        for site, (_, until, _) in [*self.seen.items()]:
            if self._clock.now() - until > FORGOTTEN_S:
                self.files.remove(site)
                del self.seen[site]
