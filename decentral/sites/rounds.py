"""Takes one fragment of a site's model through its rounds, as far as that needs the bucket.

    look -> fetch -> merge -> publish -> hand over -> (the site takes it) -> look
               |---> read_mean --------------^
               '---> jump -------------------'

Each call of `advance` makes a few requests and returns. If one fails, the same call is made again
later. The training loop only sets `offer`, and takes `arrived`.
"""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from torch import Tensor

from decentral.records.storage import StorageError
from decentral.sites import Bucket, closing, history
from decentral.sites.files import Damaged, FragmentFiles, create
from decentral.sites.fragment import Fragment
from decentral.sites.heartbeats import Clock, Roster
from decentral.sites.manifests import Closed, Head
from decentral.sites.transfers import Copying, Merging, Sending

BEHIND = 5  # rounds, from which on a site takes a saved model in place of the rounds
MAX_PAUSE_S, MAX_LISTING_S = 2.0, 15.0  # between two requests for a file, and two listings


@dataclass
class Arrived:
    """What the site is to take: a closed round with its mean, or a whole outer model.

    head: after it. mean: None if nobody counts. state: of the outer optimizer, with phi.
    """

    closed: Closed
    head: Head
    mean: Tensor | None = None
    state: dict[str, Tensor] | None = None


@dataclass
class Round:
    """What a site knows of the round that a fragment is in. Times are those of its clock."""

    head: Head
    event_s: float  # when something last happened
    phase: str = "look"
    offer: Sending | None = None  # the site's own contribution
    offered_s: float | None = None  # when its upload began
    has_written: bool = False
    is_ready: bool = False  # whether the quorum is there, so that all should contribute
    lacks: int = 0  # contributions, for the quorum
    has_company: bool = True  # whether another site lives, while it lacks some
    quorum_s: float | None = None
    looked_s: float = -math.inf
    list_s: float = 0.0  # when to look next whether it can be closed
    closed: Closed | None = None
    closed_s: float = 0.0
    merging: Merging | None = None
    copying: Copying | None = None
    coming: Arrived | None = None
    arrived: Arrived | None = None


