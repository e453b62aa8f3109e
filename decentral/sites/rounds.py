"""The storage requests that take one fragment of a site's model through its rounds.

The phases of a round:

    look -> fetch -> merge -> publish -> hand over -> (the site applies the round) -> look
               |---> read_mean --------------^
               '---> jump -------------------'

Each call of `advance` makes a few requests and returns. If a request fails, the call is repeated
later. The training loop only sets `Round.offer` and reads `Round.arrived`.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from decentral.errors import StorageError
from decentral.records.storage import Damaged
from decentral.sites import Bucket, closing, history
from decentral.sites.buffers import SharedBuffers
from decentral.sites.files import FragmentFiles, create
from decentral.sites.fragment import Fragment
from decentral.sites.heartbeats import Roster, SiteClock
from decentral.sites.manifests import Closed, Head
from decentral.sites.transfers import Copying, Merging, Sending

MIN_JUMP_ROUNDS = 5  # a site this far behind downloads a saved model instead of each round
MAX_PAUSE_S = 2.0  # between two polls for a file
MAX_LISTING_S = 15.0  # between two listings of the contributions


@dataclass
class Arrived:
    """A downloaded result for the site to apply: a round's mean, or a complete outer model.

    Attributes:
        closed: The closed round.
        head: The position of the fragment once the result is applied.
        mean: The mean pseudo-gradient, or None if no contribution counted.
        state: The state of the outer optimizer including phi, if a saved model was downloaded.
    """

    closed: Closed
    head: Head
    mean: Tensor | None = None
    state: dict[str, Tensor] | None = None


@dataclass
class Round:
    """A site's state for the current round of a fragment. Times are on the site's clock.

    Checkpoints of the simulator store the fields by name (simulated/stacked.py).
    """

    head: Head
    event_s: float  # when the round last made progress
    phase: str = "look"
    offer: Sending | None = None  # this site's contribution
    offered_s: float | None = None  # when its upload began
    has_written: bool = False  # whether its upload is complete
    is_ready: bool = False  # whether the quorum is reached, so that all sites should contribute
    lacks: int = 0  # the number of contributions missing from the quorum
    has_company: bool = True  # whether another site is alive while contributions are missing
    quorum_s: float | None = None  # when this site saw the quorum
    looked_s: float = -math.inf  # when the bucket was last polled
    list_s: float = 0.0  # when to check next whether the round can be closed
    closed: Closed | None = None
    closed_s: float = 0.0  # when this site saw that the round is closed
    merging: Merging | None = None
    copying: Copying | None = None
    coming: Arrived | None = None  # the result, while transfers are in progress
    arrived: Arrived | None = None  # the result, once the site can apply it

    @property
    def is_open(self) -> bool:
        """Whether the site has polled the bucket for this round, and has not found it closed."""
        return self.looked_s > -math.inf and self.closed is None


class Rounds:
    """Makes the storage requests of one site for the rounds of one model fragment.

    The site with this `id` starts from `head`.

    Attributes:
        now: The current round.
        saving: The upload of the outer model for joining sites, while it is in progress.
        buffers: The common buffers, if this is fragment 0 of a site whose model has any.
        is_leaving: Whether the site has stopped training until the current round closes.
        may_remove: Whether the site removes old files.
        upload_s: The duration of the last upload.
        download_s: The duration of the last download.
    """

    remembers = "now", "saving", "upload_s", "download_s"

    def __init__(
        self,
        files: FragmentFiles,
        fragment: Fragment,
        head: Head,
        id: str,
        over: Bucket,
        roster: Roster,
        clock: SiteClock,
    ):
        self.files = files
        self.fragment = fragment
        self._id = id
        self._over = over
        self._roster = roster
        self._time = clock.now
        self.now = Round(head, clock.now())
        self.saving: Copying | None = None
        self.buffers: SharedBuffers | None = None
        self.is_leaving = False
        self.may_remove = True
        self.upload_s = self.download_s = 0.0

    def begin(self, arrived: Arrived) -> None:
        """Begin the next round, once the site has applied the previous round's result `arrived`.

        If it is this site's turn to save the outer model in the bucket, queue that upload.
        """
        closed, head = arrived.closed, arrived.head
        saver = min(closed.counted, key=lambda each: each.needs_s).id if closed.counted else None
        is_due = arrived.state is None and head.number % history.SAVE_EVERY == 0
        if is_due and (saver or head.closer) == self._id:
            folder = history.state_folder(head, self._id)
            self.saving = history.model_upload(self.files, self.fragment, folder)
        self.now = Round(head, self._time())

    def due_s(self, idle_backoff: int = 1) -> float:
        """Return the time on the site's clock at which to call `advance` next.

        The result is -inf if there is work now, and inf while a result waits for the training loop.
        `idle_backoff` multiplies the polling interval while the round has no quorum.
        """
        now = self.now
        if now.arrived is not None:
            return math.inf
        if self.saving is not None or self._is_uploading or now.phase not in ("look", "fetch"):
            return -math.inf
        pause = min(max((now.looked_s - now.event_s) / 10, 0.01), MAX_PAUSE_S)
        if now.has_written and now.phase == "look":
            return min(now.looked_s + pause, now.list_s)
        if self._over.grace_s:
            pause = min(pause, max(self._over.grace_s / 4, 0.25))
        return now.looked_s + pause * (1 if now.is_ready else idle_backoff)

    def advance(self) -> None:
        """Make the next few storage requests of the current round, or of a pending model upload.

        Raise StorageError if a request fails or a file is damaged.
        """
        phases: dict[str, Callable[[], None]] = {
            "look": self._look,
            "fetch": self._fetch,
            "merge": self._merge,
            "publish": self._publish,
            "read_mean": self._read_mean,
            "jump": self._jump,
            "hand over": self._hand_over,
        }
        is_stale = self._time() >= self.now.looked_s + MAX_PAUSE_S
        if self.saving is not None and not (self._is_uploading or (self._is_polling and is_stale)):
            self.save()
        else:
            phases[self.now.phase]()

    @property
    def _is_polling(self) -> bool:
        """Whether the site is still waiting for the current round to close."""
        return self.now.phase == "look"

    @property
    def _is_uploading(self) -> bool:
        """Whether the site has a contribution to the open round that is not fully uploaded."""
        return self._is_polling and self.now.offer is not None and not self.now.has_written

    def _look(self) -> None:
        """Poll the bucket for the current round, and enter the download phase if it is closed.

        While the round is open, continue any upload of this site's contribution. Once that upload
        is complete, try to close the round.
        """
        now, files, number = self.now, self.files, self.now.head.number
        if not (now.is_ready or now.offer is not None) and files.is_ready(number):
            now.is_ready = True
            now.event_s = self._time()
        closed = files.closed(number) if now.is_ready or now.offer is not None else None
        if closed is None and self._is_uploading:
            self._upload()
        elif closed is None and now.has_written and self._time() >= now.list_s:
            closed = self._try_to_close()
        if closed is None:
            now.looked_s = self._time()
        else:
            now.closed = closed
            now.closed_s = now.event_s = self._time()
            now.phase = "fetch"
            now.looked_s = -math.inf
            now.lacks = 0

    def _upload(self) -> None:
        """Upload the next pieces of this site's contribution, and finally its manifest."""
        now, files, number, offer = self.now, self.files, self.now.head.number, self.now.offer
        assert offer is not None, "called only while a contribution is pending"
        if now.offered_s is None:
            began = self._time()
            files.announce(number, self._id)
            if self._over.quorum == 1:
                self._mark_ready()
            now.offered_s = began
        if not offer.is_done(self.fragment):
            offer.step(files.store, self.fragment)
            return
        if self.buffers is not None:
            self.buffers.upload(offer.folder)
        files.submit(number, offer.manifest(self.fragment))
        now.has_written = True
        now.event_s, now.list_s = self._time(), self._time()
        self.upload_s = now.event_s - now.offered_s

    def _mark_ready(self) -> None:
        """Record in the bucket that the round has its quorum."""
        if not self.now.is_ready:
            self.files.make_ready(self.now.head.number)
            self.now.is_ready = True

    def _try_to_close(self) -> Closed | None:
        """Close the round if it has its quorum and no live site must still be waited for.

        Return the manifest of the closed round, or None if the round stays open.
        """
        now, files, number = self.now, self.files, self.now.head.number
        written, begun = files.senders(number)
        time = self._time()
        now.list_s = time + min(max((time - now.event_s) / 2, 0.25), MAX_LISTING_S)
        now.lacks = self._missing_contributions(written)
        if now.lacks:
            return None
        self._mark_ready()
        now.quorum_s = time if now.quorum_s is None else now.quorum_s
        until = self._awaited_until(written, begun)
        if until is not None:
            now.list_s = min(now.list_s, until)
            return None
        contributions = files.contributions(number, written)
        factor = self._over.outlier_factor
        closed = closing.closed_round(now.head, self._id, contributions, self.fragment, factor)
        return files.close(number, closed)

    def _missing_contributions(self, written: list[str]) -> int:
        """Return how many more contributions the round needs to reach its quorum.

        `written` holds the ids of the sites that have finished uploading. If this site is leaving
        and no further live site could contribute, sites that have ended count towards the quorum.
        """
        lacks = self._over.quorum - len(written)
        if lacks > 0 and self.is_leaving:
            others = [site for site in self._roster.files.ids() if site not in written]
            self.now.has_company = any(map(self._roster.living, others))
            heartbeats = map(self._roster.heartbeat, others)
            if not self.now.has_company:
                lacks -= sum(each is not None and each.has_ended for each in heartbeats)
        return max(0, lacks)

    def _awaited_until(self, written: list[str], begun: list[str]) -> float | None:
        """Return until when the round waits for a late live site, or None if it can close now.

        `written` and `begun` hold the ids of the sites that have finished and begun uploading.
        """
        since = self.now.quorum_s
        over = self._over
        assert since is not None, "called only once the round has its quorum"
        is_over = over.grace_s is not None and self._time() >= since + over.grace_s
        for site in begun if is_over else sorted({*self._roster.files.ids(), *begun}):
            if site in written:
                continue
            if site in begun:
                self._roster.wake(site)
            if (heartbeat := self._roster.living(site)) is not None:
                until = since + closing.wait_s(over, heartbeat, site in begun)
                if self._time() < until:
                    return until
        return None

    def _fetch(self) -> None:
        """Choose how to obtain the result of the closed round, and enter that phase.

        The site downloads either all pseudo-gradients, or their mean, or a complete saved model.
        """
        now, files, closed = self.now, self.files, self._closed
        number = now.head.number
        counts = any(each.id == self._id for each in closed.counted)
        if not counts:
            self.fragment.forget_sent()
        if closed.model is not None:
            now.copying = history.model_download(files, self.fragment, closed.model)
            now.coming, now.phase = Arrived(closed, closed.head), "jump"
        elif closed.after != now.head.closer:
            error = Damaged(f"{files.round(number)} does not follow the round before")
            self._skip_damaged_round(number, error)
        elif (
            not counts
            and files.is_ready(number + MIN_JUMP_ROUNDS)
            and self._begin_jump(number + MIN_JUMP_ROUNDS)
        ):
            return
        elif not closed.counted:
            now.coming, now.phase = Arrived(closed, closed.head), "hand over"
        elif not closed.mergers or not self._awaits_mean():
            self._begin_merging()
        now.looked_s = self._time()

    def _awaits_mean(self) -> bool:
        """Return whether to rely on another site to upload the round's mean pseudo-gradient.

        If the mean is in the bucket, start its download and return True. Otherwise return True
        while a site responsible for the upload is alive, for at most `patience_s` seconds.
        """
        now, mergers = self.now, self._closed.mergers
        try:
            now.copying = history.mean_download(self.files, self.fragment, self._closed)
        except Damaged:
            return False
        if now.copying is not None:
            now.phase = "read_mean"
            return True
        before = mergers[: mergers.index(self._id)] if self._id in mergers else mergers
        waited_s = self._time() - now.closed_s
        return waited_s < self._over.patience_s and any(map(self._roster.living, before))

    def _begin_merging(self) -> None:
        now = self.now
        now.copying = None
        now.merging = Merging(self._closed, self.fragment.empty_sum(), self._id)
        now.phase = "merge"

    def _merge(self) -> None:
        """Download the next pieces of the pseudo-gradients, and add them to the mean."""
        now, closed = self.now, self._closed
        assert now.merging is not None, "set when the phase began"
        try:
            mean = now.merging.step(self.files, self.fragment)
        except Damaged as error:
            self._skip_damaged_round(now.head.number, error)
            return
        if mean is None:
            return
        now.merging = None
        now.coming = Arrived(closed, closed.head, mean)
        now.phase = "hand over"
        if self._id in closed.mergers:
            folder = f"{self.files.work(now.head.number)}/{self._id}"
            now.copying = Copying({"mean": mean}, folder, self.fragment.pieces[0].stop)
            now.phase = "publish"

    def _publish(self) -> None:
        """Upload the next pieces of the mean pseudo-gradient, and finally its manifest."""
        now, store = self.now, self.files.store
        assert now.copying is not None, "set when the phase began"
        if now.copying.upload(store):
            saved = history.manifest_of(now.copying, self._closed.head)
            create(store, f"{self.files.work(now.head.number)}/mean.json", saved)
            now.phase = "hand over"

    def _read_mean(self) -> None:
        """Download the next pieces of the mean that another site has uploaded."""
        now, closed = self.now, self._closed
        assert now.copying is not None, "set when the phase began"
        try:
            if now.copying.download(self.files.store):
                now.coming = Arrived(closed, closed.head, now.copying.tensors["mean"])
                now.phase = "hand over"
        except Damaged:  # the mean can be computed from the pseudo-gradients instead
            self._begin_merging()

    def _skip_damaged_round(self, number: int, error: Damaged) -> None:
        """Download a model that was saved after round `number`; raise `error` if there is none."""
        self.now.merging = self.now.copying = None
        self.now.phase = "fetch"
        if not self._begin_jump(number + 1):
            raise error

    def _begin_jump(self, min_round: int) -> bool:
        """Start downloading the newest saved model, to skip the rounds before it.

        Return False, and do nothing, if no model is saved for round `min_round` or later.
        """
        now, newest = self.now, max(self.files.models(), default=-1)
        if newest < min_round:
            return False
        saved = self.files.model(newest)
        now.copying = history.model_download(self.files, self.fragment, saved)
        now.coming, now.phase = Arrived(self._closed, saved.head), "jump"
        return True

    def _jump(self) -> None:
        """Download the next pieces of the saved model that replaces this site's outer model.

        If the saved model is damaged, switch to a newer one, or raise Damaged if there is none.
        """
        now = self.now
        assert now.copying is not None, "set when the phase began"
        assert now.coming is not None, "set when the phase began"
        try:
            if now.copying.download(self.files.store):
                now.coming.state, now.phase = now.copying.tensors, "hand over"
        except Damaged as error:
            self._skip_damaged_round(now.coming.head.number, error)

    def _hand_over(self) -> None:
        """Pass the round's downloaded result to the training loop, by setting `now.arrived`."""
        now = self.now
        assert now.coming is not None, "set when the phase began"
        if self.buffers is not None and now.coming.state is not None:
            self.buffers.restore(now.coming.head.number)
        elif self.buffers is not None:
            self.buffers.average(self._closed)
        self.download_s = self._time() - now.closed_s
        now.copying = None
        now.arrived, now.coming = now.coming, None

    def save(self) -> None:
        """Upload the next pieces of the outer model. After the last piece, remove old files."""
        assert self.saving is not None, "called only while a model is being saved"
        if self.buffers is not None and not self.saving.done:
            self.buffers.save(self.saving.folder)
        if self.saving.upload(self.files.store):
            history.commit_model(self.files, history.manifest_of(self.saving, self.now.head))
            self.saving = None
            with suppress(StorageError):  # the next site that saves will remove them
                if self.may_remove:
                    history.remove_old(self.files)
                    self._roster.remove_forgotten()

    @property
    def _closed(self) -> Closed:
        """The manifest of the current round, which must already be closed."""
        assert self.now.closed is not None, "the round is closed"
        return self.now.closed
