"""Sites in one process, with a store that misbehaves and a clock that jumps from event to event.

In each step a site adds 1 to a number of the model that is its own. So the model itself says
whose steps it has.
"""

import heapq
import math
import random
import re
from collections import Counter
from functools import partial
from itertools import pairwise

import torch

from decentral.algorithms.outer import diloco
from decentral.errors import RunError, StorageError
from decentral.sites import Bucket, history, joining
from decentral.sites.files import RUN, FragmentFiles, create
from decentral.sites.fragment import Fragment
from decentral.sites.heartbeats import SiteClock
from decentral.sites.manifests import Run
from decentral.sites.plan import RoundPlan
from decentral.sites.simulated.simulated_store import SimulatedStore
from decentral.sites.simulated.stacked import FlatWeights
from decentral.sites.site import Site
from decentral.sites.store import RetryingStore

SIZE = 7  # numbers of the model by default; one for each process
LATER = 20
OUTER = {"plain": (1.0, 0.0), "diloco": (0.7, 0.9)}
OPTIMIZERS = {name: diloco(*options) for name, options in OUTER.items()}


class Killed(BaseException):
    pass


class FaultyStore(SimulatedStore):
    """`fault(kind, name)` says what happens to a request: None, "fails", "lost" (the answer),
    "kill" (after its effect), or "race" (another site acts first)."""

    def __init__(self, world, link_s):
        super().__init__(world.folders, link_s)
        self.world, self.fault = world, lambda kind, name: None

    def request(self, kind, name, *more):
        fault = self.fault(kind, name)
        if fault == "race":
            self.world.let_another_act()
        if fault == "fails":
            self.now += self.link_s(0)
            raise StorageError(f"cannot {kind} {name}")
        result = getattr(SimulatedStore, kind)(self, name, *more)
        if fault == "lost":
            raise StorageError(f"no answer to {kind} {name}")
        if fault == "kill":
            raise Killed
        return result

    def get(self, name, most):
        return self.request("get", name, most)

    def create(self, name, content):
        return self.request("create", name, content)

    def put(self, name, content):
        return self.request("put", name, content)

    def names(self, folder):
        return self.request("names", folder)

    def remove(self, name):
        return self.request("remove", name)


class Process:
    """A process of a site that takes so many steps, and then leaves.

    status: "trains", "leaves", "ended", "killed", or "failed", with the reason in `error`.
    """

    def __init__(self, world, steps, step_s=1.0, link_s=0.1, gain=1.0, over=None, label=None):
        self.world, self.number, self.steps = world, len(world.processes), steps
        self.step_s, self.gain, self.over = step_s, gain, over or world.over
        self.id, self.label = f"{self.number + 1:012x}", label or f"site-{self.number}"
        self.store = FaultyStore(world, link_s if callable(link_s) else lambda size: link_s)
        self.x = torch.zeros(world.plan.places[-1].stop, dtype=torch.float64)
        self.said, self.status, self.error = [], "trains", None
        self.site, self.later = None, None  # the gain and the learning rate after LATER steps
        self.asleep_until = self.busy_until = 0.0
        self.calls, self.is_acting = 0, False
        self.before_step = lambda: None

    def join(self):
        world, store, weights = self.world, self.store, FlatWeights(self.x)
        fragments = world.fragments()
        patient = RetryingStore(store, pauses_s=[0] * 20)
        try:
            heads = [
                joining.take_model(patient, world.run, number, fragment, weights, self.id)
                for number, fragment in enumerate(fragments)
            ]
        except StorageError as error:
            raise RunError(f"cannot join: {error}") from None
        for fragment in fragments:
            fragment.restart(weights)
        clock = SiteClock(lambda: store.now, lambda: store.now)
        parts = store, world.run, world.plan, self.over, weights, fragments, heads
        self.site = Site(
            *parts,
            id=self.id,
            label=self.label,
            clock=clock,
            warn=self.said.append,
            joined_s=store.now - world.now,
        )
        self.note_models()
        self.beat()
        self.call_advance(store.now)
        world.at(store.now + self.step_s, self, self.step)

    def beat(self):
        self.world.at(self.world.now + self.site.beat(), self, self.beat)

    def call_advance(self, time_s):
        self.calls += 1
        self.world.at(max(time_s, self.busy_until), self, partial(self.advance, self.calls))

    def advance(self, call):
        if call == self.calls:
            pause_s = self.site.advance()
            self.busy_until = self.store.now
            if math.isfinite(pause_s):
                self.call_advance(self.store.now + pause_s)

    def step(self):
        site = self.site
        if self.status == "trains" and not site.must_wait:
            if site.steps < self.steps and not site.is_finished:
                gain, lr = self.later if site.steps >= LATER and self.later else (self.gain, 0.1)
                self.before_step()
                self.x[self.number] += gain
                site.count_step(0, 1.0, lr)
            else:
                self.status = "leaves"
                site.set_leaving(True)
        if site.has_news:
            site.exchange()
            self.note_models()
            self.call_advance(self.world.now)
        if self.status == "leaves":
            if (why := site.leave_failure()) is not None:
                raise RunError(why)
            if not site.open_steps:
                self.status = "ended"
                self.store.fault = lambda kind, name: None
                site.end()
        self.world.at(self.world.now + self.step_s, self, self.step)

    def note_models(self):
        """Tell the world each outer model, and each pseudo-gradient that is offered."""
        for number, rounds in enumerate(self.site.rounds):
            key, fragment = (number, rounds.now.head.number), rounds.fragment
            phi = fragment.phi.tolist()
            assert self.world.models.setdefault(key, phi) == phi, "the same after the same round"
            if fragment.sent is not None:
                self.world.gradients[(*key, self.id)] = fragment.phi - fragment.sent


