"""The strategy of `wrap(..., over=URL)`, which connects a training loop to a site's state machine.

The site's first process runs the state machine, and passes its decisions to the other processes in
short collectives. No process therefore blocks for long in a collective, however slow the bucket is.
"""

import logging
import math
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.core.schedules import Never
from decentral.errors import RunError, UserError
from decentral.records.storage import background
from decentral.sites import Bucket
from decentral.sites.claims import Claims, block_size
from decentral.sites.manifests import Order
from decentral.sites.model_file import write_model
from decentral.sites.site import Site
from decentral.sites.threads import Threads
from decentral.utils.host_threads import host_threads, own_cores
from decentral.utils.messages import say, warn
from decentral.utils.wall_clock import REAL_TIME
from decentral.wrapper.core.checks import check_not_replaced
from decentral.wrapper.core.loaders import Data
from decentral.wrapper.core.model import UserModel
from decentral.wrapper.core.position import Position, has_begun
from decentral.wrapper.core.state import State, by_parameter, exact_numbers, restore_dtypes, split
from decentral.wrapper.core.strategy import Strategy
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.site.buffers import SiteBuffers
from decentral.wrapper.site.departure import PAUSE_S, Departure, ShardDeparture
from decentral.wrapper.site.start import bare, describe, join
from decentral.wrapper.site.weights import FirstBatch, SiteWeights

log = logging.getLogger(__name__)

IN_BUCKET = (
    "the bucket has the model, so there is nothing to save or load; call wrap again, and the site"
    " resumes from there. `decentral export` writes the model to keep. Load the state of your"
    " optimizer before wrap"
)


class Status(NamedTuple):
    """What the first process of a site reports to the others.

    `steps` and `share` are the estimated total steps and the completed share of the whole run.
    `open_steps` counts the site's steps that are not in the common model yet.
    """

    has_failed: float = 0
    has_news: float = 0
    waits: float = 0
    is_finished: float = 0
    steps: float = 0
    share: float = 0
    open_steps: float = 0


