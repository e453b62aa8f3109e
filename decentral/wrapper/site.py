"""The strategy of `wrap(..., over=URL)`: it takes outer steps with other sites."""

import json
import logging
import math
import secrets
import socket
import time
from collections.abc import Mapping, Sequence
from typing import Any, ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.algorithms.schedules import Never
from decentral.counter_random import hash64
from decentral.errors import UserError
from decentral.network.agreement import differing
from decentral.network.comm import all_finite
from decentral.records.storage import StorageError
from decentral.sites import SITE, Bucket
from decentral.sites.files import Contribution, Files
from decentral.sites.outer import OuterModel, OwnFragment, Plan
from decentral.sites.sync_thread import Skipped, SyncThread
from decentral.training.host_threads import host_threads, own_cores
from decentral.wrapper.checks import check_not_replaced
from decentral.wrapper.model import UserModel, plain_name
from decentral.wrapper.position import Position, has_begun
from decentral.wrapper.state import State, by_parameter, exact_numbers, restored, split
from decentral.wrapper.strategy import Strategy
from decentral.wrapper.user_optimizers import UserOptimizers

log = logging.getLogger(__name__)

SAVE_EVERY = 10  # rounds between two copies of the outer model, from which new sites start
IN_BUCKET = (
    "the bucket has the model, so there is nothing to save or load; call wrap again, and the site"
    " goes on from there. `with optimizer.averaged():` has the model to keep. Load the state of"
    " your optimizer before wrap"
)
START_S = 60.0  # how long others wait for the site that has begun the run to write its model


def be_alone() -> None:
    """Open a process group of this process alone, if there is none."""
    if not dist.is_initialized():
        dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def about(same: Mapping[str, Any], model: UserModel) -> dict[str, Any]:
    """What must be the same at all sites: the method, the parameters in the order in which they are
    sent, and the values of frozen ones. All processes of a site must call this."""
    found = {key: value for key, value in same.items() if key.startswith("algorithm")}
    for number, (name, p) in enumerate(model.named.items()):
        found[f"parameter {number}"] = f"{plain_name(name)} {p.dtype} {[*p.shape]}"
    frozen = [p for p in model.module.parameters() if not p.requires_grad]
    marks = model.whole_fingerprints(frozen)
    found["the checksum of the frozen weights"] = int(marks.sum())
    return json.loads(json.dumps(found, default=str))


class Trained:
    """What a site has trained of a fragment since it last contributed."""

    def __init__(self) -> None:
        self.trained, self.tokens = 0, 0
        self.loss: float | Tensor = 0.0  # a sum, which stays on the GPU until it is sent

    def add(self, tokens: int, loss: float | Tensor) -> None:
        self.trained += 1
        self.tokens, self.loss = self.tokens + tokens, self.loss + loss

    def restore(self, other: "Trained") -> None:
        """Count again what came too late."""
        self.trained, self.tokens = self.trained + other.trained, self.tokens + other.tokens
        self.loss += other.loss


