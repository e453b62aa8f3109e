"""The strategy for connected workers. Each step of the user's loop is a step of a replica."""

import math
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, ClassVar

import numpy as np
import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.algorithms.rules.parallel import Parallel
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.comm import Averaging, all_finite
from decentral.core.measurements import squared_distance
from decentral.core.method import adapt_to_consensus, next_segment
from decentral.core.pace import trains
from decentral.core.segment import Segment
from decentral.core.synchronous import SynchronousReplica
from decentral.errors import UserError
from decentral.network.peer import PeerComm
from decentral.topology import Topology
from decentral.training.model.flat_model import copy_tensors, local
from decentral.training.recovery import change_workers
from decentral.utils.messages import say
from decentral.wrapper.core.checks import (
    check_arguments,
    check_first_step,
    find_different,
    replace_different,
)
from decentral.wrapper.core.model import UserModel, parameters_hash, trained_parameters
from decentral.wrapper.core.state import State, save_copies_from_first_rank
from decentral.wrapper.core.strategy import Strategy
from decentral.wrapper.core.user_optimizers import UserOptimizers
from decentral.wrapper.peers.changes import carry_over, parts_by_parameter
from decentral.wrapper.peers.deferred_send import DeferredSend
from decentral.wrapper.peers.gradient_sync import GradientSync
from decentral.wrapper.peers.in_pieces import average_in_pieces, has_pieces
from decentral.wrapper.peers.method_state import MethodState
from decentral.wrapper.peers.pace import StepTimer
from decentral.wrapper.peers.pruned_weights import PrunedWeights
from decentral.wrapper.peers.skipped_steps import SkippedSteps, only_averages_models


