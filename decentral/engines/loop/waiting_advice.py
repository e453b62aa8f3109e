"""Tells the user once that the workers of a run wait too long, and which keys would help.

runner.py lets `advisers` observe each report. Only workers on a cluster measure their time.
"""

from collections import Counter
from collections.abc import Callable, Mapping
from typing import Any

from decentral.algorithms.early_sending import recipe_sends_early, why_not_early
from decentral.algorithms.selection import choose_algorithm, choose_topology
from decentral.algorithms.validation import (
    check_method,
    config_errors,
    refuse,
    task_errors,
)
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.clock.backward import backward_share
from decentral.engines.engine import Engine
from decentral.engines.experiment import Experiment
from decentral.network.codecs.quantization import BFLOAT16_BITS
from decentral.network.comm import all_reduce_bytes
from decentral.tasks.data import in_memory
from decentral.training.segment import Report
from decentral.utils.messages import say

MAX_WAITING_SHARE = 0.2
WARM_UP_STEPS = 10
MIN_STEPS, MIN_SECONDS = 20, 5.0  # measured after the warm-up, before any advice
MIN_QUANTIZED_BYTES = 2**16  # the time of a smaller message is mostly latency
BITS, FEWER_BITS = 4, 2
QUANTIZED_GRADIENTS = {"algorithm": "parallel_sgd", "algorithm.bits": BITS}


def advisers(engine: Engine) -> list[Callable[[int, Report], None]]:
    """Return the observers for the `Coordinator` of `engine` that give the advice."""
    return [WaitingAdvice(engine).observe, LoadingAdvice(engine.experiment).observe]