class Rounds:
    """The rounds of one fragment at the site `id`.

    is_leaving: whether the site trains no more until this round is closed.
    may_remove: whether it removes old files.
    upload_s, download_s: how long the last ones took.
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
        clock: Clock,
    ):
        self.files, self.fragment, self._id, self._over = files, fragment, id, over
        self._roster, self._time = roster, clock.now
        self.now = Round(head, clock.now())
        self.saving: Copying | None = None  # the outer model, for sites that join
        self.is_leaving, self.may_remove = False, True
        self.upload_s = self.download_s = 0.0

    def begin(self, arrived: Arrived) -> None:
        """Go on to the next round. The site has taken this one."""
        closed, head = arrived.closed, arrived.head
        saver = min(closed.counted, key=lambda each: each.needs_s).id if closed.counted else None
        is_due = arrived.state is None and head.number % history.SAVE_EVERY == 0
        if is_due and (saver or head.closer) == self._id:
            folder = history.state_folder(head, self._id)
            self.saving = history.model_upload(self.files, self.fragment, folder)
        self.now = Round(head, self._time())

    def due_s(self, rarely: int = 1) -> float:
        """When `advance` has something to do. rarely: look so many times as seldom while idle."""
        now = self.now
        if now.arrived is not None:
            return math.inf
        if self.saving is not None or self._uploads or now.phase not in ("look", "fetch"):
            return -math.inf
        pause = min(max((now.looked_s - now.event_s) / 10, 0.01), MAX_PAUSE_S)
        if now.has_written and now.phase == "look":
            return min(now.looked_s + pause, now.list_s)
        if self._over.grace_s:
            pause = min(pause, max(self._over.grace_s / 4, 0.25))
        return now.looked_s + pause * (1 if now.is_ready else rarely)

    def advance(self) -> None:
        """Take the next step. Raises StorageError if a request fails, or if files are damaged."""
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
        if self.saving is not None and not (self._uploads or (self._looks and is_stale)):
            self.save()
        else:
            phases[self.now.phase]()

    @property
    def _looks(self) -> bool:
        return self.now.phase == "look"

    @property
    def _uploads(self) -> bool:
        return self._looks and self.now.offer is not None and not self.now.has_written

    def _look(self) -> None:
        """See whether the round is closed. If not, contribute to it, or try to close it."""
        now, files, number = self.now, self.files, self.now.head.number
        if not (now.is_ready or now.offer is not None) and files.is_ready(number):
            now.is_ready, now.event_s = True, self._time()
        closed = files.closed(number) if now.is_ready or now.offer is not None else None
        if closed is None and self._uploads:
            self._upload()
        elif closed is None and now.has_written and self._time() >= now.list_s:
            closed = self._try_to_close()
        now.looked_s = self._time()
        if closed is not None:
            now.closed, now.closed_s, now.event_s = closed, now.looked_s, now.looked_s
            now.phase, now.looked_s, now.lacks = "fetch", -math.inf, 0

    def _upload(self) -> None:
        now, files, number, offer = self.now, self.files, self.now.head.number, self.now.offer
        assert offer is not None, "it uploads"
        if now.offered_s is None:
            began = self._time()
            files.announce(number, self._id)
            if self._over.quorum == 1:
                self._make_ready()
            now.offered_s = began
        if not offer.is_done(self.fragment):
            offer.step(files.store, self.fragment)
            return
        files.submit(number, offer.manifest(self.fragment))
        now.has_written, now.event_s, now.list_s = True, self._time(), self._time()
        self.upload_s = now.event_s - now.offered_s

    def _make_ready(self) -> None:
        if not self.now.is_ready:
            self.files.make_ready(self.now.head.number)
            self.now.is_ready = True

    def _try_to_close(self) -> Closed | None:
        now, files, number = self.now, self.files, self.now.head.number
        written, begun = files.senders(number)
        time = self._time()
        now.list_s = time + min(max((time - now.event_s) / 2, 0.25), MAX_LISTING_S)
        now.lacks = self._lacks(written)
        if now.lacks:
            return None
        self._make_ready()
        now.quorum_s = time if now.quorum_s is None else now.quorum_s
        until = self._awaited_until(written, begun)
        if until is not None:
            now.list_s = min(now.list_s, until)
            return None
        contributions, factor = files.contributions(number, written), self._over.outlier_factor
        closed = closing.closed_round(now.head, self._id, contributions, self.fragment, factor)
        return files.close(number, closed)

    def _lacks(self, written: list[str]) -> int:
        """Contributions for the quorum. For a site's last steps, those count that have ended."""
        lacks = self._over.quorum - len(written)
        if lacks > 0 and self.is_leaving:
            others = [site for site in self._roster.files.ids() if site not in written]
            self.now.has_company = any(map(self._roster.living, others))
            heartbeats = map(self._roster.heartbeat, others)
            if not self.now.has_company:
                lacks -= sum(each is not None and each.has_ended for each in heartbeats)
        return max(0, lacks)

    def _awaited_until(self, written: list[str], begun: list[str]) -> float | None:
        """Until when the round waits for a site that is alive; None if it waits for none."""
        since, over = self.now.quorum_s, self._over
        assert since is not None, "it has its quorum"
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
        """Choose how to get the result of the closed round."""
        now, files, closed = self.now, self.files, self._closed
        number = now.head.number
        counts = any(each.id == self._id for each in closed.counted)
        if not counts:
            self.fragment.forget_sent()
        if closed.model is not None:
            now.copying = history.model_download(files, self.fragment, closed.model)
            now.coming, now.phase = Arrived(closed, closed.head), "jump"
        elif closed.after != now.head.closer:
            self._give_up(Damaged(f"{files.round(number)} does not follow the round before"))
        elif not counts and files.is_ready(number + BEHIND) and self._begin_jump(number + BEHIND):
            return
        elif not closed.counted:
            now.coming, now.phase = Arrived(closed, closed.head), "hand over"
        elif not closed.mergers or not self._awaits_mean():
            self._begin_merging()
        now.looked_s = self._time()

    def _awaits_mean(self) -> bool:
        """Whether another site has written the mean, or still may."""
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
        now.merging, now.phase = Merging(self._closed, self.fragment.empty_sum(), self._id), "merge"

    def _merge(self) -> None:
        now, closed = self.now, self._closed
        assert now.merging is not None, "it merges"
        try:
            mean = now.merging.step(self.files, self.fragment)
        except Damaged as error:
            self._give_up(error)
            return
        if mean is None:
            return
        now.merging, now.coming, now.phase = None, Arrived(closed, closed.head, mean), "hand over"
        if self._id in closed.mergers:
            folder = f"{self.files.work(now.head.number)}/{self._id}"
            now.copying = Copying({"mean": mean}, folder, self.fragment.pieces[0].stop)
            now.phase = "publish"

    def _publish(self) -> None:
        now, store = self.now, self.files.store
        assert now.copying is not None, "it publishes"
        if now.copying.upload(store):
            saved = history.saved_by(now.copying, self._closed.head)
            create(store, f"{self.files.work(now.head.number)}/mean.json", saved)
            now.phase = "hand over"

    def _read_mean(self) -> None:
        now, closed = self.now, self._closed
        assert now.copying is not None, "it reads"
        try:
            if now.copying.download(self.files.store):
                now.coming = Arrived(closed, closed.head, now.copying.tensors["mean"])
                now.phase = "hand over"
        except Damaged:  # the pseudo-gradients give the same
            self._begin_merging()

    def _give_up(self, error: Damaged) -> None:
        """This round cannot be taken. Take a newer model, or raise `error` if there is none."""
        self.now.merging, self.now.copying, self.now.phase = None, None, "fetch"
        if not self._begin_jump(self.now.head.number + 1):
            raise error

    def _begin_jump(self, least: int) -> bool:
        """Begin to download the newest saved model, if it is of the round `least` or later."""
        now, newest = self.now, max(self.files.models(), default=-1)
        if newest < least:
            return False
        saved = self.files.model(newest)
        now.copying = history.model_download(self.files, self.fragment, saved)
        now.coming, now.phase = Arrived(self._closed, saved.head), "jump"
        return True

    def _jump(self) -> None:
        now = self.now
        assert now.copying is not None and now.coming is not None, "it jumps"  # noqa: PT018
        try:
            if now.copying.download(self.files.store):
                now.coming.state, now.phase = now.copying.tensors, "hand over"
        except Damaged as error:
            number, now.copying, now.phase = now.coming.head.number, None, "fetch"
            if not self._begin_jump(number + 1):
                raise error

    def _hand_over(self) -> None:
        now = self.now
        self.download_s, now.copying = self._time() - now.closed_s, None
        now.arrived, now.coming = now.coming, None

    def save(self) -> None:
        """Write some more of the outer model. After the last piece, remove old files."""
        assert self.saving is not None, "it saves"
        if self.saving.upload(self.files.store):
            history.name_model(self.files, history.saved_by(self.saving, self.now.head))
            self.saving = None
            with suppress(StorageError):  # the next site that saves does it
                if self.may_remove:
                    history.remove_old(self.files)
                    self._roster.remove_forgotten()

    @property
    def _closed(self) -> Closed:
        assert self.now.closed is not None, "the round is closed"
        return self.now.closed