class SiteStrategy(Strategy):
    """Trains locally at this site, and takes outer steps with the other sites through a bucket.

    `same` holds the arguments of `wrap` that must agree on all sites.

    Attributes:
        machine: The site's state machine on the first process, and None on the others.
    """

    def __init__(
        self,
        model: UserModel,
        optimizers: UserOptimizers,
        algorithm: Algorithm,
        over: Bucket,
        same: Mapping[str, Any],
        seed: int,
        averages_buffers: bool = False,
    ):
        super().__init__(model, optimizers)
        self._over = over
        self._seed = seed
        self._weights = SiteWeights(model)
        self._position = Position(Never(), model.parameters.device)
        self._period = algorithm.rule.period or algorithm.schedule.period
        self._is_closed = self._is_leaving = self._keeps_local_model = self._averages_gradients = (
            False
        )
        self._bytes_before = 0
        self._claimed_for: int | None = None  # the data set size of the current claims
        self.machine: Site | None = None
        self._threads: Threads | None = None
        local = describe(model, same, over)
        self._buffers = SiteBuffers(bare(model), averages_buffers)
        with self._weights.opened():
            self.machine = self._on_first(
                lambda: join(local, self._buffers, algorithm, over, self._weights)
            )
        self._broadcast_buffers()
        if self.machine is not None:
            self._threads = Threads(self.machine)
            self._threads.start()
            self._departure = Departure(self.machine, self._threads, self._weights, self._buffers)
        else:
            self._departure = ShardDeparture(self._weights)
        weakref.finalize(self, self._departure.begin).atexit = False
        run = self.machine and self.machine.run
        self.total_steps, self.total_tokens = self._from_first(
            run and (run.total_steps, run.total_tokens)
        )
        self._first_batch = FirstBatch(model.module)
        self._status = self._share_status()

    @property
    def steps(self) -> int:
        return self._position.steps

    @property
    def period(self) -> int | None:
        return self._period

    @property
    def bytes_sent(self) -> int:
        return self._bytes_before + (0 if self.machine is None else self.machine.bytes_sent)

    @property
    def is_finished(self) -> bool:
        return bool(self._status.is_finished)

    @property
    def has_end(self) -> bool:
        """Whether the run has `total_steps` or `total_tokens`."""
        return (self.total_steps, self.total_tokens) != (None, None)

    # A step.

    def check_ready(self) -> None:
        """Raise UserError if the run has ended, the site has left, or weights were loaded."""
        if self.is_finished:
            raise UserError(
                "the run has reached its end, so no more steps count; loop over"
                " optimizer.batches(loader), or end your loop when optimizer.is_finished"
            )
        if self._is_closed:
            raise UserError(
                "this site has left the run by close() or average(); call them after the last step,"
                " and evaluate earlier inside `with optimizer.averaged():`"
            )
        self.restart()

    def _begin_step(self, loss: float | Tensor | None) -> None:
        """Raise UserError if parameters were frozen, unfrozen or added since `wrap`."""
        if self.model.has_changed(self.optimizers.param_groups):
            raise UserError(
                "all sites must train the same parameters from the first step to the last, but"
                " some were frozen, unfrozen or added; start a new run for them, at another place",
                "over",
            )

    def _skip_on_overflow(self, found_inf: bool) -> bool:
        return self.model.on_any_process(found_inf)

    def _begin_run(self) -> None:
        """Check that the model's parameters were not replaced after `wrap`."""
        check_not_replaced(self.model)

    def _enable_gradient_sync(self) -> bool:
        """Average gradients over the site's processes from now on. Warn, and return True."""
        self._averages_gradients = True
        if self.machine is not None:
            warn(
                "The processes of this site have different gradients, so each step averages them."
                " Share the model by DistributedDataParallel or fully_shard before wrap: that is"
                " faster, and lets the loop clip the mean."
            )
        return True

    def _take_step(self, loss: float | Tensor | None, tokens: float | Tensor) -> None:
        count = self._check_tokens(tokens)
        self._weights.is_trained = False
        for parameter in self.model.named.values() if self._averages_gradients else ():
            local = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad
            parameter.grad = self.replica_groups.mean(local.to_dense().contiguous())
        self.optimizers.step_model()
        self._position.end_step(True, False, self.replica_groups.mean)
        first_batch = self._first_batch.take()
        self._departure.loop = threading.current_thread()
        if self.machine is not None:
            self.machine.first_batch = self.machine.first_batch or first_batch
            loss = loss.detach().double().mean() if isinstance(loss, Tensor) else loss
            lr = float(self.optimizers.param_groups[0].get("lr", 1))
            self.machine.count_step(count, math.nan if loss is None else loss, lr)
        self._synchronise()

    def _check_tokens(self, tokens: float | Tensor) -> int:
        try:
            count = float(tokens)
        except TypeError, ValueError, RuntimeError:
            count = math.nan
        if not 0 <= count < 1e15:
            raise UserError(f"must be one number, at least 0; got {tokens!r:.80}", "tokens")
        if self.total_tokens is not None and not count and self.machine and not self.machine.steps:
            raise UserError(
                "the run ends after total_tokens, so each step must report its tokens; call"
                " optimizer.step(tokens=...)"
            )
        return round(count)

    @torch.no_grad()
    def _synchronise(self) -> None:
        """Apply finished rounds and send due updates. Block while a round must be awaited."""
        while (status := self._share_status()).has_news or status.waits:
            if not status.has_news:
                time.sleep(PAUSE_S)
                continue
            with self._weights.opened(), host_threads(own_cores()):
                is_finite = self.machine is None or self.machine.exchange()
            self._broadcast_buffers()
            if self._threads is not None:
                self._threads.wake()
            if self._sum([not is_finite])[0]:
                self.optimizers.forget_not_finite()
        self._weights.is_trained = True

    def _share_status(self) -> Status:
        """Broadcast the status from the first process. Raises RunError if the site has failed."""
        machine = self.machine
        local = Status()
        failure = None
        if machine is not None:
            machine.watch()
            failure = self._failure(machine)
            waits = not machine.may_leave if self._is_leaving else machine.must_wait
            steps, tokens = machine.trained()
            progress = steps, machine.run.share(steps, tokens), machine.open_steps
            local = Status(
                failure is not None, machine.has_news, waits, machine.is_finished, *progress
            )
        self._status = Status(*self._sum(local))
        if isinstance(self._departure, ShardDeparture):
            self._departure.has_open_steps = self._status.open_steps > 0
        if self._status.has_failed:
            self._fail(self._from_first(failure))
        return self._status

    def _failure(self, machine: Site) -> str | None:
        """Return the reason why this site cannot continue, or None."""
        assert self._threads is not None, "the machine has them"
        if (error := self._threads.error) is not None:
            if not isinstance(error, RunError):
                log.error("A thread of this site has failed", exc_info=error)
            return str(error) or repr(error)
        return machine.leave_failure() if self._is_leaving else None

    def _fail(self, why: str) -> NoReturn:
        """Leave the run, save this site's local model to a file, and raise RunError."""
        self._is_closed = self._keeps_local_model = True
        local = self.copy_model()[0]
        kept = ""
        if self.machine is not None and self._threads is not None:
            self._threads.stop()
            path = Path(f"{self.machine.label}-{self.machine.id}.safetensors").absolute()
            try:
                write_model(path, self.machine.run, local, buffers=self._buffers.read())
                kept = f", which is also in {path}"
            except OSError as error:
                kept = f", which could not be written to {path}: {error}"
        raise RunError(
            f"the last work of this site is not in the common model: {why}. The site keeps its own"
            f" model{kept}"
        )

    # The job, and its end.

    def next_step(self) -> Status | None:
        """Return the run's status before this site's next step, or None if the run has ended.

        If the estimated progress has reached the end, this waits for the round that confirms it.
        """
        if self._status.share >= 1 and not self.is_finished:
            self._contribute_all()
        return None if self.is_finished else self._status

    def claim(self, data: Data, in_step: int) -> tuple[range, int | None]:
        """Reserve the next block of samples for this site, so that no other site trains on them.

        `in_step` is the number of samples that the site uses in one step.

        Returns:
            The samples' positions in the concatenation of all epochs, and the seed that shuffles
            each epoch (None without shuffling).
        """
        machine = self.machine
        if machine is not None and (machine.claims is None or self._claimed_for != data.samples):
            block = block_size(data.samples, in_step, machine.plan.period)
            order = Order(seed=self._seed if data.shuffles else None, block=block)
            machine.claims = Claims(
                machine.store, machine.run.id, machine.id, data.samples, order, warn
            )
            self._claimed_for = data.samples
        claims = machine and machine.claims
        self._wait_until(lambda: claims is None or bool(claims.blocks), checks=True)
        found = None
        if claims is not None and self._threads is not None:
            start = claims.blocks.popleft() * claims.order.block
            found = range(start, start + claims.order.block), claims.order.seed
            self._threads.wake()
        return self._from_first(found)

    def _contribute_all(self) -> None:
        """Wait until the common model includes all of this site's steps, or raise RunError."""
        self._set_leaving(True)
        self._synchronise()
        self._set_leaving(False)

    def _set_leaving(self, is_leaving: bool) -> None:
        self._is_leaving = is_leaving
        if self.machine is not None and self._threads is not None:
            self.machine.set_leaving(is_leaving)
            self._threads.wake()

    def close(self) -> None:
        """Contribute this site's remaining steps, leave the run, and stop its threads."""
        if self._is_closed:
            return
        self._contribute_all()
        self._is_closed = True
        self.optimizers.expect_steps()
        threads = self._threads
        deadline = REAL_TIME.now() + self._over.patience_s
        if threads is not None:
            threads.stop(saves=True)
        self._wait_until(lambda: not threads or threads.have_ended() or REAL_TIME.now() > deadline)
        self._share_status()

    def restart(self) -> None:
        """Raise UserError if other weights were loaded into the model, and else do nothing."""
        try:
            self._loaded_weights.check()
        except UserError:
            raise UserError(f"other weights were loaded into the model, but {IN_BUCKET}") from None

    # The processes of the site.

    def _sum(self, values: Sequence[float]) -> list[float]:
        """Sum each of `values` over the processes of the site."""
        if self.replica_groups.local_group is None:
            return [float(value) for value in values]
        local = torch.tensor(values, dtype=torch.float64, device=self.model.parameters.device)
        return self.replica_groups.sum(local).tolist()

    def _from_first(self, value: Any) -> Any:
        values = [value]
        if self.replica_groups.local_group is not None:
            dist.broadcast_object_list(values, src=0, group=self.replica_groups.local_group)
        return values[0]

    def _broadcast_buffers(self) -> None:
        """Give all processes the averaged buffers of the first one, as DDP does in each step."""
        if self._buffers.is_averaged and self.replica_groups.local_group is not None:
            self._buffers.write(self._from_first(self.machine and self._buffers.read()))

    def _wait_until(self, is_over: Callable[[], bool], checks: bool = False) -> None:
        """Poll until `is_over()` is True on all processes of the site.

        If `checks` is True, a failure of the site during the wait raises RunError.
        """
        while self._sum([not is_over()])[0]:
            if checks:
                self._share_status()
            if self._threads is not None:
                self._threads.wake()
            time.sleep(PAUSE_S)

    def _on_first(self, call: Callable[[], Site]) -> Site | None:
        """Run a slow `call` on the first process only. If it fails, raise on all processes."""
        if self.replica_groups.local_group is None:
            return call()
        running = background(call) if self.replica_groups.exchanges else None
        self._wait_until(lambda: running is None or running.done())
        error = running and running.exception()
        if (message := self._from_first(error and str(error))) is not None:
            raise error or UserError(message)
        return running and running.result()

    # The model and the state.

    @torch.no_grad()
    def copy_model(self) -> list[Tensor]:
        """Return a flat CPU copy of the trained parameters, and copies of any averaged buffers."""
        local = torch.empty_like(self.model.parameters, device="cpu")
        with self._weights.opened():
            self._weights.read(slice(0, len(local)), local)
        buffers = self._buffers.read() if self._buffers.is_averaged else {}
        return [local, *buffers.values()]

    @torch.no_grad()
    def set_model(self, copies: Sequence[Tensor]) -> None:
        """Write the result of `copy_model` or `mean_model` into the model."""
        keys = self._buffers.keys() if self._buffers.is_averaged else []
        count = len(copies) - len(keys)
        start = 0
        was_trained = self._weights.is_trained
        with self._weights.opened():
            for copy in copies[:count]:
                self._weights.write(slice(start, start + len(copy)), copy)
                start += len(copy)
        self._buffers.write(dict(zip(keys, copies[count:], strict=True)))
        self._weights.is_trained = was_trained  # `averaged` restores the weights that it replaces

    def mean_model(self, local: Sequence[Tensor], with_copies: bool) -> list[Tensor]:
        """Return the sites' common model as flat tensors, or `local` if this site has failed.

        Raises:
            UserError: If `with_copies` is True. Sites cannot average model copies such as an EMA.
        """
        if with_copies:
            raise UserError(
                "sites exchange only the parameters that train, so a copy of the model has no mean;"
                " omit it, so that each site keeps a local copy"
            )
        if self._keeps_local_model:
            return [*local]
        flat, *buffers = local
        if buffers:
            common = self._from_first(self._buffers.common)
            buffers = [*map(common.get, self._buffers.keys(), buffers)]
        if self.machine is None:
            return [flat, *buffers]
        return [*(rounds.fragment.phi for rounds in self.machine.rounds), *buffers]

    def means_of_different(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Return empty lists, because a site cannot compare tensors with other sites."""
        return [], []

    def _method_state(self) -> dict[Tensor, State]:
        """Return the site's step and byte counts as per-parameter optimizer state."""
        progress = self._position.tensor(1, 0, self.bytes_sent)
        states = by_parameter({}, progress, self.model)
        if not self.is_new:
            next(iter(states.values())).update(exact_numbers({}, progress, {}))
        return states

    def resume(self, state_dict: dict[str, Any]) -> None:
        """Resume from the optimizer state that was loaded before `wrap`, including its step count.

        Any state of the method in it is dropped with a warning, because the bucket holds that
        state.
        """
        of_optimizers, of_method = split(state_dict, self.optimizers.param_groups)
        self.optimizers.load_state_dict(of_optimizers)
        try:
            progress, _, states = restore_dtypes([*of_method.values()])
            if progress is None or not has_begun(progress):
                return
            *_, self._bytes_before = self._position.load(progress)
            self._mark_started()
            has_more = any(states)
        except UserError:  # of another schedule, or rounded by torch
            has_more = True
        if has_more:
            say(
                "This site keeps the state of your optimizer, but not what a method has stored in"
                " it: the bucket has the outer model and its momentum"
            )
