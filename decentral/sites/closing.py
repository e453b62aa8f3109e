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
    """Return the seconds that a round with a quorum waits for a live site.

    `has_begun` is whether that site has begun to upload.
    """
    if has_begun:
        return max(over.patience_s, over.grace_s or 0)
    if over.grace_s is not None:
        return over.grace_s
    return min(over.patience_s, MIN_WAIT_S + 2 * heartbeat.needs_s)


def merges(sites: int, message: int, mean: int) -> bool:
    """Return whether one site should upload the mean so that the other sites download only that.

    Merging delays the round by one transfer, so it must save a third of all downloaded bytes.
    Without a
    codec, that is the case from four sites on.

    Args:
        sites: The number of counted contributions.
        message: The bytes of one encoded pseudo-gradient.
        mean: The bytes of the mean.
    """
    return sites * (sites - 1) * message > 1.5 * ((sites - 1) * message + sites * mean)


def closed_round(
    head: Head,
    closer: str,
    contributions: Sequence[Contribution],
    fragment: Fragment,
    outlier_factor: float | None,
) -> Closed:
    """Build the manifest that closes the round at `head`, excluding invalid contributions.

    Args:
        head: The position of the fragment before the round.
        closer: The id of the site that closes the round.
        contributions: The contributions that have been uploaded.
        fragment: The fragment that the round updates.
        outlier_factor: See `Bucket`.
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

    The reference is the largest norm of recent rounds or the median of this round, whichever is
    larger,
    scaled up for a contribution with more steps. Larger updates are thus accepted if most sites
    make
    them, or if the site's schedule has raised its learning rate.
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
    """Return whether the norm of `contribution` is not finite or exceeds `factor` x the usual."""
    if contribution.norm is None:
        return True
    return (
        factor is not None
        and 0 < factor * usual_norm(contribution, in_round, head) < contribution.norm
    )


def _clipped(contributions: list[Contribution], fragment: Fragment) -> list[Contribution]:
    """Replace tensor norms by clipping factors; drop contributions with a non-finite factor."""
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