class World:
    """A run. options: of its `Run`."""

    def __init__(self, over=None, period=3, places=(0, SIZE), outer="plain", seed=0, **options):
        self.over, self.outer, self.draws = over or Bucket(""), outer, random.Random(seed)
        slices = [slice(start, stop) for start, stop in pairwise(places)]
        self.plan = RoundPlan(OPTIMIZERS[outer], period, slices)
        self.run = Run(id="f" * 12, same={}, parameters=[], **options)
        self.folders, self.now, self.processes = {}, 0.0, []
        self.models, self.gradients = {}, {}
        self.store = SimulatedStore(self.folders)
        create(self.store, RUN, self.run)
        self._events, self._planned = [], 0

    def fragments(self):
        return [Fragment(self.plan, p, torch.float64, self.run.piece) for p in self.plan.places]

    def files(self, fragment=0):
        return FragmentFiles(self.store, self.run.id, fragment)

    def start(self, steps, at_s=None, **options):
        process = Process(self, steps, **options)
        self.processes.append(process)
        self.at(self.now if at_s is None else at_s, process, process.join)
        return process

    def at(self, time_s, process, act):
        self._planned += 1
        heapq.heappush(self._events, (time_s, self._planned, process, act))

    def go(self, until_s=1e5):
        """Until this time, or until all processes are over."""
        while self._events and self._events[0][0] <= until_s:
            self.now, _, process, act = heapq.heappop(self._events)
            if process.asleep_until > self.now:
                self.at(process.asleep_until, process, act)
            else:
                self._act(process, act)
        if self._events:
            self.now = until_s
        return self

    def _act(self, process, act):
        if process.status not in ("trains", "leaves"):
            return
        process.store.now, process.is_acting = self.now, True
        try:
            act()
        except Killed:
            process.status = "killed"
        except RunError as error:
            process.status, process.error = "failed", str(error)
        process.is_acting = False

    def let_another_act(self):
        """Between two requests of one site, another makes some."""
        others = [p for p in self.processes if p.site is not None and not p.is_acting]
        if others:
            other = self.draws.choice(others)
            self._act(other, partial(other.advance, other.calls))

    def roll_back(self):
        """Go back to the first model, as `decentral rollback` does."""
        writer = f"{self.draws.getrandbits(48):012x}"
        for number, fragment in enumerate(self.fragments()):
            head = history.restore(self.files(number), fragment, 0)
            history.roll_back(self.files(number), fragment, head, writer)

    def rounds(self, fragment=0):
        files = self.files(fragment)
        return [files.closed(number) for number in range(files.open_round() or 0)]

    def sites_of_rounds(self):
        return ["".join(c.site[-1] for c in closed.counted) for closed in self.rounds()]

    def newest(self):
        """The model that a site would get if it joined now."""
        fragments = self.fragments()
        for number, fragment in enumerate(fragments):
            history.restore(self.files(number), fragment)
        return torch.cat([fragment.phi for fragment in fragments])

    def check(self):
        """What must hold at the end, whatever has happened."""
        assert not any(p.status in ("trains", "leaves") for p in self.processes), "all have ended"
        for number, place in enumerate(self.plan.places):
            counted = self._check_models(number, place)
            for process in (p for p in self.processes if p.site is not None):
                steps, lacks = counted[process.id], process.site.steps - counted[process.id]
                assert lacks >= 0, f"{steps} steps count, and the site has taken fewer"
                has_said = any(re.search("give[ns] up|left out", text) for text in process.said)
                has_left_early = process.status == "ended" and not process.site.is_finished
                assert not (lacks and has_left_early) or has_said, "lost without a word"

    def _check_models(self, number, place):
        """Each model is the outer step, by hand, of what counts. Returns the steps of each site."""
        (lr, beta), counted = OUTER[self.outer], Counter()
        phi = torch.zeros(place.stop - place.start, dtype=torch.float64)
        momentum = torch.zeros_like(phi)
        for round_, closed in enumerate(self.rounds(number)):
            steps = [each.steps for each in closed.counted]
            counted.update({each.id: each.steps for each in closed.counted})
            if closed.back_to is not None:
                phi, momentum = torch.zeros_like(phi), torch.zeros_like(phi)
            if steps:
                gradients = [self.gradients[number, round_, each.id] for each in closed.counted]
                mean = sum(n * d for n, d in zip(steps, gradients, strict=True)) / sum(steps)
                if round_ and max(steps) < self.plan.period:
                    phi = phi - mean
                else:
                    momentum = beta * momentum + mean
                    phi = phi - lr * (mean + beta * momentum)
            seen = self.models.get((number, round_ + 1), phi.tolist())
            assert math.dist(seen, phi.tolist()) < 1e-9
        if self.files(number).models():
            history.restore(self.files(number), fragment := self.fragments()[number])
            assert math.dist(fragment.phi.tolist(), phi.tolist()) < 1e-9
        return counted
