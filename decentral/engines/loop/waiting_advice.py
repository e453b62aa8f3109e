"""Tells the user why the workers of a run wait too long, and which keys would help.

runner.py lets `advisers` observe each report. Only workers on a cluster measure their time.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from decentral.algorithms.early_sending import recipe_sends_early
from decentral.algorithms.selection import choose_algorithm, choose_topology
from decentral.algorithms.validation import (
    check_method,
    config_errors,
    refuse,
    task_errors,
)
from decentral.config.reading import load
from decentral.core.segment import Report
from decentral.engines.engine import RunEngine
from decentral.engines.experiment import Experiment
from decentral.engines.loop.waiting_causes import MAX_WAITING_SHARE, Cause, Waits
from decentral.network.codecs.quantization import BFLOAT16_BITS
from decentral.tasks.data import in_memory
from decentral.utils.messages import say

WARM_UP_STEPS = 10
MIN_STEPS, MIN_SECONDS = 20, 5.0  # measured after the warm-up, before any advice
MIN_QUANTIZED_BYTES = 2**16  # the time of a smaller message is mostly latency
# If varying steps are the main cause, a slow worker is also named if it is this much slower.
MIN_SLOWDOWN = 1.25
MORE_BATCHES = 4  # the sum of four independent batches varies half as much, relative to its mean
BITS, FEWER_BITS = 4, 2

Remedies = dict[str, dict[str, Any]]  # the config keys to set, by their purpose


def advisers(engine: RunEngine) -> list[Callable[[int, Report], None]]:
    """Return the observers for the `Coordinator` of `engine` that give the advice."""
    return [WaitingAdvice(engine).observe, LoadingAdvice(engine.experiment).observe]


class WaitingAdvice:
    """Adds up the time that workers wait, from the end of the warm-up on."""

    def __init__(self, engine: RunEngine):
        self._engine = engine
        self._experiment = engine.experiment
        # An asynchronous worker computes while it waits.
        self._is_done = engine.experiment.algorithm.rule.asynchronous
        self._warm_up_steps = 0
        self._ddp_steps = engine.experiment.algorithm.warmup_steps(engine.experiment.config.steps)
        self._has_exchanged = False  # the first exchange opens connections and compiles the codec
        self._waits: Waits | None = None
        # Measuring continues after the advice on varying steps, to detect a slow worker too.
        self._has_named_variation = False

    def observe(self, steps: int, report: Report) -> None:
        """Count the `report` of all workers on `steps` steps, and give the advice if it is due."""
        wait_s, busy_s, machines = report.wait_s, report.busy_s, self._engine.machines
        if self._is_done or wait_s is None or busy_s is None or len(wait_s) != len(machines):
            return
        if len({*machines.values()}) < 2:  # there is no network, and workers may wait for a core
            return
        if report.stop - steps < self._ddp_steps:  # the warm-up of ddp_recipe waits as DDP does
            return
        if self._waits is None or self._waits.members != tuple(machines):
            self._waits = Waits(self._experiment, tuple(machines))
            self._warm_up_steps = 0
        waits = self._waits
        is_warm_up = self._warm_up_steps < WARM_UP_STEPS or not self._has_exchanged
        waits.add(steps, report, is_warm_up)
        if is_warm_up:
            self._warm_up_steps += steps
            self._has_exchanged |= any(event.kind != "compute" for event in report.events)
            return
        if waits.steps < MIN_STEPS or waits.total_s < MIN_SECONDS:
            return
        if not self._has_named_variation and waits.waiting_s > MAX_WAITING_SHARE * waits.total_s:
            self._advise(waits, machines)
        if self._has_named_variation and waits.has_slow_worker() and waits.slowdown > MIN_SLOWDOWN:
            self._is_done = True
            say(
                f"on average, worker {waits.slowest} also computes {waits.slowdown:.1f} times as"
                " long as the other workers; check its machine and its data loading"
            )

    def _advise(self, waits: Waits, machines: Mapping[int, str]) -> None:
        """Give the advice for the main cause of the waiting, if that cause is known yet."""
        waiting = f"workers wait for {waits.waiting_s / waits.total_s:.0%} of the training time"
        main_cause = waits.main_cause()
        if self._experiment.config.has_rounds and main_cause is not Cause.NETWORK:
            return  # workers that are not sampled for a round are meant to wait
        match main_cause:
            case Cause.NETWORK:
                self._is_done = True
                remedies = _sentences(self._experiment, _remedies(self._experiment, machines))
                other_method = "To find a method that waits less, run `decentral plan`"
                say(". ".join([waiting, *remedies, other_method, "See docs/plan.md"]))
            case Cause.SLOW_WORKER:
                self._is_done = True
                say(
                    f"{waiting}, mostly for slower workers. Worker {waits.slowest} is the slowest;"
                    " check its machine and its data loading"
                )
            case Cause.VARYING_STEPS:
                self._has_named_variation = True
                cause = f"{waiting}, mostly because their computing time varies from step to step"
                say(". ".join([cause, *_for_varying_steps(self._experiment), "See docs/plan.md"]))
            case None:
                pass


class LoadingAdvice:
    """Adds up the time that workers wait for their batches, from the end of the warm-up on."""

    def __init__(self, experiment: Experiment):
        self._experiment = experiment
        self._is_done = in_memory(experiment.task.train)  # readers would not be faster
        self._steps = 0
        self._data_s = self._total_s = 0.0

    def observe(self, steps: int, report: Report) -> None:
        """Count the `report` of all workers on `steps` steps, and give the advice if it is due."""
        if self._is_done or report.data_s is None or report.wait_s is None or report.busy_s is None:
            return
        if self._steps >= WARM_UP_STEPS:
            self._data_s += report.data_s.mean()
            self._total_s += (report.wait_s + report.busy_s).mean()
        self._steps += steps
        if self._total_s < MIN_SECONDS or self._data_s <= MAX_WAITING_SHARE * self._total_s:
            return
        self._is_done = True
        message = f"loading data takes {self._data_s / self._total_s:.0%} of the training time"
        readers = self._experiment.readers
        for more in max(4, 2 * readers), 1:  # a stream has at most one reader
            if more > readers and _accepts(self._experiment, {"ray.readers": more}):
                message += f". To load batches ahead on spare cores, set ray.readers={more}"
                break
        say(message)


def _remedies(experiment: Experiment, machines: Mapping[int, str]) -> Remedies:
    """Return the keys that shorten waits and that the run lacks, by purpose, best first."""
    config, algorithm, ray = experiment.config, experiment.algorithm, experiment.config.ray
    remedies: Remedies = {}
    is_large = experiment.message_size >= MIN_QUANTIZED_BYTES
    if is_large and recipe_sends_early(config, algorithm):
        purpose = (
            "To send clipped steps during the backward pass, if your settings are those of DDP"
        )
        remedies[purpose] = {"algorithm.ddp_recipe": True}
    bits = algorithm.quantized_bits or BFLOAT16_BITS
    if is_large and bits == BFLOAT16_BITS:
        remedies["To send less"] = {"algorithm.bits": BITS}
    elif is_large and bits > FEWER_BITS:
        halved = {"algorithm.bits": bits // 2}
        remedies["To send about half as much, at a small cost in loss"] = halved
    sharing, *other_counts = {*Counter(machines.values()).values()}
    is_fixed = config.min_workers is None and len(machines) == config.workers
    may_merge = is_fixed and ray.processes_per_worker == 1 and experiment.task.shards is None
    if sharing > 1 and not other_counts and may_merge:
        keys = {
            "workers": config.workers // sharing,
            "task.batch_size": config.task.batch_size * sharing,
            "ray.processes_per_worker": sharing,
            "ray.fsdp": False,
            "ray.cpus_per_worker": ray.cpus_per_worker * sharing,
        }
        if ray.gpus_per_worker:
            keys["ray.gpus_per_worker"] = ray.gpus_per_worker * sharing
        remedies["To send one model for each machine"] = keys
    if not algorithm.overlap:
        cost = "some cost in accuracy"
        if config.optimizer.name != "sgd":
            cost = "a cost in loss that can be high with adaptive optimizers"
        remedies[f"To hide the wait, at {cost}"] = {"algorithm.overlap": True}
    if algorithm.quantized_bits and algorithm.rule.averages_gradients:
        accumulate = {"gradient.accumulate": 2 * config.gradient.accumulate}
        remedies["To send half as often, with twice the batch in each step"] = accumulate
    return remedies


def _for_varying_steps(experiment: Experiment) -> list[str]:
    """Return the sentences that say how to wait less for steps whose duration varies."""
    accumulate = MORE_BATCHES * experiment.config.gradient.accumulate
    purpose = f"To even out the steps, with {MORE_BATCHES} times the batch in each step"
    remedies: Remedies = {purpose: {"gradient.accumulate": accumulate}}
    if not experiment.algorithm.overlap:
        purpose = (
            "To let workers run ahead, at the cost of more steps for the same loss and of memory"
            " for two or three more models"
        )
        remedies[purpose] = {"algorithm.overlap": True}
    equal_cost = "Use batches of equal cost, for example with the same number of tokens"
    return [equal_cost, *_sentences(experiment, remedies)]


def _sentences(experiment: Experiment, remedies: Remedies) -> list[str]:
    """Return a sentence for each of the `remedies` whose keys the run would accept."""
    return [
        f"{purpose}, set " + " ".join(f"{key}={value}".lower() for key, value in keys.items())
        for purpose, keys in remedies.items()
        if _accepts(experiment, keys)
    ]


def _accepts(experiment: Experiment, keys: Mapping[str, Any]) -> bool:
    """Return whether the run's config would be valid with `keys`."""
    try:
        config = load(experiment.config, keys)
        algorithm = choose_algorithm(config)
        check_method(config, algorithm)
        refuse(config_errors(config, algorithm, choose_topology(config, algorithm)))
        refuse(task_errors(config, experiment.task))
    except Exception:  # a custom method or topology may raise anything; advice must not end a run
        return False
    return True
