"""Whether a site's work counts. If not, the site says why and what to do, and repeats that."""

import logging
import math
from collections.abc import Callable, Sequence

from decentral.records.storage import StorageError
from decentral.sites import Bucket
from decentral.sites.closing import MIN_WAIT_S, usual_norm
from decentral.sites.files import Damaged
from decentral.sites.heartbeats import Clock
from decentral.sites.joining import Gone
from decentral.sites.manifests import Closed, Contribution, Head
from decentral.sites.rounds import Round

log = logging.getLogger(__name__)

ROUNDS = 3  # without this site, after which it warns
REPEAT_S = 60.0  # between two such warnings
NEAR = 0.01  # two pseudo-gradients are the same if their sketches differ by this share
SAME = (
    "The sites {} and {} seem to train on the same batches, which wastes one of them. Loop over"
    " optimizer.batches(loader) with Bucket(..., total_steps=...), or give each site its own data"
    " or seed"
)


class Standing:
    """Follows what becomes of a site's contributions.

    trouble: why the site does not count at present, if that has lasted.
    gone: says so if the run has been removed from the bucket.
    leaving_s: since when the site waits for its last round.
    """

    remembers = "trouble", "_lost", "_late", "_misses", "_said", "_warned_s"

    def __init__(self, over: Bucket, clock: Clock, warn: Callable[[str], None]):
        self._over, self._now, self._warn = over, clock.now, warn
        self.trouble: str | None = None
        self.gone: str | None = None
        self.leaving_s: float | None = None
        self._lost: dict[int, str] = {}  # why work was given up, until that fragment counts again
        self._late: str | None = None  # the reason of the last miss
        self._misses: dict[int, int] = {}  # rounds in a row without this site, by fragment
        self._failures: dict[str, tuple[float, str]] = {}  # since when and why, by what failed
        self._said: set[str] = set()  # warnings that come once
        self._warned_s = -math.inf

    # What closed rounds say.

    def counted(self, fragment: int, own: Contribution, closed: Closed) -> None:
        self._lost.pop(fragment, None)
        self._misses[fragment], self.trouble = 0, None
        for other in closed.counted:
            if other.id != own.id and _have_same_data(own, other):
                self._once("same", SAME.format(own.site, other.site))

    def missed(self, fragment: int, needs_s: float) -> None:
        """A round was closed before this site's contribution was there."""
        self._misses[fragment] = misses = self._misses.get(fragment, 0) + 1
        self._late = (
            f"its contributions come too late. It needs {needs_s:.1f} s to download a round, take a"
            " step and upload. Remove grace_s at all sites, so that rounds wait for it, or use a"
            " longer period or a codec"
        )
        if misses >= ROUNDS:
            self._complain(f"This site has not counted in {misses} rounds: {self._late}.")

    def left_out(self, fragment: int, own: Contribution, closed: Closed, head: Head) -> None:
        usual = usual_norm(own, [*closed.counted, *closed.left_out], head)
        size = "is not finite" if own.norm is None else f"has the norm {own.norm:.3g}"
        self._lose(
            fragment,
            f"its pseudo-gradient of round {closed.head.number} {size}, and {usual:.3g} is usual,"
            " so it was left out. Look at this site's learning rate, data and GPU. If such steps"
            " are meant, set Bucket(..., outlier_factor=None) at all sites",
            f"outlier {head.number}",
        )

    def not_finite(self, fragment: int, steps: int, number: int) -> None:
        self._lose(
            fragment,
            f"the model is not finite after {steps} steps. Look at its data, GPU and learning rate",
            f"not finite {number}",
        )

    def jumped(self, fragment: int, number: int, steps: int) -> None:
        """The site has taken the saved model before the round `number`, and given up its steps."""
        if steps:
            self._lose(
                fragment,
                f"it was far behind, or files were missing, so it has taken the model of round"
                f" {number} and given up {steps} steps. If that happens often, use a longer period"
                " or a codec",
                f"jump {number}",
            )

    def rolled_back(self, number: int, steps: int) -> None:
        self._misses, self._lost, self.trouble = {}, {}, None
        self._warn(f"The run has gone back to round {number}. This site gives up {steps} steps.")

    def saw(self, closed: Closed, own: str) -> None:
        names = ", ".join(each.site for each in closed.counted)
        log.info("Round %d: %s", closed.head.number, names)
        for each in closed.left_out:
            if each.id != own:
                told = (
                    f"Round {closed.head.number} leaves out {each.site}, whose pseudo-gradient is"
                )
                self._once(each.id, f"{told} far larger than usual. Look at that site.")

    def _lose(self, fragment: int, why: str, key: str) -> None:
        self._lost[fragment] = self.trouble = why
        self._once(key, f"This site goes on from the common model: {why}.")

    # What requests say.

    def reached(self, what: str) -> None:
        self._failures.pop(what, None)
        self.gone = None if what == "run" else self.gone

    def failed(self, what: str, error: StorageError) -> float:
        """A request has failed. Returns for how many seconds such ones have."""
        why = f"{error}. Check the connection and the keys; new keys are read at each attempt"
        if isinstance(error, Gone):
            why = self.gone = str(error)
        elif isinstance(error, Damaged):
            why = f"{error}. Put the file back, or go back to an earlier round: decentral rollback"
        if not self._failures:
            self._warn(f"{why}. This site trains on, and tries again.")
        since_s, _ = self._failures.get(what, (self._now(), ""))
        self._failures[what] = since_s, why
        return self._now() - since_s

    def watch(self, rounds: Sequence[Round], periods: int) -> None:
        """Warn if no round can close. periods: that the site has trained since it last counted."""
        if (stuck := self._stuck(rounds)) is not None:
            since_s, why = stuck
            lasted_s = self._now() - since_s
            if lasted_s >= REPEAT_S or (periods >= ROUNDS and lasted_s >= MIN_WAIT_S):
                self._complain(f"No work of this site has counted for {lasted_s:.0f} s: {why}.")

    def hopeless(self, rounds: Sequence[Round], has_open_steps: bool) -> str | None:
        """Why the work of a leaving site is not in the outer model, unless it still may get in."""
        assert self.leaving_s is not None, "it is leaving"
        misses = max(self._misses.values(), default=0)
        if not has_open_steps:
            return next(iter(self._lost.values()), self._late if misses >= ROUNDS else None)
        if (stuck := self._stuck(rounds)) is not None:
            since_s, why = stuck
            wait_s = self._over.patience_s
            if not self._failures and not any(each.has_company for each in rounds if each.lacks):
                wait_s = MIN_WAIT_S if self._over.grace_s is None else self._over.grace_s
            return why if self._now() > max(since_s, self.leaving_s) + wait_s else None
        has_tried = self._now() > self.leaving_s + self._over.patience_s
        return self._late if misses >= ROUNDS and has_tried else None

    def _stuck(self, rounds: Sequence[Round]) -> tuple[float, str] | None:
        """Since when and why this site's rounds cannot close."""
        if failures := [*self._failures.values()]:
            return min(failures)
        for each in rounds:
            if each.lacks:
                return each.event_s, (
                    f"too few others have contributed to round {each.head.number + 1}, which lacks"
                    f" {each.lacks} of quorum={self._over.quorum}. Start more sites, or lower it"
                )
        return None

    def _complain(self, text: str) -> None:
        self.trouble = text
        if self._now() >= self._warned_s + REPEAT_S:
            self._warned_s = self._now()
            self._warn(text)

    def _once(self, key: str, text: str) -> None:
        if key not in self._said:
            self._said.add(key)
            self._warn(text)


def _have_same_data(own: Contribution, other: Contribution) -> bool:
    if own.first_batch is not None and own.first_batch == other.first_batch:
        return True
    if len(own.sketch) != len(other.sketch):
        return False
    return math.dist(own.sketch, other.sketch) < NEAR * math.hypot(*own.sketch)
