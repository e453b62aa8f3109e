"""The table of sites that `decentral watch URL` and `decentral report URL` show."""

import math
import time
from collections.abc import Sequence

from decentral.sites.overview import SiteFigures
from decentral.utils.units import written

HEAD = "site", "loss", "rounds", "steps", "steps a second", "sent", "state"


def rows_of(sites: Sequence[SiteFigures]) -> list[list[str]]:
    """Format one table row per site, with the columns in HEAD."""

    def number(value: float, digits: int) -> str:
        return f"{value:.{digits}g}" if math.isfinite(value) else "–"

    return [
        [
            site.label,
            number(site.loss, 4),
            f"{site.counted} of {site.rounds}",
            f"{site.steps:,}",
            number(site.steps_per_s, 3),
            written(site.bytes_sent, "bytes", 3),
            site.state(time.time()).words,
        ]
        for site in sites
    ]


def reported_errors(sites: Sequence[SiteFigures]) -> list[str]:
    """Return a line `SITE: ERROR` for each site whose status reports an error.

    The texts come from the bucket and are untrusted, so unprintable characters are removed.
    """
    reports = [(site.label, site.state(time.time()).trouble) for site in sites]
    return [f"{label}: {''.join(filter(str.isprintable, text))}" for label, text in reports if text]
