"""Decides when a round closes and which contributions count. Any contributor may close it."""

import math
import statistics
from collections.abc import Sequence

import torch

from decentral.sites import Bucket
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import Closed, Contribution, Head, Heartbeat
from decentral.sites.transfers import fits

RECENT_ROUNDS = 10  # rounds against whose norms a pseudo-gradient is compared
MIN_WAIT_S = 10.0  # wait for a live site, in addition to its measured transfer time


def wait_s(over: Bucket, heartbeat: Heartbeat, has_begun: bool) -> float:
    """Return how many seconds a round that has its quorum waits for one more live site.

    `heartbeat` holds that site's measured transfer time, and `has_begun` refers to its upload.
    """
    if has_begun:
        return max(over.patience_s, over.grace_s or 0)
    if over.grace_s is not None:
        return over.grace_s
    return min(over.patience_s, MIN_WAIT_S + 2 * heartbeat.needs_s)


def merges(sites: int, message: int, mean: int) -> bool:
    """Return whether one site should average the pseudo-gradients on behalf of all sites.

    The other sites then download only the mean. This delays the round by one transfer, so it is
    chosen only if it saves a third of all downloaded bytes: from four sites on, without a codec.

    `message` and `mean` are the bytes of one encoded pseudo-gradient, and of the mean.
    """
    return sites * (sites - 1) * message > 1.5 * ((sites - 1) * message + sites * mean)


def closed_round(
    head: Head,
    closer: str,
    contributions: Sequence[Contribution],
    fragment: Fragment,
    outlier_factor: float | None,
) -> Closed:
    """Build the manifest that closes a round and lists the contributions that it accepts.

    `head` precedes the round, and `closer` is the id of the closing site. Invalid contributions are
    excluded, as are those whose norm exceeds `outlier_factor` times the usual norm, if it is set.
    """
    valid = [each for each in contributions if each.after == head.closer and fits(each, fragment)]
    valid.sort(key=lambda each: (each.site, each.id))
    accepted = [each for each in valid if not _is_outlier(each, valid, head, outlier_factor)]
    counted = _clipped(accepted, fragment)
    recent = head.recent
    ids = {each.id for each in counted}
    if counted:
        middle = sorted(counted, key=lambda each: each.norm or 0.0)[(len(counted) - 1) // 2]
        recent = [*recent, (middle.norm or 0.0, middle.steps)][-RECENT_ROUNDS:]
    mergers = []
    if merges(len(counted), sum(fragment.message_sizes), fragment.phi.nbytes):
        mergers = [each.id for each in sorted(counted, key=lambda each: each.needs_s)]
    new = Head(
        number=head.number + 1,
        closer=closer,
        steps=head.steps + sum(each.steps for each in counted),
        tokens=head.tokens + sum(each.tokens for each in counted),
        recent=recent,
    )
    left_out = [each for each in valid if each.id not in ids]
    return Closed(after=head.closer, head=new, counted=counted, left_out=left_out, mergers=mergers)


def usual_norm(contribution: Contribution, in_round: Sequence[Contribution], head: Head) -> float:
    """Return the reference norm for testing whether `contribution` is an outlier; 0 if unknown.

    The reference is the larger of two values. The first is the largest median norm of recent
    rounds, scaled by any increase of the site's learning rate. The second is the median norm of
    this round. Norms measured over fewer steps than `contribution` are scaled up in proportion.

    `in_round` holds the round's valid contributions, and `head` the recent norms.
    """

    def for_steps(norm: float, steps: int) -> float:
        return norm * max(1.0, contribution.steps / steps)

    before = max((for_steps(*pair) for pair in head.recent), default=0.0)
    now = [for_steps(other.norm, other.steps) for other in in_round if other.norm]
    median = statistics.median_low(now) if len(now) > 1 else 0.0
    return max(before * max(1.0, contribution.lr_growth), median)


def _is_outlier(
    contribution: Contribution, in_round: Sequence[Contribution], head: Head, factor: float | None
) -> bool:
    """Return whether the norm of `contribution` is not finite or is unusually large.

    The limit is `factor` times `usual_norm(contribution, in_round, head)`. There is no limit if
    `factor` is None or the usual norm is unknown.
    """
    if contribution.norm is None:
        return True
    return (
        factor is not None
        and 0 < factor * usual_norm(contribution, in_round, head) < contribution.norm
    )


def _clipped(contributions: list[Contribution], fragment: Fragment) -> list[Contribution]:
    """Return the contributions with a clipping factor in place of each tensor's norm.

    Contributions with a non-finite factor are dropped. If clipping is off, nothing changes.
    """
    clips = fragment.plan.clips
    if clips is None or not contributions:
        return contributions
    norms = torch.tensor([each.tensors for each in contributions], dtype=torch.float64)
    factors = clips.factors(norms, norms).tolist()
    return [
        each.model_copy(update={"tensors": row})
        for each, row in zip(contributions, factors, strict=True)
        if all(map(math.isfinite, row))
    ]
