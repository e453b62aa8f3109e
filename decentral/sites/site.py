"""The state machine of a site, for real and simulated ones. It is given a store and a clock.

Three callers drive it, in threads or by events. The training loop calls `count_step` and
`exchange`, which compute and never wait. `advance` makes the requests of rounds, and `beat` writes
a heartbeat; both return the seconds until they want to be called again.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from decentral.counter_random import hash64
from decentral.errors import RunError
from decentral.records.storage import StorageError
from decentral.sites import Bucket, history
from decentral.sites.claims import Claims
from decentral.sites.files import FragmentFiles, Heartbeats
from decentral.sites.fragment import Fragment, Weights, is_short
from decentral.sites.heartbeats import EVERY_S, Clock, Roster
from decentral.sites.joining import check_same_run
from decentral.sites.manifests import Closed, Contribution, Head, Heartbeat, Run
from decentral.sites.plan import Plan
from decentral.sites.rounds import Arrived, Rounds
from decentral.sites.standing import Standing
from decentral.sites.store import Store
from decentral.sites.transfers import Sending

AGAIN_S = 0.2, 10.0  # the least and the most seconds until a failed request is made again
SILENT_S = 30.0  # for the few bytes of a heartbeat, after which the storage counts as away
COUNTING_BEATS = 3  # at which a new site counts the living ones


@dataclass
class Work:
    """Steps of a site that are not in the outer model. loss and lr are sums over them."""

    steps: int = 0
    tokens: int = 0
    loss: float | Tensor = 0.0  # stays on the GPU until it is sent
    lr: float = 0.0
    seconds: float = 0.0

    def __add__(self, other: "Work") -> "Work":
        pairs = zip(vars(self).values(), vars(other).values(), strict=True)
        return Work(*(own + added for own, added in pairs))


class Site:
    """One process of a site in a run. `id` is random, and `label` is for people.

    fragments, heads: the outer model that it starts from, which `weights` have too.
    warn: tells the user. joined_s: how long it took to get that model, as a first guess of its
        link.

    `sites` is how many times its own steps and tokens all sites train, as far as it knows, and
    `peers` is the number of other sites behind that ratio.
    """

    remembers = (
        *("turns", "unsent", "offered", "steps", "beats", "sites", "peers"),
        *("_carried", "_counted_lr", "_stepped_s", "_step_s", "_again_s"),
    )

    def __init__(
        self,
        store: Store,
        run: Run,
        plan: Plan,
        over: Bucket,
        weights: Weights,
        fragments: Sequence[Fragment],
        heads: Sequence[Head],
        *,
        id: str,
        label: str,
        clock: Clock,
        warn: Callable[[str], None],
        joined_s: float = 0.0,
    ):
        over = over if run.leaves_out_outliers else replace(over, outlier_factor=None)
        self.store, self.run, self.plan, self.over, self._weights = store, run, plan, over, weights
        self.id, self.label, self.clock = id, label, clock
        self._heartbeats = Heartbeats(store, run.id)
        self.roster, self.standing = Roster(self._heartbeats, clock), Standing(over, clock, warn)
        self.rounds = [
            Rounds(FragmentFiles(store, run.id, n), fragment, head, id, over, self.roster, clock)
            for n, (fragment, head) in enumerate(zip(fragments, heads, strict=True))
        ]
        for rounds in self.rounds:
            rounds.upload_s = rounds.download_s = joined_s / len(heads) / 2
        self.turns = plan.turns()
        self.unsent, self.offered = [Work() for _ in heads], [Work() for _ in heads]
        self.steps = self.beats = 0
        self.sites: tuple[float, float] = 1.0, 1.0
        self.peers = self.bytes_sent = 0
        self.first_batch: int | None = None  # a checksum of it, if it is known
        self.claims: Claims | None = None
        self.has_ended = False
        self._beating_s: float | None = None  # since when a heartbeat is being written
        self._carried = [Work() for _ in heads]  # of `unsent`, what earlier rounds should have had
        self._counted_lr: list[float | None] = [None for _ in heads]
        self._stepped_s, self._step_s = clock.now(), 0.0
        self._again_s, self._has_claimed = -math.inf, False

    # For the training loop.

    def count_step(self, tokens: int, loss: float | Tensor, lr: float) -> None:
        """The loop has taken a local step. loss: NaN if it is not known."""
        now = self.clock.now()
        self._step_s, self._stepped_s = now - self._stepped_s, now
        self.steps += 1
        for number, turn in enumerate(self.turns):
            turn.steps += 1
            self.unsent[number] += Work(1, tokens, loss, lr, self._step_s)

    @property
    def has_news(self) -> bool:
        """Whether `exchange` has something to do."""
        return any(r.now.arrived or self._is_due(n) for n, r in enumerate(self.rounds))

    @property
    def must_wait(self) -> bool:
        """Whether `delay` forbids another step until a round has arrived."""
        return any(turn.must_wait(self.over.delay) for turn in self.turns)

    def exchange(self) -> bool:
        """Take the rounds that have arrived, and contribute to those that are due.

        Returns False if the model was not finite, and has become the outer model.
        """
        is_finite = True
        for number, rounds in enumerate(self.rounds):
            if (arrived := rounds.now.arrived) is not None:
                is_finite &= self._take(number, arrived)
            if self._is_due(number):
                is_finite &= self._offer(number)
        self._stepped_s = self.clock.now()
        return is_finite

    def _is_due(self, number: int) -> bool:
        rounds = self.rounds[number]
        if not self.unsent[number].steps or rounds.now.closed or self._is_at_end(rounds.now.head):
            return False
        return self.turns[number].is_due(self.plan.period, rounds.now.is_ready or rounds.is_leaving)

    def _offer(self, number: int) -> bool:
        rounds, work, turn = self.rounds[number], self.unsent[number], self.turns[number]
        if not rounds.fragment.send(self._weights):
            self._restart_all()
            turn.steps = 0
            self.standing.not_finite(number, self.steps, rounds.now.head.number)
            return False
        loss, lr, before = float(work.loss) / work.steps, work.lr / work.steps, self._counted_lr
        counted_lr = before[number]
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
        turn.steps, turn.is_sent = 0, True
        self.bytes_sent += sum(rounds.fragment.message_sizes)
        folder = f"{rounds.files.work(rounds.now.head.number)}/{self.id}"
        rounds.now.offer = Sending(contribution, folder, key)
        return True

    def _take(self, number: int, arrived: Arrived) -> bool:
        rounds, closed, offered = self.rounds[number], arrived.closed, self.offered[number]
        fragment, is_finite = rounds.fragment, True
        own = next((each for each in closed.counted if each.id == self.id), None)
        outlier = next((each for each in closed.left_out if each.id == self.id), None)
        if own is None:
            self.unsent[number] = offered + self.unsent[number]
        self.offered[number], self.turns[number].is_sent = Work(), False
        unsent = self.unsent[number]
        self._carried[number] = unsent if own is None else Work()
        if arrived.state is not None:
            fragment.state = arrived.state
        elif arrived.mean is not None:
            k = None if own is None else self.run.spread * min(1.0, unsent.steps / own.steps)
            short = is_short(self.plan, rounds.now.head.number, closed.counted)
            is_finite = fragment.step(arrived.mean, short, self._weights, k)
        fragment.forget_sent()

        if own is not None:
            self._counted_lr[number] = offered.lr / offered.steps
            self._count_sites(own, closed)
            self.standing.counted(number, own, closed)
        if closed.back_to is not None:
            self.standing.rolled_back(closed.back_to, unsent.steps)
            for turn, first in zip(self.turns, self.plan.turns(), strict=True):
                turn.steps = turn.steps if turn.is_sent else first.steps
            self._restart_all()
        elif arrived.state is not None:
            self.standing.jumped(number, arrived.head.number, unsent.steps)
            self._restart(number, keeps_model=rounds.is_leaving)
        elif outlier is not None:
            self.standing.left_out(number, outlier, closed, rounds.now.head)
            self._restart(number, keeps_model=rounds.is_leaving)
        elif not is_finite:
            self.standing.not_finite(number, self.steps, arrived.head.number)
            self._restart_all()
        elif own is None and unsent.steps:
            self.standing.missed(number, self.needs_s)
        self.standing.saw(closed, self.id)
        rounds.begin(arrived)
        return is_finite

    def _count_sites(self, own: Contribution, closed: Closed) -> None:
        steps = sum(each.steps for each in closed.counted) / own.steps
        tokens = sum(each.tokens for each in closed.counted) / own.tokens if own.tokens else steps
        self.sites, self.peers = (steps, tokens), len(closed.counted) - 1

    def _restart(self, number: int, keeps_model: bool = False) -> None:
        """Give up what was trained of a fragment, and go on from the outer model."""
        if not keeps_model:
            self.rounds[number].fragment.restart(self._weights)
        self.unsent[number] = self._carried[number] = Work()

    def _restart_all(self) -> None:
        """The same for all fragments, because they have trained with one that was wrong."""
        for number in range(len(self.rounds)):
            self._restart(number)

    # The progress of the run, and its end.

    def trained(self) -> tuple[float, float]:
        """Estimate the steps and the tokens that all sites have trained by now.

        The closed rounds are exact. Since then, the other sites are assumed to have kept the pace
        of the last round relative to this site. A pause makes that ratio arbitrarily large, so
        each of them counts with at most one period more than this site.
        """
        steps, tokens, is_finished = 0.0, 0.0, self.is_finished
        for number, rounds in enumerate(self.rounds):
            head, carried = rounds.now.head, self._carried[number]
            if self._is_at_end(head) and not is_finished:
                continue
            unsent, offered = self.unsent[number], self.offered[number]
            new_steps = unsent.steps + offered.steps - carried.steps
            new_tokens = unsent.tokens + offered.tokens - carried.tokens
            of_peers = (self.sites[0] - 1) * new_steps
            limit = self.peers * (new_steps + self.plan.period)
            ratios = self.sites
            if of_peers > limit:
                ratios = [1 + (ratio - 1) * limit / of_peers for ratio in ratios]
            steps = max(steps, head.steps + carried.steps + ratios[0] * new_steps)
            tokens = max(tokens, head.tokens + carried.tokens + ratios[1] * new_tokens)
        return steps, tokens

    def assume_equal_pace(self, peers: int) -> None:
        """Assume that `peers` other sites train as fast as this one, until a round shows more."""
        self.sites, self.peers = (peers + 1.0, peers + 1.0), peers

    @property
    def is_finished(self) -> bool:
        """Whether the outer model has all the steps or tokens that the run is to train."""
        return all(self._is_at_end(rounds.now.head) for rounds in self.rounds)

    def _is_at_end(self, head: Head) -> bool:
        return self.run.share(head.steps, head.tokens) >= 1

    def set_leaving(self, is_leaving: bool) -> None:
        """While it is leaving, a site takes no step and contributes all that it has."""
        for rounds in self.rounds:
            rounds.is_leaving, rounds.now.list_s = is_leaving, 0.0
        self.standing.leaving_s = self.clock.now() if is_leaving else None

    @property
    def open_steps(self) -> int:
        """Steps of this site that the outer model still is to get."""
        return max(
            0 if self._is_at_end(rounds.now.head) else unsent.steps + offered.steps
            for rounds, unsent, offered in zip(self.rounds, self.unsent, self.offered, strict=True)
        )

    def hopeless(self) -> str | None:
        """Why the work of a site that is leaving will not be in the outer model, if it will not."""
        return self.standing.hopeless([each.now for each in self.rounds], self.open_steps > 0)

    # For the bucket.

    @property
    def needs_s(self) -> float:
        """Seconds from a closed round to this site's next contribution, if it trains one step."""
        return self._step_s + sum(each.upload_s + each.download_s for each in self.rounds)

    def advance(self) -> float:
        """Make the requests that are most urgent. Returns the seconds until more are due."""
        due_s, job = self._next_job()
        if due_s <= self.clock.now():
            self._has_claimed = job is self.claims
            try:
                job.advance()
                self.standing.reached(self._name_of(job))
            except StorageError as error:
                lasted_s = self.standing.failed(self._name_of(job), error)
                self._again_s = self.clock.now() + min(max(lasted_s / 2, AGAIN_S[0]), AGAIN_S[1])
            self.watch()
            due_s, _ = self._next_job()
        return max(0.0, due_s - self.clock.now())

    def _next_job(self) -> tuple[float, Rounds | Claims]:
        # Fragments take turns, so of all others than the next there is seldom news.
        following = max(range(len(self.turns)), key=lambda number: self.turns[number].steps)
        jobs = [
            (rounds.due_s(1 if number == following else len(self.rounds)), number)
            for number, rounds in enumerate(self.rounds)
        ]
        due_s, number = min(jobs)
        # Claims take turns with rounds, or a loop that is faster than them would stop all rounds.
        has_turn = not self._has_claimed or due_s > self.clock.now()
        if self.claims is not None and self.claims.wants_more and has_turn:
            return self._again_s, self.claims
        return max(due_s, self._again_s), self.rounds[number]

    def _name_of(self, job: Rounds | Claims) -> str:
        return job.files.folder if isinstance(job, Rounds) else "data"

    def watch(self) -> None:
        """Warn if no work counts. The loop calls this too: a request may hang, with its thread."""
        since_s = self._beating_s
        if since_s is not None and self.clock.now() - since_s > SILENT_S:
            self.standing.failed("run", StorageError(f"{self.store.url} does not answer"))
        periods = self.open_steps // self.plan.period
        self.standing.watch([each.now for each in self.rounds], periods)

    def beat(self) -> float:
        """Write a heartbeat, and check that the run is still there. Raises RunError if not."""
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
                self.assume_equal_pace(len(self._others()))
            self.standing.reached("run")
        except StorageError as error:
            self.standing.failed("run", error)
        finally:
            self._beating_s = None
        self.watch()
        return every_s

    def _others(self) -> list[str]:
        """The other sites that seem to be alive."""
        roster = Roster(self._heartbeats, self.clock)
        return [site for site in roster.files.ids() if site != self.id and roster.living(site)]

    def end(self) -> None:
        """Tell the others that this site has ended. The last one saves the outer model.

        Raises RunError if the run is no longer in the bucket, and StorageError if that is away.
        """
        self.has_ended = True
        self.beat()
        if (gone := self.standing.gone) is not None:
            raise RunError(gone)
        for rounds in self.rounds:
            while rounds.saving is not None:
                rounds.save()
        if not self._others():
            for rounds in self.rounds:
                if rounds.now.head.number > max(rounds.files.models(), default=-1):
                    history.save(rounds.files, rounds.fragment, rounds.now.head, self.id)
