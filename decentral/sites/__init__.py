"""Training at several sites that share only storage, such as an S3 bucket.

A site is one machine, or several machines that train one model together. Sites take outer steps
together in rounds: each uploads its pseudo-gradient to the bucket and downloads those of the other
sites. No site needs a network address, and no site waits for a site that has died.

    site.py        the state machine of a site, driven by a given store and clock
    rounds.py      takes one fragment of the model through its rounds
    closing.py     when a round closes, and which contributions count
    heartbeats.py  which sites are alive
    claims.py      which samples a site trains on
    fragment.py    the tensors and the update equations; plan.py holds the method's settings
    buffers.py     stores and averages buffers, such as BatchNorm's statistics
    transfers.py   uploads and downloads, piece by piece
    history.py     rebuilds the outer model of any round, for joining, export and rollback
    files.py       the layout of the bucket; manifests.py defines its JSON files
    store.py       the storage interface, and its implementation with fsspec
    threads.py     runs a real site for wrapper/site/; simulated/ simulates sites
"""

import re
from dataclasses import dataclass
from numbers import Real

from decentral.errors import UserError

SITE = re.compile(r"[a-z0-9-]{1,64}")
MIN_VALUES = {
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
    """Settings for training through shared storage: `decentral.wrap(..., over=Bucket(...))`.

    Passing only a URL as `over` uses the defaults. Credential files are read again after each
    failed request, so you can renew them while a site runs.

    Attributes:
        url: The URL of a folder in S3, Google Cloud Storage, Azure or a file system, such as
            `s3://bucket/run`.
        quorum: The number of sites that must contribute before a round can close; at least 1.
        grace_s: The seconds that a round with a quorum waits for the other live sites. None waits
            for each site's measured download and upload time. A round closes as soon as all live
            sites have contributed.
        patience_s: The seconds that a round waits for a site that has begun to upload, and that
            `close` waits for an unreachable bucket.
        delay: The maximum number of steps that a site trains while it waits for a round to close;
            None for no limit. With `delay=0` and a quorum of all sites, the sites stay synchronized
            as they would without a bucket.
        site: A label for this site, of at most 64 characters from a-z, 0-9 and `-`. By default the
            host name with a random suffix.
        total_steps: The run ends when the sites together have trained this number of steps. The
            first site sets the value for the run.
        total_tokens: Like `total_steps`, in tokens. At most one of the two may be set.
        outlier_factor: A pseudo-gradient is excluded if its norm exceeds this multiple of the norms
            in recent rounds; at least 1. None disables the check.

    Raises:
        UserError: If a value is out of range, or both totals are set.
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
        for name, minimum in MIN_VALUES.items():
            value = getattr(self, name)
            if value is not None and not (isinstance(value, Real) and float(value) >= minimum):
                raise UserError(f"must be at least {minimum}; got {value!r}", f"over.{name}")
        for name in ("total_steps", "total_tokens"):
            if (value := getattr(self, name)) is not None:
                if not float(value).is_integer():
                    raise UserError(f"must be a whole number; got {value!r}", f"over.{name}")
                object.__setattr__(self, name, int(value))  # accepts floats such as 2e9
        if self.total_steps is not None and self.total_tokens is not None:
            raise UserError(
                "cannot be set together with total_steps; remove one", "over.total_tokens"
            )
        if self.site is not None and not SITE.fullmatch(self.site):
            raise UserError(
                f"must have only a-z, 0-9 and -, at most 64; got {self.site!r}", "over.site"
            )