class Peers(Strategy):
    """Workers that take their steps together and exchange over `comm`.

    Keyword `options` are passed to `MethodState`.
    """

    has_one_group: ClassVar[bool] = True
    """Whether the default process group has the processes of all workers."""

    def __init__(
        self,
        model: UserModel,
        optimizers: UserOptimizers,
        algorithm: Algorithm,
        comm: PeerComm,
        topology: Topology | None,
        **options: Any,
    ):
        super().__init__(model, optimizers, algorithm.rule.one_model)
        self.algorithm = algorithm
        self.comm = comm
        self._topology = topology
        self._has_plain_step = getattr(type(algorithm.rule), "step", None) is AdaptThenCombine.step
        self.method = MethodState(model, optimizers, algorithm, comm, **options)
        self.position = self.method.position
        self._started_segment: Segment | None = None  # the next step, if its averaging is in flight
        self._has_lost_average = False  # whether a loaded state had an average in flight
        self._deferred = DeferredSend(model.module)
        self._has_reported_replacement = False
        self._pruned = PrunedWeights(model)
        self._timer = StepTimer(algorithm.rule.delay)
        can_idle = only_averages_models(algorithm) and not algorithm.rule.overlaps
        self.skipped = SkippedSteps(model, can_idle and self.has_one_group and comm.n > 1)
        self._announce_batch: Callable[[], None] | None = None  # set inside `uneven_inputs`
        self.gradients = GradientSync(self)
        if not algorithm.rule.one_model:
            save_copies_from_first_rank()

    @property
    def replica(self) -> SynchronousReplica:
        return self.method.replica

    @property
    def steps(self) -> int:
        return self.position.steps

    @property
    def period(self) -> int | None:
        return self.algorithm.schedule.period

    @property
    def bytes_sent(self) -> int:
        return self.comm.bytes_sent

    @property
    def timeout_s(self) -> float:
        """The time in seconds that this worker waits for the others in an exchange."""
        return self.comm.transport.timeout.seconds

    # A step.

    def check_ready(self) -> None:
        """Raise the PeerError of an earlier exchange, if one has failed."""
        if self.comm.failure is not None:
            raise self.comm.failure

    def prepare_gradient_average(self) -> None:
        """Adapt to unfrozen parameters, before gradients are averaged ahead of `step`."""
        self.check_ready()
        # A loop may freeze layers for a single pass, as GANs do, so only `step` reacts to that.
        if self.gradients.has_new_parameters():
            self._follow_changes()
        if self._loaded_weights.have_changed():
            self.replica.errors.clear()
        if self._announce_batch is not None:
            self._announce_batch()

    def _begin_step(self, loss: float | Tensor | None) -> None:
        if not self._trains_next():
            raise UserError(
                "this worker is slow and skips this step; put the gradient and optimizer.step()"
                " under `if not optimizer.rests():`",
                "pace",
            )
        check_arguments(self.algorithm, loss, self.optimizers.param_groups)
        self._deferred.after_gradient(self.comm)
        self.gradients.watch()
        self._prepare_step()
        self.model.begin_step()

    def _prepare_step(self) -> None:
        """Check for weights loaded since the last step, and adapt to frozen or added parameters.

        Inside `optimizer.join()`, also tell the other workers that this worker has a batch.
        """
        self._notice_replaced_weights()
        self._follow_changes()
        self.skipped.count_step()
        if self._announce_batch is not None:
            self._announce_batch()

    @property
    def _depends_on_weights(self) -> bool:
        """Whether the method has a state or a message that belongs to the current weights."""
        return bool(self.replica.state or self.algorithm.bits or self.algorithm.overlap)

    @property
    def _clips_sent_changes(self) -> bool:
        """Whether the rule sends pseudo-gradients, and clips those that are outliers."""
        return self.algorithm.rule.sends_changes and self.algorithm.clip_changes is not None

    def _notice_replaced_weights(self) -> None:
        """Mark this worker if the script has replaced its weights since the last step.

        A plain average then takes a new anchor by itself. Other methods need a `restart`.
        """
        replaced, loaded = self.method.replaced, self._loaded_weights
        if self.optimizers.are_stepped_by_loop:  # any change may be the loop's step
            replaced.forget()
        if self.steps == 1 and not self.algorithm.rule.plain_average:
            replaced.forget()  # a constraint, such as clamping, may move the initial weights far
        if self._depends_on_weights and not self.is_new:
            replaced.before_step()
            if not self.algorithm.rule.plain_average:
                loaded.check()
            elif loaded.have_changed():
                replaced.found.fill_(True)
        loaded.forget()
        is_replaced = self._depends_on_weights and replaced.peek()
        if not self._has_stepped:
            self._find_pruned()
        if is_replaced and not self.algorithm.rule.plain_average:
            if not all(all_finite(local(p)) for p in self.model.named.values()):
                replaced.found.zero_()  # averages leave out this worker
            elif not self._clips_sent_changes:  # otherwise the workers vote in `run_step`
                self._refuse_replacement()
            return
        if is_replaced and self.algorithm.bits and not self._has_reported_replacement:
            self._has_reported_replacement = True
            say(
                "Weights were replaced. After each such change, one global average sends the whole"
                " model despite bits."
            )

    def _find_pruned(self) -> None:
        """Find the pruned weights, whose zeros a quantized average would fill."""
        if self.algorithm.quantized_bits:
            self._pruned.find()

    def _refuse_replacement(self) -> None:
        """Raise UserError, because the method's state does not fit the replaced weights."""
        self.method.replaced.found.zero_()
        raise UserError(
            f"weights were replaced before step {self.steps + 1}, but the state of"
            f" {self.algorithm.name} belongs to the old ones; call optimizer.restart() on all"
            " workers after such a change"
        )

    def _vote_on_replacement(self) -> None:
        """Decide with all workers whether the script has replaced the weights.

        If it has, restart the outer optimizer, or raise UserError if the rule has its own state.
        """
        found = self.method.replaced.found
        # With clip_changes, a jump on a minority of the workers is an outlier, which gets clipped.
        if self.mean_of_all(found.float()) <= (0.5 if self.algorithm.clip_changes else 0):
            found.zero_()
        elif not self.algorithm.rule.plain_average:
            self._refuse_replacement()
        else:
            say("Weights were replaced, so the outer optimizer starts anew from their mean.")
            self.model.gather()
            self.replica.x.copy_(self.comm.mean(self.replica.x, self.steps))
            self.model.scatter()
            self.replica.reset_state()

    def _skip_on_overflow(self, found_inf: bool) -> bool:
        """Return whether to skip the local step because a GradScaler found an overflow.

        `found_inf` is this process's result. In the first step and in steps with an exchange, all
        workers skip together. Otherwise only the affected worker skips, and the step still counts.
        """
        if not self._any_overflows(found_inf):
            return False
        self.gradients.reset()
        if self._is_alone_in_step():  # the other workers continue, so the step counts
            self.run_step(self.next_segment(), skips=True)
        return True

    def _any_overflows(self, found_inf: bool) -> bool:
        """Return whether `found_inf`, a GradScaler's overflow flag, is True on any process.

        In a step without an exchange, only the processes of this worker are considered.
        """
        if self._is_alone_in_step():
            return self.model.on_any_process(found_inf)
        flag = torch.tensor(float(found_inf), device=self.model.parameters.device)
        self.skipped.announce_exchange(self.steps)
        return bool(self.mean_of_all(flag) > 0)

    def _is_alone_in_step(self) -> bool:
        """Return whether other workers exist but the next step has no exchange with them."""
        if self.is_new or self.comm.n == 1 or self.algorithm.rule.overlaps:
            return False
        return not self.replica.exchanges(self.next_segment())

    def _begin_run(self) -> None:
        """Compare the workers' first weights and gradients, and reset the method's state."""
        # `launch` deals out the batches, and compares those instead of the gradients.
        may_be_equal = self.gradients.may_be_equal or not self.has_one_group
        check_first_step(self.model, self.comm, may_be_equal)
        errors = self.replica.errors.state_dict()  # of this step's mean gradient
        self._reset_method()
        self.replica.errors.load_state_dict(errors, self.replica.x.device)

    def _take_step(self, loss: float | Tensor | None, tokens: float | Tensor) -> None:
        if loss is not None:
            self.position.add_loss(loss)
        if self._has_lost_average:  # resend it, with the buffers from before this forward pass
            self._has_lost_average = False
            self.model.gather(buffers=False)
            self._start_next_average()
        segment, self._started_segment = self._started_segment or self.next_segment(), None
        self.run_step(segment)
        self._start_next_average()

    def next_segment(self) -> Segment:
        """Return a one-step `Segment` that says how the workers average in the next step."""
        self.position.report_to_schedule(self.replica.common_lr)
        return next_segment(self.algorithm, self.steps, stops=[self.steps + 1])

    def run_step(self, segment: Segment, skips: bool = False) -> None:
        """Run the one step that `segment` describes: the local update and any due exchange.

        If `skips` is True, the worker takes part in the exchange but takes no local step.
        """
        stopwatch = self.comm.transport.stopwatch
        stopwatch.reset()  # forget waits outside steps
        step = segment.start
        replica = self.replica
        rule = self.algorithm.rule
        self.comm.start_deferred()
        exchanges = self.replica.exchanges(segment)
        if exchanges:
            self.skipped.announce_exchange(step)
        has_outer_step = segment.global_average and self.algorithm.outer is not None
        # The vote waits for all workers. Steps that clip do so already, even with a `delay`.
        if has_outer_step or (self._clips_sent_changes and rule.clips_at(step)):
            self._vote_on_replacement()
        if skips:
            segment = replace(segment, pace=(0.0,))
        if self.gradients.is_due and not skips:
            # Under `launch`, a worker that has just joined is alone in taking its first step.
            is_first = step == 0 or (self.has_one_group and not self._has_stepped)
            self.gradients.before_step(compares=is_first)
        if type(replica.rule_at(step)).step is Parallel.step and not skips:
            self._step_with_mean_gradient(step)
        elif not exchanges:
            self._step_without_copy(step, skips)
        else:
            self._exchange(segment, skips)
            self.optimizers.average_remembered(replica.mix_)
        if replica.ends_warmup(step):
            self.model.free_gradient()
            self.gradients.unwatch()
        self.comm.take_events()  # only the simulated clock reads them
        if self.method.pace is not None or rule.delay:  # reading the stopwatch syncs a GPU
            step_s = self._timer.end_step(stopwatch.take())
            if self.method.pace is not None:
                if not skips:
                    self.method.pace.add(step_s)
                if segment.global_average or (rule.period and (step + 1) % rule.period == 0):
                    self.method.pace.share(step)
        self.position.end_step(not skips, segment.global_average, self.mean_of_all)
        if self._depends_on_weights:
            self.method.replaced.after_step()
        if replica.overlap is not None and replica.overlap.is_busy:
            send = partial(replica.overlap.send, replica.models(), self.steps)
            self._deferred.defer(self.comm, send)

    def _step_without_copy(self, step: int, skips: bool) -> None:
        """Take the local step on the model itself, unless this worker `skips` it."""
        self._free_copy()
        with self.replica.following_recipe(step):
            if not skips:
                self.optimizers.step_model()

    def _free_copy(self) -> None:
        """Release the flat copy of the model, if the method reads it only within an exchange."""
        if self._has_plain_step and self.replica.overlap is None:
            self.model.free()

    def _exchange(self, segment: Segment, skips: bool) -> None:
        """Take a step with an exchange, and write the result into the model."""
        is_near = not self.comm.transport.is_distant
        if self._has_plain_step and is_near and has_pieces(self.replica, self.model, segment):
            self._step_without_copy(segment.start, skips)
            if average_in_pieces(self.replica, self.model, segment):
                return
            segment, skips = replace(segment, pace=(0.0,)), True
        self.model.allocate()
        # The local step gathers the parameters itself, unless this worker skips it.
        self.model.gather(parameters=skips or not self.algorithm.rule.plain_average)
        if segment.informs_schedule:
            report = self.replica.run_steps(segment)
            if report.moved is not None:
                self._update_schedule(segment.start, report.moved, report.gradient_square)
        else:
            self.replica.run_step(segment, segment.start)
        if self.method.replaced.take_new_zeros():
            self._find_pruned()
        with self._pruned.kept():
            self.model.scatter()
        self._free_copy()

    def _step_with_mean_gradient(self, step: int) -> None:
        """Take the step of `Parallel` on the model itself, which needs no flat copy of it."""
        replica = self.replica
        replica.has_mean_gradient = False
        self.model.gather(parameters=False)
        with replica.averaging_buffers(Averaging.EVERYONE):
            self.optimizers.step_model()
        needs_copy = replica.ends_warmup(step) or self.model.reshards
        needs_copy |= self.comm.left_out is not None
        if needs_copy:
            self.model.gather(buffers=False)
            replica.repair_and_anchor(step, has_averaged=False)
        self.model.scatter(parameters=needs_copy)

    def _start_next_average(self) -> None:
        """Start sending the model for the next step, if the method averages before its gradient."""
        # After a global average, the schedule first needs the learning rate of the next step.
        # In `join`, nobody knows yet whether there is a next step.
        overlaps = self.algorithm.rule.overlaps and self._announce_batch is None
        if overlaps and not self.position.has_unreported_average:
            self._started_segment = self.next_segment()
            self.replica.start_average_early(self._started_segment)

    def _discard_started_average(self) -> None:
        self.comm.start_deferred()  # another worker may have started it
        self.replica.discard_pending_average()
        self._started_segment = None

    @contextmanager
    def taking_mean(self) -> Iterator[None]:
        """Let the block replace the model by the workers' mean, as the method's own change."""
        self._discard_overlapped_average()
        if self._depends_on_weights:
            self.method.replaced.before_step()
        yield
        self.method.replaced.accept()

    def _discard_overlapped_average(self) -> None:
        """Drop the average in flight with `overlap`, before the models are replaced."""
        self.comm.start_deferred()
        if self.replica.overlap is not None:
            self.replica.overlap.discard()
            self.replica.errors.clear()

    def _update_schedule(self, step: int, moved: np.ndarray, square: np.ndarray | None) -> None:
        """Average two measurements over all workers, and pass them to the adaptive schedule.

        `moved` is the squared distance by which gossip moved this process's parameters in `step`,
        and `square` is the squared norm of its gradient.
        """
        assert square is not None, "measured with `moved`"
        assert self._topology is not None, "the models moved along its links"
        of_this_process = torch.from_numpy(np.concatenate([moved, square]))
        of_this_worker = self.replica_groups.sum(of_this_process.to(self.replica.x.device))
        means = self.replica_groups.share(self.comm.mean(of_this_worker, step, counted=False))
        moved_mean, square_mean = means.tolist()
        lr = self.replica.common_lr
        adapt_to_consensus(self.algorithm, self._topology, step, moved_mean, square_mean, lr)

    def _follow_changes(self) -> None:
        """Update the set of averaged parameters if the loop has frozen, unfrozen or added any.

        Newly frozen parameters are set to their mean over all workers. The remaining parameters
        keep their method state. If the method has a delay, messages may be in flight, so all
        parameters are averaged and the method restarts.
        """
        self._agree_on_state()
        model = self.model
        old = self.replica
        if not model.has_changed(self.optimizers.param_groups):
            return
        now = trained_parameters(model.module, self.optimizers.param_groups)
        self.catch_up()
        if old.overlap is not None and old.overlap.is_busy:
            self.comm.start_deferred()
            old.overlap.send(old.models(), self.steps)  # after a resume
            model.gather()
            old.overlap.finish(old.models())
            model.scatter()
        self._discard_started_average()
        starts_anew = old.rule.delay > 0
        trained = [p for name, p in model.named.items() if starts_anew or name not in now]
        trained += self.optimizers.remembered_models(trained)
        new = [p for name, p in now.items() if name not in model.named]

        def make_equal() -> None:
            """Average the `trained` parameters. Copy the `new` ones from the first worker."""
            of_first = partial(self.comm.copy_of, root=0, step=self.steps)
            replace_different(trained, self.mean_of_workers, self.comm, model, self.steps)
            replace_different(new, of_first, self.comm, model, self.steps)

        self.comm.expect_parameters(parameters_hash(now))
        self.together("parameters", make_equal)
        parts = parts_by_parameter(old, model)
        model.average_only(now)
        self.skipped.watch(model)
        self.method.renew_replica(self.comm)
        self.method.replaced.accept()
        self.gradients.renew()
        self._find_pruned()
        if not starts_anew:
            carry_over(parts, old, self.replica, model)

    def _trains_next(self) -> bool:
        """Return whether this worker trains in the next step. Slow workers may skip steps."""
        pace = self.method.pace
        return pace is None or self.is_new or bool(trains((pace.fraction,), self.steps)[0])

    # Other calls of the loop: see `AveragingOptimizer`.

    @torch.no_grad()
    def rests(self) -> bool:
        """Return whether this worker skips the next step because it is slower than the others.

        If it does, this call also takes part in the exchange of that step.
        """
        self.check_ready()
        if self._trains_next():
            return False
        if self.optimizers.accumulates:
            return True
        self._prepare_step()
        self.idle()
        return True

    def idle(self) -> None:
        """Take part in a step without a gradient, unless a GradScaler makes all workers skip it."""
        if not (self._uses_scaler and self._any_overflows(False)):
            self.run_step(self.next_segment(), skips=True)

    @torch.no_grad()
    def catch_up(self) -> None:
        """Take an idle step for each step that the loop has skipped on this worker only.

        All workers must call this, and then make a collective call.
        """
        can_idle = not (self.is_new or self.replica.is_warmup(self.steps) or self._announce_batch)
        if self.skipped.announce_call(self.steps) and can_idle:
            self.check_ready()
            while self.steps < self.skipped.steps_of_others(self.steps, self.timeout_s):
                self._notice_replaced_weights()
                self.idle()
        self.skipped.reset()

    @contextmanager
    def uneven_inputs(self, announce_batch: Callable[[], None]) -> Iterator[None]:
        """Allow unequal numbers of batches per worker within a block, for `optimizer.join()`.

        Within the block, `announce_batch` is called before each step.
        """
        self._agree_on_state()
        if self.algorithm.rule.overlaps:
            self._discard_started_average()
        self._announce_batch = announce_batch
        try:
            yield
        finally:
            self._announce_batch = None
            self.replica.lr_of_all = None

    def restart(self) -> None:
        self._reset_method()
        self.gradients.renew()
        self._find_pruned()

    @torch.no_grad()
    def _reset_method(self) -> None:
        self._discard_started_average()
        self._loaded_weights.forget()
        self.model.gather()
        self.replica.reset_state()
        self.method.replaced.accept()

    @torch.no_grad()
    def consensus_distance(self) -> float:
        """Return the root mean square distance of the workers' models from their mean."""
        self.catch_up()
        self.model.gather()

        def measure() -> float:
            x, counted = self.replica.x, self.model.counted
            mean = self.mean_of_workers(x)
            square = self.replica_groups.sum(squared_distance(x[counted], mean[counted]))
            return float(self.replica_groups.share(self.mean_of_workers(square)))

        return math.sqrt(self.together("distance", measure))

    @torch.no_grad()
    def copy_model(self) -> list[Tensor]:
        """Return flat copies of the parameters and buffers that are averaged."""
        self.model.gather()
        return [flat.clone() for flat in self.model.flat]

    @torch.no_grad()
    def set_model(self, copies: Sequence[Tensor]) -> None:
        """Write the result of `copy_model` or `mean_model` into the model."""
        self.model.allocate()
        copy_tensors(copies, self.model.flat)
        self.model.scatter()

    def mean_model(self, local: Sequence[Tensor], with_copies: bool) -> list[Tensor]:
        """Return the mean over all workers of `local`, the flat tensors from `copy_model`.

        `with_copies` says whether the caller will also average copies of the model, such as an EMA.
        It must be equal on all workers.
        """

        def exchange() -> list[Tensor]:
            mean = self.mean_of_workers
            of_buffers, n = self.replica.buffer_averages.mean, self.comm.n
            pairs = zip(self.model.flat, local, strict=True)
            return [
                of_buffers(t, mean, n) if flat is self.model.buffers else mean(t)
                for flat, t in pairs
            ]

        return self.together("copies" if with_copies else "averaged", exchange)

    def means_of_different(self, tensors: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Return the `tensors` that differ between workers, and the local shard of each mean."""

        def exchange() -> tuple[list[Tensor], list[Tensor]]:
            different = find_different(tensors, self.comm, self.model, self.steps)
            if not different:
                return [], []
            shards = self.replica_groups.shards(different)
            local = shards.collect(different, shards.empty())  # a copy may be in host memory
            mean = self.mean_of_workers(local.to(self.replica.x.device))
            return different, shards.shards(mean.to(local.device))

        return self.together("averaged", exchange) if tensors else ([], [])

    def mean_of_workers(self, value: Tensor) -> Tensor:
        """Return the mean of `value` over the workers, without adding to `bytes_sent`."""
        return self.comm.mean(value, self.steps, counted=False)

    def mean_of_all(self, value: Tensor) -> Tensor:
        """Return the mean of `value` over all processes of all workers."""
        return self.replica_groups.mean_of_all(value, self.mean_of_workers)

    def together[T](self, purpose: str, exchange: Callable[[], T]) -> T:
        """Run the collective `exchange`, and return its result.

        `purpose` is a label with which the workers verify that they all make the same call.
        """
        self.check_ready()
        with self.comm.doing(purpose):
            return exchange()

    # Saving and loading.

    def _method_state(self) -> dict[Tensor, State]:
        return self.method.by_parameter(self.comm, self.is_new)

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._discard_started_average()
        self._loaded_weights.forget()
        self.method.replaced.forget()
        self.is_new = not self.method.load(state_dict, self.comm)
        self.gradients.renew()
        if not self.is_new:
            self._loaded_weights.expect()  # the script may load the model second
            self._mark_started()
            self._has_lost_average = self.algorithm.rule.overlaps

    def resume(self, state_dict: dict[str, Any]) -> None:
        self.load_state_dict(state_dict)
        self._agree_on_state()

    def _agree_on_state(self) -> None:
        """Drop rank-dependent state on all workers if any worker has loaded another worker's state.

        This needs an all-reduce: if all load the first worker's state, that worker sees no
        mismatch.
        """
        moved, self.method.has_moved = self.method.has_moved, None
        if moved is not None:
            local = torch.tensor(float(moved), device=self.replica.x.device)
            if self.together("state", lambda: self.mean_of_all(local.clone())) > 0 and not moved:
                self.method.forget_place()

    @torch.no_grad()
    def take_mean_of_others(self, is_new: bool) -> None:
        """Give each new worker the other workers' mean model, optimizer state and method state.

        All workers must call this. `is_new` says whether this worker receives the mean.
        """
        self._discard_overlapped_average()
        self.method.replaced.forget()
        self.model.gather()
        new = torch.tensor(is_new, device=self.replica.x.device)
        with self.optimizers.exchanging():
            self.together("state", lambda: change_workers(self.replica, self.comm, new))
        self.model.scatter()

    def shared(self, text: str) -> str:
        """Wait until all workers have called `save`, and return `text`, a checkpoint id, unchanged.

        `ElasticPeers` overrides this to return the first worker's id.

        Raises:
            UserError: If another worker makes a different call.
        """
        self.meet("save", self.steps)
        return text

    def meet(self, purpose: str, step: int) -> None:
        """Wait for all workers at a barrier that is labelled with `purpose` and `step`.

        Raises:
            UserError: If another worker makes a different call.
        """
        here = torch.zeros(1, device=self.replica.x.device)
        self.together(
            purpose, lambda: self.replica_groups.share(self.comm.mean(here, step, counted=False))
        )

    def wait_for(self, saving: Future[None]) -> None:
        """Wait until a checkpoint is written, and raise any error from writing it."""
        saving.result()