class Site(Strategy):
    """Trains at this site alone, and takes outer steps with the others through a bucket.

    plan: the method. about: what must be the same at all sites.
    """

    refuses: ClassVar[Mapping[str, str]] = {
        "save": IN_BUCKET,
        "load": IN_BUCKET,
        "consensus_distance": "sites do not know each other's models; remove it",
    }

    def __init__(
        self,
        model: UserModel,
        optimizers: UserOptimizers,
        plan: Plan,
        over: Bucket,
        about: Mapping[str, Any],
    ):
        super().__init__(model, optimizers)
        self._is_closed, self._bytes_sent = False, 0
        self._position = Position(Never(), model.parameters.device)
        self._plan, self._over = plan, over
        self._warned = -1  # in this round, that the model is not finite
        self._leads = self.replica_groups.exchanges  # whether this process exchanges for the site
        self._turns = plan.turns() if self._leads else []
        self._progress = [Trained() for _ in self._turns]
        self._sent: list[tuple[Trained, Contribution] | None] = [None for _ in self._turns]
        self.model.gather()
        try:
            if self._leads:
                self._join(over, about)
        except StorageError as error:
            raise UserError(f"cannot join the run at {over.url}: {error}", "over") from None
        self.model.scatter()

    def _join(self, over: Bucket, about: Mapping[str, Any]) -> None:
        """Begin the run, or take over the newest outer model, and the rounds since then."""
        host = socket.gethostname().lower().partition(".")[0][:40]
        host = host if SITE.fullmatch(host) else "site"
        self.site = over.site or f"{host}-{secrets.token_hex(3)}"
        files, x = Files(over.url), self.model.parameters
        files.check()
        start = _begin(files, about, x.cpu())
        plan = self._plan
        self._outer = [OuterModel(plan, place, start) for place in plan.places]
        self._own = [OwnFragment(plan, fragment.phi) for fragment in self._outer]
        self._rounds = [0 for _ in self._outer]
        for number, place in enumerate(plan.places):
            newest = files.newest(number)
            if newest is not None:
                state = files.saved(number, newest, self._outer[number].state)
                self._restart(number, newest, state)
            x[place] = self._outer[number].phi.to(x)
        self._sync_thread = SyncThread(files, self.site, [*self._rounds], over, self._outer)
        self._sync_thread.look(time.monotonic())
        for number, place in enumerate(plan.places):
            self._take(number, x[place])
        self._sync_thread.start()

    def _restart(self, number: int, newest: int, state: dict[str, Tensor]) -> None:
        """Take over the outer model of a fragment before a round."""
        for name, value in self._outer[number].state.items():
            value.copy_(state[name])
        self._own[number].restart()
        self._rounds[number] = newest

    @property
    def steps(self) -> int:
        return self._position.steps

    @property
    def period(self) -> int | None:
        return None

    @property
    def bytes_sent(self) -> int:
        return self._bytes_sent

    def check_ready(self) -> None:
        if self._is_closed:
            raise UserError(
                "this site has left the run by close() or average(); call them after the last step,"
                " and evaluate earlier inside `with optimizer.averaged():`"
            )
        self._check_weights()

    def begin_step(self, loss: float | Tensor | None) -> None:
        if self.model.has_changed(self.optimizers.param_groups):
            raise UserError(
                "all sites must train the same parameters from the first step to the last, but"
                " some were frozen, unfrozen or added; start a new run for them, at another place",
                "over",
            )

    def begin_run(self) -> None:
        check_not_replaced(self.model)

    def step(self, loss: float | Tensor | None, tokens: int) -> None:
        self.optimizers.run()
        self._position.end_step(True, False, self.mean_of_all)
        loss = loss.detach() if isinstance(loss, Tensor) else loss
        self._take_turns(tokens, math.nan if loss is None else loss)

    @torch.no_grad()
    def close(self) -> None:
        """Contribute what is left, and wait for its round, so that the model of all sites has it.
        Call it at the end of the loop, on each process of the site."""
        if self._is_closed:
            return
        self._is_closed = True
        self.model.gather()
        if self._leads:
            if not self._finish(self.model.parameters):
                log.warning(
                    "The last steps of this site are not in the model of all sites, because too few"
                    " others have contributed to the last round"
                )
            self._sync_thread.finish()
        self.model.scatter()

    def _finish(self, x: Tensor) -> bool:
        """Contribute what is left of x, and take its rounds. Returns whether all were closed."""
        sync_thread, over = self._sync_thread, self._over
        heard = active = time.monotonic()  # when a round was closed, and when one made progress
        while True:
            looked, now = sync_thread.looked, time.monotonic()
            for number, place in enumerate(self._plan.places):
                if sync_thread.has_closed(number):
                    heard = active = now
                self._take(number, x[place])
                if not self._turns[number].is_sent and self._progress[number].trained:
                    self._contribute(number, x[place])
            waiting = [number for number, turn in enumerate(self._turns) if turn.is_sent]
            if not waiting:
                return True
            if sync_thread.is_sending or any(map(sync_thread.is_closing, waiting)):
                active = now
            lacks_quorum = looked > active + over.grace_s + over.look_s
            if lacks_quorum or now > heard + over.patience_s + over.grace_s + over.look_s:
                return False
            time.sleep(0.02)

    def restart(self) -> None:
        self._check_weights()

    def _check_weights(self) -> None:
        """Raise UserError if other weights were loaded: the pseudo-gradient would carry them to
        all sites."""
        try:
            self.loaded_weights.check()
        except UserError:
            raise UserError(f"other weights were loaded into the model, but {IN_BUCKET}") from None

    def state_of_method(self) -> dict[Tensor, State]:
        progress = self._position.tensor(1, 0, self._bytes_sent)
        states = by_parameter({}, progress, self.model)
        if not self.is_new:
            next(iter(states.values())).update(exact_numbers({}, progress, {}))
        return states

    def take_loaded_state(self, state_dict: dict[str, Any]) -> None:
        """Keep what the user's optimizers have loaded before `wrap`, and count their steps on.

        A site cannot load a state later, so here it warns where a worker refuses.
        """
        of_optimizers, of_method = split(state_dict, self.optimizers.param_groups)
        self.optimizers.load_state_dict(of_optimizers)
        try:
            progress, _, states = restored([*of_method.values()])
            if progress is None or not has_begun(progress):
                return
            *_, self._bytes_sent = self._position.load(progress)
            self.is_new, self.has_state, has_more = False, True, any(states)
        except UserError:  # of another schedule, or rounded by torch
            has_more = True
        if has_more:
            log.warning(
                "This site keeps the state of your optimizer, but not what a method has stored in"
                " it: the bucket has the outer model and its momentum"
            )

    def means_of(self, own: Sequence[Tensor]) -> list[Tensor]:
        """The outer model, which is the same at all sites."""
        outer = [torch.cat([fragment.phi for fragment in self._outer])] if self._leads else own[:1]
        return [*outer, *own[1:]]

    @torch.no_grad()
    def _take_turns(self, tokens: int, loss: float | Tensor) -> None:
        """Contribute to the rounds that are due, and take over those that are closed."""
        for turn, progress in zip(self._turns, self._progress, strict=True):
            turn.steps += 1
            progress.add(tokens, loss)
        if not self._any(self._leads and any(map(self._has_news, range(len(self._turns))))):
            return
        self.model.gather()
        with host_threads(own_cores()):  # the outer step is taken in host memory
            is_sound = not self._leads or self._exchange(self.model.parameters)
        self.model.scatter()
        if self._any(not is_sound):
            self.optimizers.forget_not_finite()

    def _any(self, value: bool) -> bool:
        """Whether it is true on any process of this site."""
        if self.replica_groups.own_group is None:
            return value
        device = self.model.parameters.device
        return bool(self.replica_groups.sum(torch.tensor(float(value), device=device)) > 0)

    def _is_due(self, number: int) -> bool:
        """Whether a fragment has something to contribute."""
        turn, is_closing = self._turns[number], self._sync_thread.is_closing(number)
        return self._progress[number].trained > 0 and turn.is_due(self._plan.period, is_closing)

    def _has_news(self, number: int) -> bool:
        must_wait = self._turns[number].must_wait(self._over.delay)
        return self._sync_thread.has_closed(number) or self._is_due(number) or must_wait

    def _exchange(self, x: Tensor) -> bool:
        """Change the flat model as the rounds say. Returns whether it was finite."""
        is_sound = True
        for number, place in enumerate(self._plan.places):
            is_sound &= self._take(number, x[place])
            if self._is_due(number):
                is_sound &= self._contribute(number, x[place])
            while self._turns[number].must_wait(self._over.delay):
                is_sound &= self._take(number, x[place])
                time.sleep(0.005)
        return is_sound

    def _contribute(self, number: int, x: Tensor) -> bool:
        """Send the pseudo-gradient of x, a fragment. If that is not finite, take over the outer
        model, and return False."""
        phi, progress, turn = self._outer[number].phi, self._progress[number], self._turns[number]
        self._progress[number], turn.steps = Trained(), 0
        key = hash64(torch.tensor(self.steps), number)
        message = self._own[number].encode(x.cpu(), phi, key)
        if message is None:
            if self._rounds[number] > self._warned:  # it may be so in each step
                self._warned = self._rounds[number]
                log.warning(
                    "The model is not finite after %d steps. It goes on from that of all sites."
                    " Look at its data, GPU and learning rate.",
                    self.steps,
                )
            x.copy_(phi)
            return False
        loss = round(float(progress.loss) / progress.trained, 4)  # as the name of the file has it
        contribution = Contribution(
            self.site, progress.trained, progress.tokens, loss, len(message)
        )
        self._sent[number], turn.is_sent = (progress, contribution), True
        self._sync_thread.send(
            number, self._rounds[number], contribution, message.numpy().tobytes()
        )
        self._bytes_sent += len(message)
        return True

    def _take(self, number: int, x: Tensor) -> bool:
        """Take over the closed rounds of x, a fragment. Returns whether it was finite."""
        fragment, own, is_sound = self._outer[number], self._own[number], True
        while (closed := self._sync_thread.take(number)) is not None:
            sent, self._sent[number] = self._sent[number], None
            self._turns[number].is_sent = False
            if isinstance(closed, Skipped):
                self._restart(number, closed.number, closed.model)
                x.copy_(fragment.phi)
                self._progress[number] = Trained()
                continue
            self._rounds[number] += 1
            counts = sent is not None and any(c.name == sent[1].name for c in closed.contributions)
            old, messages = fragment.phi.clone(), [bytes_of(each) for each in closed.messages]
            fragment.step(closed.number, closed.contributions, messages)
            was_finite = all_finite(x)
            x.copy_(own.follow(x.cpu(), old, fragment.phi, counts))
            if not was_finite:  # then x is the outer model now
                is_sound, self._progress[number] = False, Trained()
            elif sent is not None and not counts:
                self._progress[number].restore(sent[0])
            names = [each.site for each in closed.contributions]
            log.info("Round %d of fragment %d: %s", closed.number + 1, number, ", ".join(names))
            if (closed.number + 1) % SAVE_EVERY == 0 and names[:1] == [self.site]:
                state = {name: value.clone() for name, value in fragment.state.items()}
                self._sync_thread.save(number, closed.number + 1, state)
        return is_sound


def bytes_of(message: bytes) -> Tensor:
    """As numbers, uint8 [B]."""
    return torch.frombuffer(bytearray(message), dtype=torch.uint8)


def _begin(files: Files, about: Mapping[str, Any], x: Tensor) -> Tensor:
    """The model that all sites start from: that of the first one, whose model is x."""
    is_first = files.begin(about)
    found = files.about()
    for key in differing(about, found):
        raise UserError(
            f"there is a run at this place already, and {key} is {found.get(key)} there but"
            f" {about.get(key)} here; use the same arguments and model, or another place",
            "over",
        )
    patience = time.monotonic() + START_S
    while not is_first and not files.starts() and time.monotonic() < patience:
        time.sleep(0.2)
    if not files.starts():
        files.start({"model": x})
    return files.started({"model": x})["model"]