class WaitingAdvice:
    """Adds up the time that workers wait, from the end of the warm-up on."""

    def __init__(self, engine: Engine):
        self._engine = engine
        self._experiment = engine.experiment
        # An asynchronous worker computes while it waits.
        self._is_done = engine.experiment.algorithm.rule.asynchronous
        self._warm_up_steps = 0
        self._ddp_steps = engine.experiment.algorithm.warmup_steps(engine.experiment.config.steps)
        self._has_exchanged = False  # the first exchange opens connections and compiles the codec
        self._steps = 0
        self._total_s = self._waiting_s = self._network_s = 0.0
        self._busy_s: dict[int, float] = {}
        self._first_bytes = self._bytes = 0  # total traffic after the warm-up, and now

    def observe(self, steps: int, report: Report) -> None:
        """Count the `report` of all workers on `steps` steps, and give the advice if it is due."""
        wait_s, busy_s, machines = report.wait_s, report.busy_s, self._engine.machines
        if self._is_done or wait_s is None or busy_s is None or len(wait_s) != len(machines):
            return
        if len({*machines.values()}) < 2:  # there is no network, and workers may wait for a core
            return
        if report.stop - steps < self._ddp_steps:  # the warm-up of ddp_recipe waits as DDP does
            return
        if self._warm_up_steps < WARM_UP_STEPS or not self._has_exchanged:
            self._warm_up_steps += steps
            self._has_exchanged |= any(event.kind != "compute" for event in report.events)
            self._first_bytes = report.bytes_sent
            return
        self._steps += steps
        self._bytes = report.bytes_sent
        self._total_s += (wait_s + busy_s).mean()
        self._waiting_s += wait_s.mean()
        self._network_s += wait_s[busy_s.argmax()]  # the slowest worker waits for no slower one
        for worker, seconds in zip(machines, busy_s, strict=True):
            self._busy_s[worker] = self._busy_s.get(worker, 0.0) + seconds
        is_measured = self._steps >= MIN_STEPS and self._total_s >= MIN_SECONDS
        self._is_done = is_measured and self._waiting_s > MAX_WAITING_SHARE * self._total_s
        if self._is_done:
            say(self._message(machines))

    def _message(self, machines: Mapping[int, str]) -> str:
        waiting = f"workers wait for {self._waiting_s / self._total_s:.0%} of the training time"
        if self._network_s < min(self._waiting_s / 2, MAX_WAITING_SHARE * self._total_s):
            slowest = max(self._busy_s, key=self._busy_s.__getitem__)
            return (
                f"{waiting}, mostly for slower workers. Worker {slowest} is the slowest;"
                " check its machine and its data loading"
            )
        by_purpose = _remedies(self._experiment, machines, self._hides_gradients(len(machines)))
        remedies = [
            f"{purpose}, set " + " ".join(f"{key}={value}".lower() for key, value in keys.items())
            for purpose, keys in by_purpose.items()
            if _with_keys(self._experiment, keys)
        ]
        if self._experiment.algorithm.quantized_bits:
            remedies.append("To find a method that averages less often, run `decentral plan`")
        return ". ".join([waiting, *remedies, "See docs/plan.md"])

    def _hides_gradients(self, workers: int) -> bool:
        """Estimate whether the run would hardly wait if it averaged quantized gradients instead.

        The bandwidth is estimated from the run's traffic and waiting time. Latency is ignored.
        """
        experiment, sent = self._experiment, self._bytes - self._first_bytes
        config, algorithm = experiment.config, experiment.algorithm
        other = _with_keys(experiment, QUANTIZED_GRADIENTS)
        if other is None or sent <= 0 or not algorithm.rule.plain_average:
            return False
        busy_s = self._total_s - self._waiting_s
        backward_s = backward_share(config) * busy_s
        hidden_s = 0.0 if why_not_early(config, algorithm) else backward_s
        sending_s = self._network_s + (busy_s if algorithm.overlap else hidden_s)
        gradients = self._steps * all_reduce_bytes(experiment.parameters * BITS // 8, workers)
        available_s = 0.0 if why_not_early(other, choose_algorithm(other)) else backward_s
        return sending_s * gradients / sent - available_s < MAX_WAITING_SHARE * busy_s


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
        readers = self._experiment.config.ray.readers
        for more in max(4, 2 * readers), 1:  # a stream has at most one reader
            if more > readers and _with_keys(self._experiment, {"ray.readers": more}):
                message += f". To load batches ahead on spare cores, set ray.readers={more}"
                break
        say(message)


def _remedies(
    experiment: Experiment, machines: Mapping[int, str], hides_gradients: bool
) -> dict[str, dict[str, Any]]:
    """Return the keys that shorten waits and that the run lacks, by purpose, best first.

    `hides_gradients` says whether quantized gradients could be sent within the backward pass. They
    are then suggested instead of `overlap`, which costs more accuracy.
    """
    config, algorithm, ray = experiment.config, experiment.algorithm, experiment.config.ray
    remedies: dict[str, dict[str, Any]] = {}
    is_large = experiment.message_size >= MIN_QUANTIZED_BYTES
    if hides_gradients := hides_gradients and is_large:
        remedies["To train as DDP does, probably with little waiting"] = QUANTIZED_GRADIENTS
    if is_large and recipe_sends_early(config, algorithm):
        purpose = (
            "To send clipped steps during the backward pass, if your settings are those of DDP"
        )
        remedies[purpose] = {"algorithm.ddp_recipe": True}
    bits = algorithm.quantized_bits or BFLOAT16_BITS
    if is_large and bits == BFLOAT16_BITS:
        purpose = f"To keep {algorithm.name} and send less" if hides_gradients else "To send less"
        remedies[purpose] = {"algorithm.bits": BITS}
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
    if not (algorithm.overlap or hides_gradients):
        cost = "some cost in accuracy"
        if config.optimizer.name != "sgd":
            cost = "a cost in loss that can be high with adaptive optimizers"
        remedies[f"To hide the wait, at {cost}"] = {"algorithm.overlap": True}
    if algorithm.quantized_bits and algorithm.rule.averages_gradients:
        accumulate = {"gradient.accumulate": 2 * config.gradient.accumulate}
        remedies["To send half as often, with twice the batch in each step"] = accumulate
    return remedies


def _with_keys(experiment: Experiment, keys: Mapping[str, Any]) -> Config | None:
    """Return the run's config with `keys`, or None if it would not be valid."""
    try:
        config = load(experiment.config, keys)
        algorithm = choose_algorithm(config)
        check_method(config, algorithm)
        refuse(config_errors(config, algorithm, choose_topology(config, algorithm)))
        refuse(task_errors(config, experiment.task))
    except Exception:  # a custom method or topology may raise anything; advice must not end a run
        return None
    return config
