"""What a function gets that `launch` runs: its worker."""

import os
import time
from collections.abc import Iterator
from concurrent.futures import Future
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor

from decentral.errors import NodeError, UserError
from decentral.launcher.batches import samples_of_batches
from decentral.launcher.request import Request, written_out
from decentral.wrapper.advice import warn_of_short_training
from decentral.wrapper.checkpoint import Stateful, load_peers, save_peers
from decentral.wrapper.core.loaders import IDLE, Data, Source
from decentral.wrapper.elastic import ElasticPeers, Launched

LOOKS = 10  # into the run directory, a second apart: a shared file system may be late


class Worker:
    """This process's part in a run.

    number: of the worker, among `workers`. Some may be absent for a while.
    process: the number of this process, among the `processes` of its worker.
    device: "cuda" if the process has a GPU, or "cpu".
    """

    def __init__(self, request: Request, launched: Launched, process: int, device: str):
        self.number, self.workers = launched.worker, len(launched.processes)
        self.processes = launched.processes[self.number]
        self.process, self.device = process, device
        self._request, self._launched = request, launched
        self._drawn = 0  # batches, by all processes, also absent ones
        self._logged: dict[str, float | Tensor] = {}  # since the last record
        self._sent = 0  # bytes, by all processes of this worker
        self._is_over = False  # whether the loop has ended

    def steps(
        self,
        data: Source,
        steps: int | None = None,
        *,
        same_batch: bool = False,
        frozen: bool = True,
        **others: Stateful,
    ) -> Iterator[tuple[int, Any]]:
        """The number and the batch of each step, from the one at which the others are.

        Call it after `decentral.wrap`, and `optimizer.step()` in the loop. Each process gets
        batches of its own. A worker that takes the place of a failed one goes on with its batches.

        data: a DataLoader over all samples, or a function that makes the batch of a number. The
            numbers are different in all processes and steps.
        steps: until when to train; by default until all samples were used once.
        same_batch: whether all processes of a worker get the same batch, for tensor parallelism.
        frozen: False leaves frozen layers out of the checkpoints, as in `decentral.save`.
        others: objects with `state_dict` and `load_state_dict`, such as a learning rate scheduler,
            whose state is saved, and which new workers take over.
        """
        peers = self._launched.peers
        if peers is None:
            raise UserError("call decentral.wrap before the loop over worker.steps")
        source, self._is_over = Data.of(data, "worker.steps"), False
        each, part = self._launched.processes, self.process
        if same_batch:
            each, part = [1] * self.workers, 0
        stride, own = sum(each), sum(each[: self.number]) + part
        if steps is None:
            if source.samples is None:
                raise UserError("a function has no last batch; say how many steps to take", "steps")
            steps = source.samples // source.batch_size // stride
        return self._steps(peers, source, steps, stride, own, frozen, others)

    def _steps(
        self,
        peers: ElasticPeers,
        source: Data,
        steps: int,
        stride: int,
        own: int,
        frozen: bool,
        others: dict[str, Stateful],
    ) -> Iterator[tuple[int, Any]]:
        request, others = self._request, {**others, "position": self}
        config, save_every = request.config, request.config.checkpoint.every
        saving: tuple[int, Future[None]] | None = None  # the last checkpoint, and its step

        def begin_saving() -> tuple[int, Future[None]]:
            return peers.steps, save_peers(request.checkpoint, peers.module, peers, frozen, others)

        def saves_now() -> bool:
            return save_every is not None and peers.steps % save_every == 0

        self._check_folder()
        peers.start(others)
        if not peers.is_new:  # it has joined others between two steps
            saving = begin_saving() if saves_now() else None
        elif request.resumes:
            load_peers(request.checkpoint, peers.module, peers, others)
        if peers.steps == 0:
            warn_of_short_training(
                peers.choices.algorithm.model_dump(), steps, peers.replica_groups
            )
        self._count_bytes(peers)
        if self.process == 0:
            about = describe(peers) | {"sent": self._sent}
            self._launched.channel.send(kind="begin", step=peers.steps, steps=steps, **about)
        samples = samples_of_batches(source, self._drawn + own, stride, config.seed)
        batches, idle = source.batches(samples), 0
        while peers.steps < steps and not peers.stops:
            step = peers.steps
            self._drawn += stride
            yield step, next(batches)
            peers.end_step()
            idle = 0 if peers.steps > step else idle + 1
            if not idle and (peers.steps % config.record.every == 0 or peers.steps == steps):
                self._record(peers)
            if idle > IDLE:
                raise UserError(f"no step in {IDLE} batches; call optimizer.step() in the loop")
            if not idle and saves_now():
                saving = begin_saving()
        self._count_bytes(peers)  # a run that is stopped may end between two records
        self._is_over = True
        while request.out is not None:
            if saving is None or saving[0] < peers.steps:
                saving = begin_saving()
            if peers.has_saved(saving[1]):
                return
            saving = None

    def _check_folder(self) -> None:
        """Raise NodeError if this process does not see the driver's run directory."""
        out, probe = self._request.out, self._request.probe
        if out is None or probe is None:
            return
        for _ in range(LOOKS):
            with suppress(OSError):
                if probe in os.listdir(out):  # NFS would remember that one name is missing
                    return
            time.sleep(1)
        raise NodeError(
            f"does not see the files in {out}, so no checkpoint would be whole; give --out a folder"
            " that all machines share"
        )

    def log(self, **values: float | Tensor) -> None:
        """Add numbers, such as loss=loss, to the next record, which has their means over workers.

        The newest number of each name counts, and those of a worker's first process. After the loop
        they are added to the last record.
        """
        self._logged |= {
            name: value.detach().clone() if isinstance(value, Tensor) else value
            for name, value in values.items()
        }
        peers = self._launched.peers
        if self._is_over and peers is not None:
            self._record(peers)

    def _record(self, peers: ElasticPeers) -> None:
        """Tell the driver what was logged in this step, with what the run itself records."""
        if not self._is_over:  # later, not all processes need to come here
            self._count_bytes(peers)
        if self.process:
            return
        period, lr = peers.period, peers.optimizers.param_groups[0]["lr"]
        values = {"lr": lr} | ({} if period is None else {"period": period}) | self._logged
        self._logged, step = {}, peers.steps
        numbers = {name: float(value) for name, value in values.items()}
        self._launched.channel.send(kind="log", step=step, sent=self._sent, values=numbers)

    def _count_bytes(self, peers: ElasticPeers) -> None:
        self._sent = int(peers.replica_groups.sum(torch.tensor(peers.bytes_sent)))

    def state_dict(self) -> dict[str, Any]:
        """Where the worker is in the data."""
        return {"drawn": self._drawn}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._drawn = int(state["drawn"])

    def __repr__(self) -> str:
        return f"worker {self.number} of {self.workers}, process {self.process}"


def describe(peers: ElasticPeers) -> dict[str, Any]:
    """What the loop has chosen, by the key of a config, and how many numbers the model learns."""
    sections = peers.choices.model_dump(exclude_none=True)
    given = peers.optimizers.defaults.items()
    options = {name: value for name, value in given if value is not None and value is not False}
    chosen = {
        "optimizer": {"name": peers.choices.optimizer.name, **options},
        "algorithm": sections["algorithm"],
        "topology": sections.get("topology"),
    }
    trained = (p.numel() for p in peers.module.parameters() if p.requires_grad)
    return {
        "chosen": {name: written_out(section) for name, section in chosen.items()},
        "parameters": sum(trained),
    }
