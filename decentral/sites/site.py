"""The state machine of a real or simulated site, driven by a given store and clock.

Three callers drive it, from threads or from simulated events. The training loop calls `count_step`
and `exchange`, which compute but never block. `advance` makes the storage requests of the rounds,
and `beat` writes a heartbeat; both return the seconds until their next call is due.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from decentral.errors import RunError, StorageError
from decentral.sites import Bucket, history
from decentral.sites.buffers import LocalBuffers
from decentral.sites.claims import Claims
from decentral.sites.files import FragmentFiles, Heartbeats
from decentral.sites.fragment import Fragment, Weights, is_short
from decentral.sites.heartbeats import EVERY_S, Roster, SiteClock
from decentral.sites.joining import check_same_run
from decentral.sites.manifests import Closed, Contribution, Head, Heartbeat, Run
from decentral.sites.plan import RoundPlan
from decentral.sites.rounds import Arrived, Rounds
from decentral.sites.standing import Standing
from decentral.sites.store import Store
from decentral.sites.transfers import Sending
from decentral.utils.counter_random import hash64

MIN_RETRY_S = 0.2  # delay before a failed request is retried
MAX_RETRY_S = 10.0
SILENT_S = 30.0  # if writing a heartbeat takes longer, the storage counts as unreachable
COUNTING_BEATS = 3  # a new site counts the live sites during this number of initial heartbeats


@dataclass
class Work:
    """Totals over local steps that are not yet in the outer model; `loss` and `lr` are sums."""

    steps: int = 0
    tokens: int = 0
    loss: float | Tensor = 0.0  # stays on the GPU until it is sent
    lr: float = 0.0
    seconds: float = 0.0

    def __add__(self, other: Work) -> Work:
        pairs = zip(vars(self).values(), vars(other).values(), strict=True)
        return Work(*(value + added for value, added in pairs))


class Site:
    """The state of one site in a run.

    The site starts from the outer model in `fragments`, at their `heads`. The local `weights` must
    equal that model. `id` is a random id of this process, and `label` names the site in messages
    and reports. `joined_s`, the duration of the model's download, gives a first estimate of the
    link's speed.

    Attributes:
        unsent: For each fragment, the steps and tokens that have not been contributed yet.
        offered: For each fragment, the steps and tokens in the contribution to the open round.
        sites: The estimated progress of all sites divided by this site's, in steps and in tokens.
        peers: The number of other sites included in that estimate.
    """

    # Checkpoints of the simulator store these attributes by name (simulated/stacked.py).
    remembers = (
        *("turns", "unsent", "offered", "steps", "beats", "sites", "peers"),
        *("_carried", "_counted_lr", "_stepped_s", "_step_s", "_again_s"),
    )

    def __init__(
        self,
        store: Store,
        run: Run,
        plan: RoundPlan,
        over: Bucket,
        weights: Weights,
        fragments: Sequence[Fragment],
        heads: Sequence[Head],
        *,
        id: str,
        label: str,
        clock: SiteClock,
        warn: Callable[[str], None],
        joined_s: float = 0.0,
    ):
        over = over if run.leaves_out_outliers else replace(over, outlier_factor=None)
        self.store = store
        self.run = run
        self.plan = plan
        self.over = over
        self._weights = weights
        self.id = id
        self.label = label
        self.clock = clock
        self._heartbeats = Heartbeats(store, run.id)
        self.roster = Roster(self._heartbeats, clock)
        self.standing = Standing(over, clock, warn)
        self.rounds = [
            Rounds(FragmentFiles(store, run.id, n), fragment, head, id, over, self.roster, clock)
            for n, (fragment, head) in enumerate(zip(fragments, heads, strict=True))
        ]
        for rounds in self.rounds:
            rounds.upload_s = rounds.download_s = joined_s / len(heads) / 2
        self.turns = plan.turns()
        self.unsent = [Work() for _ in heads]
        self.offered = [Work() for _ in heads]
        self.steps = self.beats = 0
        self.sites: tuple[float, float] = 1.0, 1.0
        self.peers = self.bytes_sent = 0
        self.first_batch: int | None = None  # the checksum of the first batch, if known
        self.claims: Claims | None = None
        self.local_buffers: LocalBuffers | None = None
        self.has_ended = False
        self._beating_s: float | None = None  # when the heartbeat in progress began
        self._carried = [Work() for _ in heads]  # the part of `unsent` that missed earlier rounds
        # The mean learning rate of the last counted contribution of each fragment.
        self._counted_lr: list[float | None] = [None for _ in heads]
        self._stepped_s = clock.now()  # when the current step began
        self._step_s = 0.0  # the duration of the last step
        self._again_s = -math.inf  # when to retry after a failed request
        self._has_claimed = False  # whether the last job was a claim

    # Methods for the training loop.

    def count_step(self, tokens: int, loss: float | Tensor, lr: float) -> None:
        """Record a local step. Pass NaN as `loss` if the loss is unknown."""
        now = self.clock.now()
        self._step_s = now - self._stepped_s
        self._stepped_s = now
        self.standing.loop_returned(self._step_s, self._transfers_s)
        self.steps += 1
        for number, turn in enumerate(self.turns):
            turn.steps += 1
            self.unsent[number] += Work(1, tokens, loss, lr, self._step_s)

    @property
    def has_news(self) -> bool:
        """Whether `exchange` has work: a round's result has arrived or a contribution is due."""
        return any(r.now.arrived or self._is_due(n) for n, r in enumerate(self.rounds))

    @property
    def must_wait(self) -> bool:
        """Whether training must pause, having taken `Bucket.delay` steps awaiting a round."""
        return any(turn.must_wait(self.over.delay) for turn in self.turns)

    def exchange(self) -> bool:
        """Apply the rounds that have arrived, and prepare the contributions that are due.

        Returns:
            False if the local model was not finite and has been reset to the outer model.
        """
        is_finite = True
        for number, rounds in enumerate(self.rounds):
            if (arrived := rounds.now.arrived) is not None:
                is_finite &= self._apply_round(number, arrived)
            if self._is_due(number):
                is_finite &= self._contribute(number)
        self._stepped_s = self.clock.now()
        return is_finite

    def _is_due(self, number: int) -> bool:
        rounds = self.rounds[number]
        if not self.unsent[number].steps or rounds.now.closed or self._is_at_end(rounds.now.head):
            return False
        return self.turns[number].is_due(self.plan.period, rounds.now.is_ready or rounds.is_leaving)

    def _contribute(self, number: int) -> bool:
        """Queue the contribution of fragment `number`. Return False if the model is not finite."""
        rounds, work, turn = self.rounds[number], self.unsent[number], self.turns[number]
        if not rounds.fragment.send(self._weights):
            self._restart_all()
            turn.steps = 0
            self.standing.not_finite(number, self.steps, rounds.now.head.number)
            return False
        loss, lr = float(work.loss) / work.steps, work.lr / work.steps
        counted_lr = self._counted_lr[number]
        contribution = Contribution(
            id=self.id,
            site=self.label,
            after=rounds.now.head.closer,
            steps=work.steps,
            tokens=work.tokens,
            loss=loss if math.isfinite(loss) else None,
            seconds=work.seconds,
            needs_s=self.needs_s,
            lr_growth=1.0 if counted_lr is None else min(lr / max(counted_lr, 1e-30), 1e30),
            first_batch=self.first_batch,
        )
        key = int(hash64(torch.tensor(self.steps), number, int(self.id, 16)))
        self.unsent[number], self.offered[number] = Work(), work
        turn.steps = 0
        turn.is_sent = True
        self.bytes_sent += sum(rounds.fragment.message_sizes)
        folder = f"{rounds.files.work(rounds.now.head.number)}/{self.id}"
        if rounds.buffers is not None and self.local_buffers is not None:
            rounds.buffers.send(self.local_buffers.read())
            self.bytes_sent += len(rounds.buffers.sent)
        rounds.now.offer = Sending(contribution, folder, key)
        return True

    def _apply_round(self, number: int, arrived: Arrived) -> bool:
        """Apply `arrived`, the downloaded result of a round, to model fragment `number`.

        Return False if the local model was not finite after the update.
        """
        rounds = self.rounds[number]
        fragment = rounds.fragment
        closed = arrived.closed
        offered = self.offered[number]
        is_finite = True
        contribution = next((each for each in closed.counted if each.id == self.id), None)
        outlier = next((each for each in closed.left_out if each.id == self.id), None)
        if contribution is None:
            self.unsent[number] = offered + self.unsent[number]
        self.offered[number] = Work()
        self.turns[number].is_sent = False
        unsent = self.unsent[number]
        self._carried[number] = unsent if contribution is None else Work()
        if arrived.state is not None:
            fragment.state = arrived.state
        elif arrived.mean is not None:
            k = (
                None
                if contribution is None
                else self.run.spread * min(1.0, unsent.steps / contribution.steps)
            )
            short = is_short(self.plan, rounds.now.head.number, closed.counted)
            is_finite = fragment.step(arrived.mean, short, self._weights, k)
        fragment.forget_sent()
        # Buffers that have changed since the upload count as one of the sites. Adding their change
        # to the mean, as for parameters, could make a variance negative.
        sites = len(closed.counted) + (contribution is None)
        self._follow_buffers(number, keep=1 / sites if unsent.steps else 0.0)

        if contribution is not None:
            self._counted_lr[number] = offered.lr / offered.steps
            self._update_progress_ratio(contribution, closed)
            self.standing.counted(number, contribution, closed)
        if closed.back_to is not None:
            self.standing.rolled_back(closed.back_to, unsent.steps)
            for turn, first in zip(self.turns, self.plan.turns(), strict=True):
                turn.steps = turn.steps if turn.is_sent else first.steps
            self._restart_all()
        elif arrived.state is not None:
            self.standing.jumped(number, arrived.head.number, unsent.steps)
            # A site that is about to fail keeps its own model, in order to save it.
            will_fail = rounds.is_leaving and not self.standing.is_catching_up
            self._restart(number, keeps_model=will_fail)
        elif outlier is not None:
            self.standing.left_out(number, outlier, closed, rounds.now.head)
            self._restart(number, keeps_model=rounds.is_leaving)
        elif not is_finite:
            self.standing.not_finite(number, self.steps, arrived.head.number)
            self._restart_all()
        elif contribution is None and unsent.steps:
            self.standing.missed(number, self.needs_s)
        self.standing.log_round(closed, self.id)
        rounds.begin(arrived)
        return is_finite

    def _follow_buffers(self, number: int, keep: float) -> None:
        """Move the local buffers to the common ones, if fragment `number` carries the buffers."""
        shared = self.rounds[number].buffers
        if shared is not None and self.local_buffers is not None:
            self.local_buffers.follow(shared.common, keep)

    def _update_progress_ratio(self, contribution: Contribution, closed: Closed) -> None:
        """Update the estimated ratio of all sites' progress to this site's, and the peer count.

        Both are taken from the round `closed`, which included this site's `contribution`.
        """
        steps = sum(each.steps for each in closed.counted) / contribution.steps
        tokens = (
            sum(each.tokens for each in closed.counted) / contribution.tokens
            if contribution.tokens
            else steps
        )
        self.sites = (steps, tokens)
        self.peers = len(closed.counted) - 1

    def _restart(self, number: int, keeps_model: bool = False) -> None:
        """Discard the local steps that model fragment `number` has not contributed yet.

        The fragment's weights are also reset to before those steps, unless `keeps_model` is True.
        """
        if not keeps_model:
            self.rounds[number].fragment.restart(self._weights)
            self._follow_buffers(number, keep=0.0)
        self.unsent[number] = self._carried[number] = Work()

    def _restart_all(self) -> None:
        """Discard the uncontributed local steps of all fragments, and reset their weights.

        All fragments are trained together, so invalid values in one fragment affect the others.
        """
        for number in range(len(self.rounds)):
            self._restart(number)

    # The progress of the run, and its end.

    def trained(self) -> tuple[float, float]:
        """Return an estimate of the (steps, tokens) that all sites together have trained by now.

        The totals of closed rounds are exact. For the time since, the other sites are assumed to
        have kept the speed that they had in the last round, relative to this site. Each of them is
        assumed to be at most one period ahead of this site.
        """
        steps = tokens = 0.0
        is_finished = self.is_finished
        for number, rounds in enumerate(self.rounds):
            head, carried = rounds.now.head, self._carried[number]
            if self._is_at_end(head) and not is_finished:
                continue
            unsent, offered = self.unsent[number], self.offered[number]
            new_steps = unsent.steps + offered.steps - carried.steps
            new_tokens = unsent.tokens + offered.tokens - carried.tokens
            of_peers = (self.sites[0] - 1) * new_steps
            # A pause of this site can make the measured ratio arbitrarily large.
            limit = self.peers * (new_steps + self.plan.period)
            ratios = self.sites
            if of_peers > limit:
                ratios = [1 + (ratio - 1) * limit / of_peers for ratio in ratios]
            steps = max(steps, head.steps + carried.steps + ratios[0] * new_steps)
            tokens = max(tokens, head.tokens + carried.tokens + ratios[1] * new_tokens)
        return steps, tokens

    def assume_equal_pace(self, peers: int) -> None:
        """Assume that `peers` other sites train as fast as this site, until a round measures it."""
        self.sites = (peers + 1.0, peers + 1.0)
        self.peers = peers

    @property
    def is_finished(self) -> bool:
        """Whether the outer model has reached the run's total of steps or tokens."""
        return all(self._is_at_end(rounds.now.head) for rounds in self.rounds)

    def _is_at_end(self, head: Head) -> bool:
        return self.run.share(head.steps, head.tokens) >= 1

    def set_leaving(self, is_leaving: bool) -> None:
        """Set whether the site is about to leave the run.

        A leaving site contributes its remaining steps at once, without completing the period.
        """
        if is_leaving:  # the loop may have paused after its last step
            self.standing.loop_returned(self.clock.now() - self._stepped_s, self._transfers_s)
        for rounds in self.rounds:
            rounds.is_leaving = is_leaving
            rounds.now.list_s = 0.0
        self.standing.leaving_s = self.clock.now() if is_leaving else None

    @property
    def open_steps(self) -> int:
        """The number of this site's steps that have yet to enter the outer model."""
        return max(
            0 if self._is_at_end(rounds.now.head) else unsent.steps + offered.steps
            for rounds, unsent, offered in zip(self.rounds, self.unsent, self.offered, strict=True)
        )

    @property
    def may_leave(self) -> bool:
        """Whether this site has no open steps, and has caught up after any recent pause."""
        if self.open_steps:
            return False
        if not self.standing.is_catching_up or self.standing.has_outage:
            return True
        return all(each.now.is_open or self._is_at_end(each.now.head) for each in self.rounds)

    @property
    def is_transferring(self) -> bool:
        """Whether this site is uploading or downloading, rather than waiting for other sites."""
        has_work = any(rounds.due_s() == -math.inf for rounds in self.rounds)
        return has_work and not self.standing.has_outage

    def leave_failure(self) -> str | None:
        """Return why the last steps of this leaving site cannot enter the outer model, or None."""
        return self.standing.leave_failure([each.now for each in self.rounds], self.open_steps > 0)

    # Methods that access the bucket.

    @property
    def needs_s(self) -> float:
        """The seconds that this site needs to download a round, take one step, and upload."""
        return self._step_s + self._transfers_s

    @property
    def _transfers_s(self) -> float:
        """The seconds that this site needs to download a round and to upload."""
        return sum(each.upload_s + each.download_s for each in self.rounds)

    def advance(self) -> float:
        """Make the most urgent storage requests. Return the seconds until more are due."""
        due_s, job = self._next_job()
        if due_s <= self.clock.now():
            self._has_claimed = job is self.claims
            try:
                job.advance()
                self.standing.reached(self._name_of(job))
            except StorageError as error:
                lasted_s = self.standing.failed(self._name_of(job), error)
                delay_s = min(max(lasted_s / 2, MIN_RETRY_S), MAX_RETRY_S)
                self._again_s = self.clock.now() + delay_s
            self.watch()
            due_s, _ = self._next_job()
        return max(0.0, due_s - self.clock.now())

    def _next_job(self) -> tuple[float, Rounds | Claims]:
        """Return when the next storage requests are due, and the object that will make them.

        That object either runs the rounds of a model fragment or reserves training samples.
        """
        # Fragments take turns, so all but the next fragment can be polled less often.
        following = max(range(len(self.turns)), key=lambda number: self.turns[number].steps)
        jobs = [
            (rounds.due_s(1 if number == following else len(self.rounds)), number)
            for number, rounds in enumerate(self.rounds)
        ]
        due_s, number = min(jobs)
        # Claims alternate with rounds; otherwise a loop that uses samples faster than it can claim
        # them would starve the rounds.
        has_turn = not self._has_claimed or due_s > self.clock.now()
        if self.claims is not None and self.claims.wants_more and has_turn:
            return self._again_s, self.claims
        return max(due_s, self._again_s), self.rounds[number]

    def _name_of(self, job: Rounds | Claims) -> str:
        """Return the key under which failed storage requests of `job` are tracked."""
        return job.files.folder if isinstance(job, Rounds) else "data"

    def watch(self) -> None:
        """Warn if storage failures or a missing quorum have long kept the rounds from closing.

        The training loop calls this method too, because the other threads may hang in a request.
        """
        since_s = self._beating_s
        if since_s is not None and self.clock.now() - since_s > SILENT_S:
            self.standing.failed("run", StorageError(f"{self.store.url} does not answer"))
        periods = self.open_steps // self.plan.period
        self.standing.watch([each.now for each in self.rounds], periods)

    def beat(self) -> float:
        """Write a heartbeat, and return the seconds until the next heartbeat.

        Raises:
            RunError: If another run has replaced this run in the bucket.
        """
        every_s = min(EVERY_S, max(self.over.patience_s / 4, 0.1))
        self._beating_s = self.clock.now()
        try:
            check_same_run(self.store, self.run)
            self.beats += 1
            heartbeat = Heartbeat(
                site=self.label,
                beats=self.beats,
                date=self.clock.date(),
                every_s=every_s,
                needs_s=self.needs_s,
                has_ended=self.has_ended,
                trouble=self.standing.trouble and self.standing.trouble[:2000],
            )
            self._heartbeats.write(self.id, heartbeat)
            if self.beats <= COUNTING_BEATS and self._counted_lr[0] is None:
                self.assume_equal_pace(len(self._live_peers()))
            self.standing.reached("run")
        except StorageError as error:
            self.standing.failed("run", error)
        finally:
            self._beating_s = None
        self.watch()
        return every_s

    def _live_peers(self) -> list[str]:
        roster = Roster(self._heartbeats, self.clock)
        return [site for site in roster.files.ids() if site != self.id and roster.living(site)]

    def end(self) -> None:
        """Announce that this site has ended. The last site to end saves the outer model.

        Raises:
            RunError: If the run is no longer in the bucket.
            StorageError: If the bucket is unreachable.
        """
        self.has_ended = True
        self.beat()
        if (gone := self.standing.gone) is not None:
            raise RunError(gone)
        for rounds in self.rounds:
            while rounds.saving is not None:
                rounds.save()
        if not self._live_peers():
            for rounds in self.rounds:
                if rounds.now.head.number > max(rounds.files.models(), default=-1):
                    history.save(
                        rounds.files, rounds.fragment, rounds.now.head, self.id, rounds.buffers
                    )
