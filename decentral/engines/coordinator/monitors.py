"""The columns of a record that show how training goes: gradient norm, throughput and memory."""

import math
from dataclasses import astuple, dataclass, replace

import numpy as np
import torch

from decentral.core.coordinator.columns import Record
from decentral.core.coordinator.extensions import Monitor
from decentral.core.measurements import mean_of_finite
from decentral.core.pace import trains
from decentral.core.segment import Report, Segment
from decentral.engines.experiment import Experiment
from decentral.records.run_directory import GPU_PEAK, GRADIENT_NORM, SAMPLES, TOKENS

UNKNOWN_S = -1.0


@dataclass
class _Totals:
    """The work of all workers since the time `began_s`, on the clock of the throughput."""

    began_s: float = 0.0
    samples: float = 0.0
    targets: float = 0.0
    target_loss: float = 0.0


class Monitors(Monitor):
    """Counts samples and targets between records.

    A simulated run divides them by simulated time, and gives these columns the prefix `sim_`. Its
    wall-clock time says nothing about a cluster.
    """

    def __init__(self, experiment: Experiment):
        self._experiment = experiment
        self._prefix = "sim_" if experiment.config.engine == "sim" else ""
        self._totals = _Totals()
        self._is_resting = False  # whether no worker has trained in the last step
        self._batches = 0  # of each worker, in the last step
        if self._prefix and experiment.config.sim.device == "cuda":
            torch.cuda.reset_peak_memory_stats()  # this process may have simulated other runs

    def observe(self, segment: Segment, report: Report, members: tuple[int, ...]) -> None:
        config, totals = self._experiment.config, self._totals
        steps = range(segment.start, report.stop)
        batches = config.gradient.accumulate if segment.batches is None else segment.batches.count
        self._batches = batches
        sizes = np.full(len(members), config.task.batch_size)
        if config.task.sampling == "full":
            sizes = np.array([*map(len, self._experiment.data.shards_of(members).values())])
        taken = np.full(len(members), len(steps))
        none = np.zeros_like(taken)  # a repeated average has no steps
        if segment.pace is not None:
            pace = [segment.pace[worker] for worker in members]
            taken = sum((trains(pace, step) for step in steps), none)
        elif (participation := self._experiment.participation) is not None:
            taken = sum((participation.trains(step, members) for step in steps), none)
            self._is_resting = not participation.trains(report.stop - 1, members).any()
        if config.local_epochs and not taken.any():
            return
        if config.local_epochs and not totals.samples:  # until now, they were the last record's
            totals.targets = totals.target_loss = 0.0
        totals.samples += float((sizes * taken).sum() * batches)
        targets, losses = report.targets, report.target_loss
        if targets is None and config.local_epochs:  # each step of a worker has the same weight
            targets, losses = taken, report.loss
        if targets is not None and losses is not None:
            finite = np.isfinite(losses)
            counted = finite if finite.any() else ~finite  # as in `mean_of_finite`
            totals.targets += float(targets[counted].sum())
            totals.target_loss += float(losses[counted].sum())

    def columns(self, report: Report, record: Record) -> Record:
        now_s = float(record[f"{self._prefix}time_s"] or 0.0)
        totals, self._totals = self._totals, _Totals(now_s)
        config = self._experiment.config
        counts_targets = config.gradient.mean_over == "targets"
        columns: Record = {}
        if config.local_epochs:  # if all workers rest until the next record, it repeats this loss
            self._totals = replace(totals, began_s=now_s, samples=0.0)
        if counts_targets or config.local_epochs:
            columns["loss"] = totals.target_loss / (totals.targets or 1.0)
        if report.unclipped_square is not None and not self._is_resting:
            columns[GRADIENT_NORM] = mean_of_finite(np.sqrt(report.unclipped_square))
        if (seconds := now_s - totals.began_s) > 0:
            columns[self._prefix + SAMPLES] = totals.samples / seconds
            if counts_targets:
                columns[self._prefix + TOKENS] = totals.targets / seconds if totals.samples else 0.0
        if report.gpu_bytes:
            columns[self._prefix + GPU_PEAK] = report.gpu_bytes / 1e9
        if config.norm_test is not None:
            columns["batch_size"] = self._batches * config.task.batch_size
        diagnostics = config.diagnostics
        if diagnostics and diagnostics.curvature and report.stop % diagnostics.every == 0:
            columns["two_over_lr"] = 2 / report.lr if report.lr else math.inf
        return columns

    def state(self) -> list[float]:
        return [float(value) for value in astuple(self._totals)]

    def restore(self, state: list[float], now_s: dict[str, float]) -> None:
        self._totals = _Totals(*state)
        if self._totals.began_s == UNKNOWN_S:  # a checkpoint of a release without these columns
            self._totals.began_s = now_s[f"{self._prefix}time_s"]
