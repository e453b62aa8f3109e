"""When a round closes, and who counts. Each site that has contributed may close it."""

import math
import statistics
from collections.abc import Sequence

import torch

from decentral.sites import Bucket
from decentral.sites.fragment import Fragment
from decentral.sites.manifests import Closed, Contribution, Head, Heartbeat
from decentral.sites.transfers import fits

RECENT = 10  # rounds with which a pseudo-gradient is compared
MIN_WAIT_S = 10.0  # for a site that is alive, beside what it has measured


def wait_s(over: Bucket, heartbeat: Heartbeat, has_begun: bool) -> float:
    """How long a round with a quorum waits for a living site, which may have begun to upload."""
    if has_begun:
        return max(over.patience_s, over.grace_s or 0)
    if over.grace_s is not None:
        return over.grace_s
    return min(over.patience_s, MIN_WAIT_S + 2 * heartbeat.needs_s)


def merges(sites: int, message: int, mean: int) -> bool:
    """Whether one site writes the mean for the others, who then wait for one more transfer.

    It does if that saves a third of the bytes that all read: from four sites on, without a codec.
    """
    return sites * (sites - 1) * message > 1.5 * ((sites - 1) * message + sites * mean)


def closed_round(
    head: Head,
    closer: str,
    contributions: Sequence[Contribution],
    fragment: Fragment,
    outlier_factor: float | None,
) -> Closed:
    """The round after `head`, with these contributions."""
    sound = [each for each in contributions if each.after == head.closer and fits(each, fragment)]
    sound.sort(key=lambda each: (each.site, each.id))
    usual = [each for each in sound if not _is_outlier(each, sound, head, outlier_factor)]
    counted = _clipped(usual, fragment)
    recent, ids = head.recent, {each.id for each in counted}
    if counted:
        middle = sorted(counted, key=lambda each: each.norm or 0.0)[(len(counted) - 1) // 2]
        recent = [*recent, (middle.norm or 0.0, middle.steps)][-RECENT:]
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
    left_out = [each for each in sound if each.id not in ids]
    return Closed(after=head.closer, head=new, counted=counted, left_out=left_out, mergers=mergers)


def usual_norm(each: Contribution, of_round: Sequence[Contribution], head: Head) -> float:
    """The largest norm that is usual for so many steps; 0 if nothing is known.

    That is the largest of recent rounds, or the median of this one: if most sites make larger steps
    than before, they are right. A site whose own schedule has raised its learning rate is too.
    """

    def for_steps(norm: float, steps: int) -> float:
        return norm * max(1.0, each.steps / steps)

    before = max((for_steps(*pair) for pair in head.recent), default=0.0)
    now = [for_steps(other.norm, other.steps) for other in of_round if other.norm]
    median = statistics.median_low(now) if len(now) > 1 else 0.0
    return max(before * max(1.0, each.lr_growth), median)


def _is_outlier(
    each: Contribution, of_round: Sequence[Contribution], head: Head, factor: float | None
) -> bool:
    if each.norm is None:
        return True
    return factor is not None and 0 < factor * usual_norm(each, of_round, head) < each.norm


def _clipped(contributions: list[Contribution], fragment: Fragment) -> list[Contribution]:
    """With the factor of each tensor in place of its norm, and without those that are broken."""
    clips = fragment.plan.clips
    if clips is None or not contributions:
        return contributions
    norms = torch.tensor([each.tensors for each in contributions], dtype=torch.float64)
    factors = clips.factors(norms, norms).tolist()
    return [
        each.model_copy(update={"tensors": own})
        for each, own in zip(contributions, factors, strict=True)
        if all(map(math.isfinite, own))
    ]
