"""Training at several sites that share nothing but storage, such as an S3 bucket.

A site is a machine, or several that train one model together. Sites take outer steps together,
round by round. They write their pseudo-gradients into the bucket, and read those of the others.
Nobody needs an address, and nobody waits for one that is missing.

`files.py` has the files. `sync_thread.py` uploads and downloads them, and closes rounds. `outer.py`
is what a site does with them: its outer model, and how a round changes the model that trains.
`decentral.wrap(..., over=URL)` connects a training loop to them: see wrapper/site.py.
"""

import re
from dataclasses import dataclass

from decentral.errors import UserError

SITE = re.compile(r"[a-z0-9-]{1,64}")


@dataclass(frozen=True)
class Bucket:
    """Where sites exchange: `decentral.wrap(..., over=Bucket(...))`. A URL alone has the defaults.

    url: of a folder in any storage that fsspec knows, such as s3://bucket/run.
    quorum: a round can close when so many sites have contributed.
    grace_s: how long the others then have to join in with what they have trained so far.
    patience_s: how long a round waits for a site that has begun to send.
    delay: for how many steps a site may train on until the round is closed; None: as long as it
        takes. With delay=0 and everyone as quorum, all sites stay together, as without a bucket.
    site: a name for this site; by default that of the host, and some letters.
    """

    url: str
    quorum: int = 1
    grace_s: float = 10.0
    patience_s: float = 600.0
    delay: int | None = None
    site: str | None = None

    def __post_init__(self) -> None:
        for name, least in (("quorum", 1), ("grace_s", 0), ("patience_s", 0), ("delay", 0)):
            value = getattr(self, name)
            if value is not None and not value >= least:
                raise UserError(f"must be at least {least}; got {value!r}", f"over.{name}")
        if self.site is not None and not SITE.fullmatch(self.site):
            raise UserError(
                f"must have only a-z, 0-9 and -, at most 64; got {self.site!r}", "over.site"
            )

    @property
    def look_s(self) -> float:
        """Seconds between two looks into the bucket."""
        return min(1.0, self.grace_s / 5 + 0.02)

    def wait_s(self, awaited: int) -> float:
        """How long a round stays open after its quorum, with so many who have begun to send."""
        return self.patience_s if awaited else self.grace_s
