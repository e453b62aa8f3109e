"""Training at several sites that share nothing but storage, such as an S3 bucket.

A site is a machine, or several that train one model together. Sites take outer steps together,
round by round. They write their pseudo-gradients into the bucket, and read those of the others.
Nobody needs an address, and nobody waits for one that is gone.

    site.py        the state machine of a site: it is given a store and a clock
    rounds.py      its part that takes one fragment of the model through its rounds
    closing.py     when a round closes, and who counts
    heartbeats.py  who is alive
    claims.py      which samples a site trains on
    fragment.py    the tensors, and the equations; plan.py has the method
    transfers.py   uploads and downloads, piece by piece
    history.py     the outer model of any round, for sites that join, export and rollback
    files.py       where the files are; manifests.py says what is in them
    store.py       the storage; simulated_store.py stands for it in the simulator and in tests
    threads.py     runs a real site (wrapper/site/site.py); stacked.py runs simulated ones
    format_1/      the buckets and simulated runs of release 0.2
"""

import re
from dataclasses import dataclass
from numbers import Real

from decentral.errors import UserError

SITE = re.compile(r"[a-z0-9-]{1,64}")
LEAST = {
    "quorum": 1,
    "grace_s": 0,
    "patience_s": 0,
    "delay": 0,
    "total_steps": 1,
    "total_tokens": 1,
    "outlier_factor": 1,
}


@dataclass(frozen=True)
class Bucket:
    """Where sites exchange: `decentral.wrap(..., over=Bucket(...))`. A URL alone has the defaults.

    url: of a folder in S3, Google Cloud Storage, Azure or a file system, such as s3://bucket/run.
    quorum: a round can close when so many sites have contributed.
    grace_s: how long a round then waits for other sites that are alive. None: as long as their
        measured uploads and downloads need. It closes as soon as all of them have contributed.
    patience_s: how long a round waits for a site that has begun to send, and how long `close` waits
        for a bucket that is away.
    delay: for how many steps a site may train on until the round is closed; None: as long as it
        takes. With delay=0 and everyone as quorum, all sites stay together, as without a bucket.
    site: a label for this site; by default that of the host, and some letters.
    total_steps, total_tokens: the run ends when all sites together have trained so much. The first
        site sets this for the run.
    outlier_factor: a pseudo-gradient is left out if its norm is so many times that of recent
        rounds. None leaves none out.
    """

    url: str
    quorum: int = 1
    grace_s: float | None = None
    patience_s: float = 600.0
    delay: int | None = None
    site: str | None = None
    total_steps: int | None = None
    total_tokens: int | None = None
    outlier_factor: float | None = 10.0

    def __post_init__(self) -> None:
        for name, least in LEAST.items():
            value = getattr(self, name)
            if value is not None and not (isinstance(value, Real) and float(value) >= least):
                raise UserError(f"must be at least {least}; got {value!r}", f"over.{name}")
        for name in ("total_steps", "total_tokens"):
            if (value := getattr(self, name)) is not None:
                if not float(value).is_integer():
                    raise UserError(f"must be a whole number; got {value!r}", f"over.{name}")
                object.__setattr__(self, name, int(value))  # people write 2e9
        if self.total_steps is not None and self.total_tokens is not None:
            raise UserError("a run has one end; remove it, or total_steps", "over.total_tokens")
        if self.site is not None and not SITE.fullmatch(self.site):
            raise UserError(
                f"must have only a-z, 0-9 and -, at most 64; got {self.site!r}", "over.site"
            )
