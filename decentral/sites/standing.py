"""Tracks whether a site's work counts, and warns with the reason and a remedy if it does not."""

import logging
import math
import statistics
from collections.abc import Callable, Sequence

from decentral.errors import StorageError
from decentral.records.storage import Damaged
from decentral.sites import Bucket
from decentral.sites.closing import MIN_WAIT_S, usual_norm
from decentral.sites.heartbeats import SiteClock
from decentral.sites.joining import Gone
from decentral.sites.manifests import Closed, Contribution, Head
from decentral.sites.rounds import Round

log = logging.getLogger(__name__)

MISSES_TO_WARN = 3  # consecutive rounds without this site after which it warns
REPEAT_S = 60.0  # minimum time between two such warnings
PAUSE_FACTOR = 2  # a pause exceeds this multiple of a usual step and the transfers of a round
RECENT_STEPS = 9  # steps whose median duration is the usual duration
SKETCH_TOLERANCE = 0.01  # relative distance below which two sketches indicate the same data
SAME_DATA = (
    "The sites {} and {} seem to train on the same batches, which wastes one of them. Loop over"
    " optimizer.batches(loader) with Bucket(..., total_steps=...), or give each site its own data"
    " or seed"
)


class Standing:
    """Tracks whether a site's contributions are accepted and its storage requests succeed.

    `over` holds the quorum and the timeouts, and `warn` receives warnings for the user.

    Attributes:
        trouble: The reason why the site's contributions are persistently not accepted, or None.
        gone: The error message if the run has been removed from the bucket.
        leaving_s: The time at which the site began to wait for its last round.
    """

    # Checkpoints of the simulator store these attributes by name (simulated/stacked.py).
    remembers = (
        *("trouble", "_lost", "_late", "_misses", "_said", "_warned_s"),
        *("_recent_steps_s", "_catch_up_until_s"),
    )

    def __init__(self, over: Bucket, clock: SiteClock, warn: Callable[[str], None]):
        self._over = over
        self._now = clock.now
        self._warn = warn
        self.trouble: str | None = None
        self.gone: str | None = None
        self.leaving_s: float | None = None
        self._lost: dict[int, str] = {}  # by fragment, why the site's work is being discarded
        self._late: str | None = None  # the reason of the last miss
        self._misses: dict[int, int] = {}  # rounds in a row without this site, by fragment
        self._failures: dict[str, tuple[float, str]] = {}  # start time and reason, by job
        self._said: set[str] = set()  # the keys of one-time warnings that have been issued
        self._warned_s = -math.inf
        self._recent_steps_s: list[float] = []  # the durations of the last steps
        self._catch_up_until_s = -math.inf

    # Pauses of the training loop.

    def loop_returned(self, after_s: float, transfers_s: float) -> None:
        """Record that the training loop has returned to the site, and detect a pause.

        Rounds close without a site whose loop evaluates, saves or waits for data. That does not
        show that the site is too slow, so it gets the duration of the pause again to catch up.

        Args:
            after_s: The time since the loop's previous step.
            transfers_s: The time that the site needs to download a round and to upload.
        """
        usual_s = statistics.median_low(self._recent_steps_s or [0.0])
        if after_s > PAUSE_FACTOR * (usual_s + transfers_s):
            self._catch_up_until_s = max(self._catch_up_until_s, self._now() + after_s)
        self._recent_steps_s = [*self._recent_steps_s, after_s][-RECENT_STEPS:]

    @property
    def is_catching_up(self) -> bool:
        """Whether a recent pause of the training loop explains that the site is behind."""
        return self._now() < self._catch_up_until_s

    @property
    def has_outage(self) -> bool:
        """Whether storage requests are failing."""
        return bool(self._failures)

    # Outcomes of closed rounds.

    def counted(self, fragment: int, contribution: Contribution, closed: Closed) -> None:
        """Record that the round `closed` accepted this site's `contribution` for `fragment`.

        Warn if another site in that round appears to train on the same batches.
        """
        self._lost.pop(fragment, None)
        self._misses[fragment] = 0
        self.trouble = None
        for other in closed.counted:
            if other.id != contribution.id and _have_same_data(contribution, other):
                self._warn_once("same", SAME_DATA.format(contribution.site, other.site))

    def missed(self, fragment: int, needs_s: float) -> None:
        """Record that a round of `fragment` closed without this site; warn if that keeps happening.

        The warning quotes `needs_s`, the site's time to download a round, take a step and upload.
        """
        if self.is_catching_up:
            return
        self._misses[fragment] = misses = self._misses.get(fragment, 0) + 1
        self._late = (
            f"its contributions come too late. It needs {needs_s:.1f} s to download a round, take a"
            " step and upload. If any site sets grace_s, remove it, so that rounds wait. Otherwise"
            " use a longer period or a codec"
        )
        if misses >= MISSES_TO_WARN:
            self._warn_repeatedly(f"This site has not counted in {misses} rounds: {self._late}.")

    def left_out(
        self, fragment: int, contribution: Contribution, closed: Closed, head: Head
    ) -> None:
        """Record and warn that round `closed` excluded this site's `contribution` as an outlier.

        `fragment` is the index of the model fragment. `head` holds the norms of the earlier rounds.
        """
        usual = usual_norm(contribution, [*closed.counted, *closed.left_out], head)
        size = (
            "is not finite"
            if contribution.norm is None
            else f"has the norm {contribution.norm:.3g}"
        )
        self._record_discard(
            fragment,
            f"its pseudo-gradient of round {closed.head.number} {size}, and {usual:.3g} is usual,"
            " so it was left out. Look at this site's learning rate, data and GPU. If such steps"
            " are meant, set Bucket(..., outlier_factor=None) at all sites",
            f"outlier {head.number}",
        )

    def not_finite(self, fragment: int, steps: int, number: int) -> None:
        """Record and warn that the local model had NaN or infinite values and was reset.

        This was found in round `number` of model fragment `fragment`, after `steps` local steps.
        """
        self._record_discard(
            fragment,
            f"the model is not finite after {steps} steps. Look at its data, GPU and learning rate",
            f"not finite {number}",
        )

    def jumped(self, fragment: int, number: int, steps: int) -> None:
        """Record and warn that the site lost `steps` local steps by skipping to round `number`.

        A site skips ahead by loading a saved model for `fragment`. Do nothing if `steps` is 0.
        """
        if not steps:
            return
        if self.is_catching_up:
            self._warn_once(
                f"jump {number}",
                f"After a pause, this site has taken the model of round {number} and given up"
                f" {steps} steps.",
            )
        else:
            self._record_discard(
                fragment,
                f"it was far behind, or files were missing, so it has taken the model of round"
                f" {number} and given up {steps} steps. If that happens often, use a longer period"
                " or a codec",
                f"jump {number}",
            )

    def rolled_back(self, number: int, steps: int) -> None:
        """Warn that the run was rolled back to round `number`, which discards `steps` steps."""
        self._misses, self._lost = {}, {}
        self.trouble = None
        self._warn(f"The run has gone back to round {number}. This site gives up {steps} steps.")

    def log_round(self, closed: Closed, site_id: str) -> None:
        """Log a closed round, and warn about excluded sites other than `site_id`."""
        names = ", ".join(each.site for each in closed.counted)
        log.info("Round %d: %s", closed.head.number, names)
        for each in closed.left_out:
            if each.id != site_id:
                self._warn_once(
                    each.id,
                    f"Round {closed.head.number} leaves out {each.site}, whose pseudo-gradient is"
                    " far larger than usual. Look at that site.",
                )

    def _record_discard(self, fragment: int, reason: str, key: str) -> None:
        """Record why the local steps of model fragment `fragment` were discarded.

        Also warn with `reason`, unless a warning with the same `key` was issued before.
        """
        self._lost[fragment] = self.trouble = reason
        self._warn_once(key, f"This site continues from the global model: {reason}.")

    # Outcomes of storage requests.

    def reached(self, job: str) -> None:
        """Record that a storage request succeeded, and clear any failure under the key `job`."""
        self._failures.pop(job, None)
        self.gone = None if job == "run" else self.gone

    def failed(self, job: str, error: StorageError) -> float:
        """Record a failed storage request under the key `job`. Warn at the start of an outage.

        Return the seconds for which the requests of `job` have been failing without a success.
        """
        reason = f"{error}. Check the connection and the keys; new keys are read at each attempt"
        if isinstance(error, Gone):
            reason = self.gone = str(error)
        elif isinstance(error, Damaged):
            reason = (
                f"{error}. Put the file back, or go back to an earlier round: decentral rollback"
            )
        if not self._failures:
            self._warn(f"{reason}. This site trains on, and tries again.")
        since_s, _ = self._failures.get(job, (self._now(), ""))
        self._failures[job] = since_s, reason
        return self._now() - since_s

    def watch(self, rounds: Sequence[Round], periods: int) -> None:
        """Warn if storage failures or a missing quorum have long kept the rounds from closing.

        `periods` is the number of periods trained since a round last accepted this site's steps.
        """
        if (stuck := self._blockage(rounds)) is not None:
            since_s, reason = stuck
            lasted_s = self._now() - since_s
            if lasted_s >= REPEAT_S or (periods >= MISSES_TO_WARN and lasted_s >= MIN_WAIT_S):
                self._warn_repeatedly(
                    f"No work of this site has counted for {lasted_s:.0f} s: {reason}."
                )

    def leave_failure(self, rounds: Sequence[Round], has_open_steps: bool) -> str | None:
        """Return why the last steps of a leaving site cannot enter the outer model.

        Return None if they have entered it, or if waiting longer may still succeed.
        `has_open_steps` says whether the site has steps that are not yet in the outer model.
        """
        assert self.leaving_s is not None, "called only while the site is leaving"
        misses = max(self._misses.values(), default=0)
        if not has_open_steps:
            return next(iter(self._lost.values()), self._late if misses >= MISSES_TO_WARN else None)
        if (stuck := self._blockage(rounds)) is not None:
            since_s, reason = stuck
            wait_s = self._over.patience_s
            if not self._failures and not any(each.has_company for each in rounds if each.lacks):
                wait_s = MIN_WAIT_S if self._over.grace_s is None else self._over.grace_s
            return reason if self._now() > max(since_s, self.leaving_s) + wait_s else None
        has_tried = self._now() > self.leaving_s + self._over.patience_s
        return self._late if misses >= MISSES_TO_WARN and has_tried else None

    def _blockage(self, rounds: Sequence[Round]) -> tuple[float, str] | None:
        """Return (start time, reason) if failed requests or a missing quorum block the `rounds`."""
        if failures := [*self._failures.values()]:
            return min(failures)
        for each in rounds:
            if each.lacks:
                return each.event_s, (
                    f"too few others have contributed to round {each.head.number + 1}, which lacks"
                    f" {each.lacks} of quorum={self._over.quorum}. Start more sites, or lower it"
                )
        return None

    def _warn_repeatedly(self, text: str) -> None:
        """Store `text` as the site's current problem, and warn at most every `REPEAT_S` seconds."""
        self.trouble = text
        if self._now() >= self._warned_s + REPEAT_S:
            self._warned_s = self._now()
            self._warn(text)

    def _warn_once(self, key: str, text: str) -> None:
        if key not in self._said:
            self._said.add(key)
            self._warn(text)


def _have_same_data(contribution: Contribution, other: Contribution) -> bool:
    """Return whether two contributions appear to come from the same training batches."""
    if contribution.first_batch is not None and contribution.first_batch == other.first_batch:
        return True
    if len(contribution.sketch) != len(other.sketch):
        return False
    return math.dist(contribution.sketch, other.sketch) < SKETCH_TOLERANCE * math.hypot(
        *contribution.sketch
    )
