"""Lets a worker catch up after its loop has skipped `optimizer.step()`, as for a bad batch.

A skip cannot be counted when it happens, because the loop may retry with another batch. The worker
just stays a step behind, until the next call that all workers make, such as `averaged`. There it
takes steps without a gradient while another worker has more steps from no more passes of the loop.
Workers publish these counts in the store, because the others may be blocked in an exchange.
"""

import json
import time
from contextlib import suppress
from typing import NamedTuple

import torch.distributed as dist
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.errors import PeerError
from decentral.network.agreement import default_store
from decentral.wrapper.core.model import UserModel


def only_averages_models(algorithm: Algorithm) -> bool:
    """Return whether the method exchanges only models, so that a worker can skip a local step."""
    rule = algorithm.rule
    return not algorithm.schedule.needs_plain_average and (rule.plain_average or rule.has_schedule)


class Progress(NamedTuple):
    """What a worker publishes before each exchange, and before each call that all workers make.

    Attributes:
        calls: The number of such calls, including the one that the worker is in.
        exchanges: The number of exchanges, including the one that the worker is in.
        steps: The number of completed steps.
        passes: The number of passes of the loop since the previous call.
        is_exchanging: Whether the worker is about to exchange in its next step.
    """

    calls: int
    exchanges: int
    steps: int
    passes: int
    is_exchanging: bool


class SkippedSteps:
    """Counts the passes of a worker's loop, and compares them with those of the other workers.

    A pass is a `backward` or a `zero_grad`, whichever the loop calls more often. If `is_enabled` is
    False, nothing is published, and the worker is never behind.
    """

    def __init__(self, model: UserModel, is_enabled: bool):
        self._is_enabled = is_enabled
        self._calls = 0
        self._exchanges = 0
        self._passes_per_step: set[int] = set()  # the numbers that have occurred
        self._hook = None
        self.reset()
        if is_enabled:
            self._store = default_store()
            wraps = self._store.add(f"decentral/wraps/{dist.get_rank()}", 1)
            groups = model.replica_groups
            self._number = groups.number
            self._keys = [f"decentral/progress/{wraps}/{rank}" for rank in groups.workers]
            self.watch(model)
            self._publish(0)

    def watch(self, model: UserModel) -> None:
        """Count the backward passes that reach the last trained parameter of `model`."""
        if self._hook is not None:
            self._hook.remove()
        if self._is_enabled:
            *_, last = model.named.values()
            self._hook = last.register_post_accumulate_grad_hook(self._count_backward)

    def reset(self) -> None:
        """Count from zero, because all workers are at the same place in the loop."""
        self._backwards = self._zero_grads = self._steps = self._passes_at_step = 0

    @property
    def _passes(self) -> int:
        return max(self._backwards, self._zero_grads)

    def _count_backward(self, _: Tensor) -> None:
        self._backwards += 1

    def count_zero_grad(self) -> None:
        self._zero_grads += 1

    def count_step(self) -> None:
        self._passes_per_step.add(self._passes - self._passes_at_step)
        self._passes_at_step = self._passes
        self._steps += 1

    def announce_exchange(self, step: int) -> None:
        """Publish that this worker is about to wait for the others in `step`."""
        self._exchanges += 1
        self._publish(step, is_exchanging=True)

    def announce_call(self, steps: int) -> bool:
        """Publish that this worker makes a call after `steps`. Return whether it may be behind."""
        self._calls += 1
        self._publish(steps)
        usual = self._steps * min(self._passes_per_step, default=1)
        return self._is_enabled and self._passes > usual

    def steps_of_others(self, steps: int, timeout_s: float) -> int:
        """Return the maximum steps of the workers that have made no more passes than this one.

        First waits until all are in this call, or in an exchange that this worker has not reached.

        Raises:
            PeerError: If a worker is not there within `timeout_s`. It names the step `steps`.
        """
        end = time.monotonic() + timeout_s
        pause_s = 0.001
        while True:
            try:
                values = self._store.multi_get(self._keys)
            except RuntimeError as error:  # the process that hosts the store has ended
                raise PeerError(self._number, steps, None, str(error)) from error
            workers = [Progress(*json.loads(value)) for value in values]
            late = [
                number
                for number, worker in enumerate(workers)
                if worker.calls < self._calls and worker.exchanges <= self._exchanges
            ]
            if not late:
                return max(self._target(each) for each in workers if each.passes <= self._passes)
            if time.monotonic() > end:
                reason = (
                    f"worker {late[0]} has not arrived within timeout_s={timeout_s:g}; call"
                    " averaged(), save() and the like on all workers"
                )
                raise PeerError(self._number, steps, late[0], reason)
            time.sleep(pause_s)
            pause_s = min(2 * pause_s, 0.05)

    def _target(self, worker: Progress) -> int:
        """Return the steps of `worker`, including one in which it waits for this worker."""
        is_waiting = worker.is_exchanging and worker.exchanges > self._exchanges
        return worker.steps + is_waiting

    def _publish(self, steps: int, is_exchanging: bool = False) -> None:
        if self._is_enabled:
            progress = Progress(self._calls, self._exchanges, steps, self._passes, is_exchanging)
            with suppress(RuntimeError):  # if the store's host has ended, the exchange reports it
                self._store.set(self._keys[self._number], json.dumps(progress))
