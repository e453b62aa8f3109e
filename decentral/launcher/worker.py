"""The `Worker` object that `launch` passes to the user's function."""

import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any

import torch
from torch import Tensor

from decentral.errors import (
    NodeError,
    StorageError,
    UserError,
    first_line,
    is_connection_loss,
    is_device_fault,
)
from decentral.launcher.batches import Batches
from decentral.launcher.equal_batches import describing
from decentral.launcher.request import Request, to_config_value
from decentral.records.retention import check_room
from decentral.records.storage import Storage
from decentral.tasks.checks.fingerprint import FIRST_EPOCH
from decentral.utils.messages import warn_once
from decentral.wrapper.checkpoint import Stateful, load_peers, save_peers
from decentral.wrapper.core.loaders import MAX_IDLE_BATCHES, Source
from decentral.wrapper.elastic import ElasticPeers, Launched
from decentral.wrapper.saving import folder as checkpoint_folder
from decentral.wrapper.saving.state import state_of

HAS_FAILED = "has failed"  # the note that the driver writes if a failure stops the run
MAX_FOLDER_CHECKS = 10  # one per second: a shared file system may show new files with a delay

Saving = tuple[int, Future[None]]  # the step of a checkpoint, and the end of its writing


class Worker:
    """The handle through which a launched function gets its batches and logs values.

    Attributes:
        number: The index of this worker, from 0 to `workers` - 1.
        workers: The number of workers in the run, including any that are temporarily absent.
        process: The index of this process within its worker, from 0 to `processes` - 1.
        processes: The number of processes of this worker.
        device: `"cuda"` if the process has a GPU, and `"cpu"` otherwise.
    """

    def __init__(self, request: Request, launched: Launched, process: int, device: str):
        self.number, self.workers = launched.worker, len(launched.processes)
        self.processes = launched.processes[self.number]
        self.process = process
        self.device = device
        self._request = request
        self._launched = launched
        self._drawn = 0  # batches assigned to all processes, including absent ones
        self._loops = 0  # over `steps`, in this process
        self._order_seeds: list[int] = []  # the seed of each loop's order
        self._logged: dict[str, float | Tensor] = {}  # since the last record
        self._sent = 0  # bytes, by all processes of this worker
        self._sent_at_record = math.inf  # `_sent` at the last record, if that is known
        self._is_over = False  # whether the loop has ended
        self._has_warned_of_automatic = False

    @property
    def is_first(self) -> bool:
        """Whether this is process 0 of the first worker that is present, which should save files.

        Unlike `number == 0`, this holds for one process even if worker 0 has failed.
        """
        peers = self._launched.peers
        return self.process == 0 and (peers.replica_groups if peers else self).number == 0

    def steps(
        self,
        data: Source,
        steps: int | None = None,
        *,
        same_batch: bool = False,
        frozen: bool = True,
        **others: Stateful,
    ) -> Iterator[tuple[int, Any]]:
        """Iterate over the training steps, starting at the run's current step.

        Call this after `decentral.wrap`, and call `optimizer.step()` in the loop. Each process gets
        different batches. A worker that replaces a failed one continues with that worker's batches.

        An epoch is one pass of all workers together over the DataLoader, whose processes restart
        with each epoch unless they are persistent. So call a dataset's `set_epoch` in the step
        before the epoch, or between two loops.

        Args:
            data: A DataLoader over all samples, which may have any sampler or batch sampler, or a
                function that maps a batch number to a batch. Batch numbers are unique across
                processes and steps.
            steps: The step at which training ends. The default is one pass over the DataLoader.
            same_batch: Whether all processes of a worker get the same batch, for tensor
                parallelism.
            frozen: Whether checkpoints include frozen layers, as in `decentral.save`.
            **others: Objects with `state_dict` and `load_state_dict`, such as a learning rate
                scheduler. Their state is saved in checkpoints and copied to new workers.

        Returns:
            An iterator of `(step, batch)` pairs.

        Raises:
            UserError: If `decentral.wrap` has not been called, if `data` is a function and `steps`
                is missing, or if the loop does not call `optimizer.step()`.
        """
        peers = self._launched.peers
        if peers is None:
            raise UserError("call decentral.wrap before the loop over worker.steps")
        source = Batches(data, self._request.config.seed)
        self._is_over = False
        sizes, index = self._launched.processes, self.process
        if same_batch:
            sizes, index = [1] * self.workers, 0
        stride = sum(sizes)
        offset = sum(sizes[: self.number]) + index
        if steps is None and source.per_epoch is None:
            raise UserError("a function has no last batch; pass the number of steps", "steps")
        return self._announcing_end(
            self._steps(peers, source, steps, stride, offset, frozen, others)
        )

    def _announcing_end(self, steps: Iterator[tuple[int, Any]]) -> Iterator[tuple[int, Any]]:
        """Yield from `steps`, and then tell the driver that this worker can no longer save."""
        try:
            yield from steps
        finally:  # the user's loop may also end with `break`
            if self.process == 0:
                self._launched.channel.send(kind="end")
        if self._launched.rendezvous.read_note(HAS_FAILED):
            # The code after the loop must not run in a failed run. The driver ends this process.
            threading.Event().wait()

    def _steps(
        self,
        peers: ElasticPeers,
        source: Batches,
        steps: int | None,
        stride: int,
        offset: int,
        frozen: bool,
        others: dict[str, Stateful],
    ) -> Iterator[tuple[int, Any]]:
        """Yield `(step, batch)` until step `steps`, and write records and checkpoints when due.

        All processes together draw `stride` different batches per iteration, and `offset` is the
        index of this process's batch among them. The method `steps` describes the other arguments.
        """
        request = self._request
        others = {**others, "position": self}
        saving: Saving | None = None  # the last checkpoint

        def begin_saving() -> Saving:
            return peers.steps, save_peers(request.checkpoint, peers.module, peers, frozen, others)

        self._check_folder()
        loop = self._loops
        self._loops += 1
        if self.number == self.process == 0:  # the others read this after the rendezvous
            self._first_seed(source, loop)
        was_new = peers.is_new
        peers.start(others)
        is_late = not peers.is_new
        if is_late:  # this worker has joined a run in progress
            saving = begin_saving() if self._is_save_due(peers) else None
        elif request.resumes:
            load_peers(request.checkpoint, peers.module, peers, others)
        if was_new and not peers.is_new:
            self._logged = {}  # these values describe the untrained model
        source = self._in_common_order(source, loop)
        if steps is None:
            assert source.per_epoch is not None, "checked"
            steps = source.per_epoch // stride
        self._count_bytes(peers)
        self._sent_at_record = min(self._sent_at_record, self._sent)  # a new worker has a peer's
        if self.process == 0:
            about = describe(peers) | {"sent": (self._sent_at_record, self._sent)}
            self._launched.channel.send(kind="begin", step=peers.steps, steps=steps, **about)
        batches = source.read(self._drawn, stride, offset)
        if self.process == 0 and self.workers > 1 and not is_late:
            send = self._launched.channel.send
            batches = describing(
                batches, partial(send, kind="batches", worker=self.number, drawn=self._drawn)
            )
        gate = self._launched.rendezvous.heartbeat.gate
        record_every = request.config.record.every
        idle = 0  # consecutive batches without an optimizer step
        while peers.steps < steps:
            step = peers.steps
            if gate.stops_before(step):
                if gate.ends_run:
                    self._launched.channel.send(kind="stopped", step=step)
                    break
                saving = self._pause_to_save(peers, begin_saving) or saving
                continue
            self._drawn += stride
            yield step, next(batches)
            peers.end_step()
            idle = 0 if peers.steps > step else idle + 1
            if not idle and (peers.steps % record_every == 0 or peers.steps == steps):
                self._record(peers)
            if idle > MAX_IDLE_BATCHES:
                raise UserError(
                    f"no step in {MAX_IDLE_BATCHES} batches; call optimizer.step() in the loop",
                )
            if not idle and self._is_save_due(peers):
                saving = begin_saving()
        self._count_bytes(peers)  # a run that is stopped may end between two records
        self._is_over = True
        self._save_last_step(peers, saving, begin_saving)

    def _save_last_step(
        self, peers: ElasticPeers, saving: Saving | None, begin_saving: Callable[[], Saving]
    ) -> None:
        """Wait until a run with a directory has saved its current step. Repeat failed attempts.

        `saving` is the latest checkpoint that has begun.
        """
        if self._request.out is None:
            return
        if saving is None or saving[0] < peers.steps:
            saving = begin_saving()
        while not peers.has_saved(saving[1]):
            saving = begin_saving()

    def _is_save_due(self, peers: ElasticPeers) -> bool:
        """Return whether `checkpoint.every` asks for a checkpoint at the current step."""
        every = self._request.config.checkpoint.every_steps
        return every is not None and peers.steps % every == 0

    def _pause_to_save(
        self, peers: ElasticPeers, begin_saving: Callable[[], Saving]
    ) -> Saving | None:
        """Begin the checkpoint for which the driver has closed the gate, and reopen the gate."""
        began = time.monotonic()
        if self._request.config.checkpoint.is_periodic:
            saving = begin_saving()
        else:
            saving = self._save_automatically(peers, begin_saving)
        gate = self._launched.rendezvous.heartbeat.gate
        gate.reopen(gate.request)
        if self.process == 0:
            self._launched.channel.send(kind="paused", seconds=time.monotonic() - began)
        return saving

    def _first_seed(self, source: Batches, loop: int) -> int:
        """Propose the seed of `source` for this `loop`, and return the run's first proposal."""
        return int(self._launched.rendezvous.first_note(f"seed/{loop}", str(source.preferred_seed)))

    def _in_common_order(self, source: Batches, loop: int) -> Batches:
        """Return `source` in the order that all processes use in this `loop`, also after a resume.

        Raises:
            UserError: If the sampler of the first loop differs between processes.
        """
        while len(self._order_seeds) <= loop:
            self._order_seeds = [*self._order_seeds, self._first_seed(source, loop)]
        source = source.with_seed(self._order_seeds[loop])
        if loop == 0:
            checksum = "no sampler" if source.order is None else source.order.checksum()
            if self._launched.rendezvous.first_note(FIRST_EPOCH, checksum) != checksum:
                raise UserError(
                    f"all workers must have the same sampler, but {FIRST_EPOCH} differs between"
                    " them; build it over all samples, in the same way on each worker"
                )
        return source

    def _save_automatically(
        self, peers: ElasticPeers, begin_saving: Callable[[], Saving]
    ) -> Saving | None:
        """Begin a checkpoint that the user has not asked for. If that fails, only warn."""
        try:
            self._check_room(peers)
            return begin_saving()
        except Exception as error:  # the user's `state_dict` may raise anything
            if is_device_fault(error) or is_connection_loss(error):
                raise
            if not self._has_warned_of_automatic:
                self._has_warned_of_automatic = True
                warn_once(
                    f"no automatic checkpoint: {first_line(error)}. The run keeps any earlier"
                    " checkpoint, and tries again while it trains"
                )
            return None

    def _check_room(self, peers: ElasticPeers) -> None:
        """Raise StorageError on all processes if `check_room` does so on the first worker."""
        request = self._request
        assert request.out is not None, "only a run with a directory pauses"
        tensors, _ = state_of(peers.module, peers)
        model_bytes = sum(p.numel() * p.element_size() for p in peers.module.parameters())
        frozen = [p for p in peers.module.parameters() if not p.requires_grad]
        frozen_bytes = sum(p.numel() * p.element_size() for p in frozen)  # these are written once
        own_bytes = sum(t.numel() * t.element_size() for t in tensors.values()) - frozen_bytes
        size = self.workers * own_bytes + frozen_bytes
        has_checkpoint = checkpoint_folder.find(request.checkpoint) is not None
        obstacle = ""
        try:
            check_room(Storage(request.out), size, model_bytes, has_checkpoint)
        except StorageError as error:
            obstacle = str(error)
        obstacle = peers.shared(obstacle)
        if peers.on_any_process(bool(obstacle)):
            raise StorageError(obstacle or f"{request.out} lacks room")

    def _check_folder(self) -> None:
        """Raise NodeError if this process does not see the driver's run directory."""
        out, probe = self._request.out, self._request.probe
        if out is None or probe is None:
            return
        for _ in range(MAX_FOLDER_CHECKS):
            with suppress(OSError):
                if probe in os.listdir(out):  # NFS would cache a failed lookup of the name
                    return
            time.sleep(1)
        raise NodeError(
            f"does not see the files in {out}, so checkpoints would be incomplete; write to a"
            " folder that all machines share"
        )

    def log(self, **values: float | Tensor) -> None:
        """Log values for the next record, which contains their means over the workers.

        Only the latest value of each name in a worker's first process is used. Values that are
        logged after the loop are added to the final record.

        Args:
            **values: Numbers or one-element tensors, such as `loss=loss`.
        """
        self._logged |= {
            name: value.detach().clone() if isinstance(value, Tensor) else value
            for name, value in values.items()
        }
        peers = self._launched.peers
        if self._is_over and peers is not None:
            self._record(peers)

    def _record(self, peers: ElasticPeers) -> None:
        """Send the logged values to the driver, with the learning rate, period and bytes sent."""
        if not self._is_over:  # a collective; after the loop, only some processes may get here
            self._count_bytes(peers)
            self._sent_at_record = self._sent
        if self.process:
            return
        period = peers.period
        lr = peers.optimizers.param_groups[0]["lr"]
        values = {"lr": lr} | ({} if period is None else {"period": period}) | self._logged
        self._logged = {}
        step = peers.steps
        numbers = {name: float(value) for name, value in values.items()}
        self._launched.channel.send(kind="log", step=step, sent=self._sent, values=numbers)

    def _count_bytes(self, peers: ElasticPeers) -> None:
        """Update the total of bytes sent by this worker, by an all-reduce over its processes."""
        self._sent = int(peers.replica_groups.sum(torch.tensor(peers.bytes_sent)))

    def state_dict(self) -> dict[str, Any]:
        """Return the worker's position in the data and in the records, for checkpoints."""
        return {
            "drawn": self._drawn,
            "order_seeds": self._order_seeds,
            "sent_at_record": min(self._sent_at_record, self._sent),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the position from the result of `state_dict`."""
        self._drawn = int(state["drawn"])
        self._order_seeds = state.get("order_seeds") or []  # old checkpoints have none
        self._sent_at_record = state.get("sent_at_record", math.inf)

    def __repr__(self) -> str:
        return f"worker {self.number} of {self.workers}, process {self.process}"


def describe(peers: ElasticPeers) -> dict[str, Any]:
    """Describe the user's training setup for the driver.

    The result has the keys `chosen` (the optimizer, algorithm and topology, as config sections) and
    `parameters` (the number of trainable parameters).
    """
    sections = peers.choices.model_dump(exclude_none=True)
    defaults = peers.optimizers.defaults.items()
    options = {name: value for name, value in defaults if value is not None and value is not False}
    chosen = {
        "optimizer": {"name": peers.choices.optimizer.name, **options},
        "algorithm": sections["algorithm"],
        "topology": sections.get("topology"),
    }
    trained = (p.numel() for p in peers.module.parameters() if p.requires_grad)
    return {
        "chosen": {name: to_config_value(section) for name, section in chosen.items()},
        "parameters": sum(trained),
    }
