"""Checks which options cannot be combined, and explains why.

Each rule is an `if` that yields an error with the config key, the rule and the remedy. Add a new
rule to the function that receives the objects it concerns, and add a row to
tests/test_combinations.py. The checks at the end of the file have to run something first.

Rules for a single value are next to its declaration. Rules for the topology that a method needs are
in algorithms/selection.py, because they are checked again when workers leave.
"""

import itertools
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.nn.modules.batchnorm import _NormBase

from decentral.algorithms import Algorithm, Averaging
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.config.choices import Choices
from decentral.config.faults import (
    ChurnFault,
    CutFault,
    DelayFault,
    JoinFault,
    KillFault,
    LoseFault,
    SlowFault,
)
from decentral.config.schema import Config
from decentral.core.schedules import Every
from decentral.errors import UserError
from decentral.tasks import Stream, Task
from decentral.tasks.task import WithLoss, order_of
from decentral.topology import Topology
from decentral.training.optim.lr_schedules import MakeScheduler, check_schedule
from decentral.training.optim.optimizers import (
    MakeOptimizer,
    excluded,
    needs_shapes,
    needs_whole_parameters,
)
from decentral.training.optim.plateau import PLATEAU

WITHOUT_FSDP = "set ray.fsdp=false, which gives each process the whole model"


def refuse(errors: Iterator[str]) -> None:
    """Raise UserError for the first of `errors`, if any. Each has the form "key: message"."""
    for error in errors:
        key, _, message = error.partition(": ")
        raise UserError(message, key)


def check_method(config: Config, algorithm: Algorithm) -> None:
    """Raise UserError if the method of a run rejects one of the run's options."""
    refuse(method_errors(config, algorithm))
    refuse(weighting_errors(config, algorithm))


def engine_errors(config: Config) -> Iterator[str]:
    """Yield an error if the config has `engine: launch`, which only `decentral launch` can run."""
    if config.engine == "launch":
        yield (
            f"engine: launch means that this run calls {config.task.name}, a custom training loop;"
            " start one with decentral launch FILE.py:FUNCTION, or continue it with decentral"
            " launch --resume DIR"
        )


def method_errors(
    config: Config | Choices, algorithm: Algorithm, in_wrap: bool = False
) -> Iterator[str]:
    """Yield an error for each option, optimizer or missing topology that the method rejects.

    With `in_wrap`, the messages name arguments of `decentral.wrap` instead of config keys.
    """
    name, rule, schedule = algorithm.name, algorithm.rule, algorithm.schedule
    gossips = algorithm.needs_topology

    yield from _schedule_errors(config, algorithm)
    if algorithm.outer is not None and not rule.plain_average:
        yield f"algorithm.outer: {name} takes no outer optimizer; use gossip_sgd or local_sgd"
    if algorithm.outer is not None and not schedule.averages:
        every = "algorithm.schedule={name: every, period: 8}"
        if in_wrap:
            every = 'schedule={"name": "every", "period": 8}'
        yield f"algorithm.outer: an outer optimizer needs global averages; set {every}"
    if algorithm.wire is not None and not (gossips and rule.sends_models):
        yield f"algorithm.wire: {name} takes no wire format; {_how_to_compress(algorithm)}"
    yield from _sending_errors(algorithm)
    if algorithm.ddp_warmup is not None:
        for is_chosen, what in (
            ("schedule" in config.algorithm.options, "another schedule"),
            (algorithm.outer is not None, "an outer optimizer"),
            (config.pace == "by_speed", "pace=by_speed"),
        ):
            if is_chosen:
                yield f"algorithm.ddp_recipe: does not work with {what}; remove one of the two"

    averages = schedule.averages and rule.plain_average
    if algorithm.clip_changes and not (averages or rule.averages_gradients or rule.sends_changes):
        yield (
            f"algorithm.clip_changes: {name} takes no global average, so there are no updates to"
            " clip; remove the key, or use gossip_pga"
        )

    optimizer = config.optimizer
    if not optimizer.has_one_lr and algorithm.needs_one_lr:
        yield (
            f"optimizer: {name} needs one learning rate for all parameters; set one optimizer, such"
            " as optimizer={name: sgd, lr: 0.1}"
        )
    has_momentum = optimizer.options.get("momentum") or optimizer.options.get("nesterov")
    if rule.plain_sgd and (optimizer.name != "sgd" or has_momentum):
        why = "uses no gradient" if rule.evaluations else "has its own momentum or correction,"
        plain = "set optimizer.name=sgd optimizer.momentum=null"
        if in_wrap:
            plain = "give wrap a torch.optim.SGD without momentum"
        yield f"optimizer: {name} {why} and needs plain SGD; {plain}"
    if gossips and config.topology is None:
        topology = 'topology="ring" or another' if in_wrap else "topology.name or topology.file"
        yield f"topology: {name} needs a topology; set {topology}"


def _schedule_errors(config: Config | Choices, algorithm: Algorithm) -> Iterator[str]:
    """Yield an error for each conflict between the method and the steps at which it averages."""
    name, rule, schedule = algorithm.name, algorithm.rule, algorithm.schedule
    gossips, options = algorithm.needs_topology, config.algorithm.options

    if "gossip_period" in options and rule.has_schedule:
        yield (
            f"algorithm.gossip_period: {name} exchanges every algorithm.period steps; set that"
            " instead"
        )
    if algorithm.gossip_period > 1 and (not gossips or rule.asynchronous or rule.every_step):
        yield f"algorithm.gossip_period: {name} must exchange at every step; remove it"

    if schedule.groups is not None and schedule.groups > config.workers:
        key = "algorithm.schedule.groups" if "schedule" in options else "algorithm.groups"
        yield f"{key}: must be at most workers, which is {config.workers}; got {schedule.groups}"
    if schedule.groups is not None and rule.asynchronous:
        yield f"algorithm.schedule: {name} has no groups; use the schedule every"
    if schedule.needs_plain_average and not (gossips and rule.plain_average):
        yield (
            f"algorithm.schedule: consensus control does not work with {name}; use it with"
            " gossip_sgd"
        )
    no_average = f"algorithm.schedule: {name} takes no global averages, because"
    if schedule.averages and rule.mixing_momentum is not None:
        yield (
            f"{no_average} its momentum could drive workers apart after one; remove the schedule"
        )
    if schedule.averages and (rule.averages_gradients or (rule.evaluations and not gossips)):
        yield f"{no_average} all workers exchange at every step; remove the schedule"
    if schedule.averages and rule.has_schedule:
        yield f"{no_average} it defines its own period; remove the schedule"
    if "schedule" in options and rule.keeps_schedule:
        yield f"algorithm.schedule: {name} works only with its own schedule; remove it"


def _how_to_compress(algorithm: Algorithm) -> str:
    rule = algorithm.rule
    if rule.averages_gradients or (rule.plain_average and algorithm.schedule.averages):
        return "set bits to 16, 8, 4, 2 or 1 instead"
    if rule.custom_gossip is not None or rule.sends_changes:
        return "use choco_sgd or streaming_diloco with bits"
    if ":" in algorithm.name and algorithm.schedule.averages:
        return "if its step is local_step() and average(), set plain_average = True in the rule"
    if algorithm.needs_topology:
        return "use gossip_pga with bits, or choco_sgd"
    return "use local_sgd or diloco with bits"


def _sending_keys(algorithm: Algorithm) -> list[str]:
    """Return the config keys of the options `bits` and `overlap`, as far as they are set."""
    chosen = {"algorithm.bits": algorithm.bits, "algorithm.overlap": algorithm.overlap}
    return [key for key, value in chosen.items() if value]


def _sending_errors(algorithm: Algorithm) -> Iterator[str]:
    name, rule, schedule = algorithm.name, algorithm.rule, algorithm.schedule
    if algorithm.bits is not None:
        if not (rule.plain_average and schedule.averages):
            yield (
                "algorithm.bits: quantizes differences from a plain global average of the models,"
                f" which {name} does not take; {_how_to_compress(algorithm)}"
            )
        if algorithm.wire is not None:
            yield "algorithm.wire: bits already quantizes all messages; remove one of the two"
    if algorithm.overlap:
        if rule.overlaps or rule.asynchronous:
            yield f"algorithm.overlap: {name} always exchanges while it computes; remove the option"
        if rule.has_schedule:
            yield f"algorithm.overlap: {name} has the option delay for this; set that instead"
        if algorithm.outer is not None:
            yield (
                "algorithm.overlap: does not work with an outer optimizer; use streaming_diloco"
                " with a delay, or local_sgd"
            )
        if not rule.plain_average and rule.custom_gossip is None:
            yield (
                f"algorithm.overlap: {name} needs each average before its next step; use"
                " gossip_pga, gossip_sgd, local_sgd or choco_sgd, or a rule with plain_average"
            )
        if algorithm.clip_changes:
            yield (
                "algorithm.clip_changes: waits for all workers before each average, which overlap"
                " is meant to avoid; remove one of the two"
            )
    for key in _sending_keys(algorithm) if schedule.needs_plain_average else ():
        yield (
            f"{key}: consensus control measures the effect of an exact, immediate average; use"
            " gossip_pga or gossip_aga"
        )


def weighting_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield errors related to `weighting=samples` and partial participation."""
    name = algorithm.name
    by_samples = config.weighting == "samples"
    is_partial = config.has_rounds
    idling = "participation" if config.local_epochs is None else "algorithm.local_epochs"
    scales_losses = by_samples and not algorithm.takes_weights
    if scales_losses and algorithm.evaluations:
        yield (
            f"weighting: {name} only compares losses, and has no gradient that a weight could"
            " scale; set weighting=equal, or use a method that takes gradients"
        )
    if is_partial and not algorithm.may_idle:
        yield (
            f"{idling}: {name} needs all workers, or has no fixed-length rounds; remove"
            " this key, or use local_sgd, scaffold, fedprox, slowmo or diloco"
        )
    for key in _sending_keys(algorithm) if is_partial else ():
        yield f"{key}: requires all workers in each round; remove it, or {idling}"
    key = idling if is_partial else "weighting"
    for is_chosen, what in (
        (config.over is not None, "over"),
        (config.norm_test is not None, "norm_test"),
        (algorithm.ddp_warmup is not None, "algorithm.ddp_recipe"),
        (is_partial and config.pace == "by_speed", "pace"),
        (
            (is_partial or scales_losses) and algorithm.clip_changes is not None,
            "algorithm.clip_changes",
        ),
    ):
        if is_chosen and (by_samples or is_partial):
            yield f"{key}: does not work with {what}, which counts all workers alike; remove one"


def config_errors(config: Config, algorithm: Algorithm, topology: Topology | None) -> Iterator[str]:
    """Yield conflicts between the sections of a config, the method and its topology."""
    if config.task.sampling == "full":
        yield from _full_batch_errors(config)
    yield from _norm_test_errors(config, algorithm)
    yield from _gradient_errors(config, algorithm)
    yield from _precision_errors(config, algorithm)
    yield from _lr_schedule_errors(config, algorithm)
    yield from _record_errors(config)
    if algorithm.rule.asynchronous:
        yield from _asynchronous_errors(config, algorithm.name)
    yield from _device_errors(config)
    if config.pace == "by_speed":
        yield from pace_errors(algorithm)
        if config.norm_test is not None:
            yield "norm_test: needs workers that skip no steps; remove it, or pace"
    if config.engine == "ray" and config.ray.processes_per_worker > 1:
        for error in _processes_errors(config, algorithm):
            yield f"{error}, or set ray.processes_per_worker=1"
        for error in _fsdp_errors(config) if config.ray.fsdp else ():
            yield f"{error}; {WITHOUT_FSDP}"
    yield from _fault_errors(config, algorithm, topology)


def _full_batch_errors(config: Config) -> Iterator[str]:
    """Yield an error for each setting that conflicts with `task.sampling=full`."""
    for key, is_chosen in (
        ("task.batch_size", config.task.has_batch_size),
        ("norm_test", config.norm_test is not None),
        ("gradient.accumulate", config.gradient.accumulate > 1),
        ("ray.processes_per_worker", config.ray.processes_per_worker > 1),
    ):
        if is_chosen:
            yield (
                f"{key}: with task.sampling=full, a step takes all samples of a worker in one"
                f" batch; set {key}=null"
            )


def _norm_test_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield an error for each requirement of the norm test that is not met."""
    norm_test, accumulate = config.norm_test, config.gradient.accumulate
    if norm_test is None:
        return
    name, rule = algorithm.name, algorithm.rule
    if rule.evaluations or rule.asynchronous:
        yield (
            f"norm_test: the norm test needs gradients of a common step, and {name} has none;"
            " remove it"
        )
    if algorithm.ddp_warmup is not None:
        yield "norm_test: changes the batch for which ddp_recipe has the settings; remove one"
    if (pause := getattr(rule, "pause", None)) and norm_test.every % pause == 0:
        yield (
            f"norm_test.every: {name} computes no gradient at multiples of {pause} steps; got"
            f" {norm_test.every}. Choose a value that is not such a multiple"
        )
    if accumulate < 2:
        yield (
            "gradient.accumulate: the norm test needs at least 2 batches in a step; got"
            f" {accumulate}. Set gradient.accumulate=2 and halve task.batch_size"
        )
    if norm_test.max_accumulate < accumulate:
        yield (
            "norm_test.max_accumulate: must be at least gradient.accumulate, which is"
            f" {accumulate}; got {norm_test.max_accumulate}"
        )


def _gradient_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield the conflicts of `gradient.clip_norm` and `gradient.mean_over`."""
    gradient, norm_test, rule = config.gradient, config.norm_test, algorithm.rule
    if gradient.clip_norm is not None and (norm_test is not None or rule.evaluations):
        what = "the norm test" if norm_test is not None else algorithm.name
        yield f"gradient.clip_norm: {what} does not allow clipping; remove clip_norm"
    if gradient.mean_over == "targets" and norm_test is not None:
        yield (
            "gradient.mean_over: the norm test gives all batches the same weight; set"
            " gradient.mean_over=batches, or remove norm_test"
        )
    averages_gradients = rule.averages_gradients or algorithm.ddp_warmup
    if gradient.mean_over == "targets" and averages_gradients and algorithm.clip_changes:
        yield (
            "gradient.mean_over: algorithm.clip_changes would clip the workers that have many"
            " targets; remove one of the two"
        )


def _precision_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield the conflicts of `dtype` and `gradient.autocast`."""
    name, rule = algorithm.name, algorithm.rule
    if config.gradient.autocast is not None and config.dtype != "float32":
        yield (
            f"gradient.autocast: autocast needs dtype=float32, but the run has {config.dtype};"
            " remove it"
        )
    may_skip = rule.plain_average or rule.has_schedule or rule.averages_gradients
    for is_chosen, what in (
        (config.over is not None, "over"),
        (rule.asynchronous or not may_skip, name),
        (algorithm.schedule.needs_plain_average, "consensus control"),
        (config.norm_test is not None, "norm_test"),
        (config.participation < 1, "participation"),
        (config.local_epochs is not None, "local_epochs"),
        (config.pace == "by_speed", "pace"),
    ):
        if is_chosen and config.gradient.autocast == "float16":
            yield (
                f"gradient.autocast: float16 skips updates that overflow, which {what} does not"
                " support; use bfloat16, or remove autocast"
            )
    if rule.needs_precise_losses and config.dtype == "bfloat16":
        yield f"dtype: bfloat16 is not precise enough for {name}; set dtype=float32"
    for key, optimizer in config.optimizer.each.items():
        if config.dtype == "bfloat16" and optimizer.options.get("fused"):
            yield (
                f"{key}.fused: torch's fused optimizers take wrong steps with dtype: bfloat16;"
                " remove the option"
            )


def _lr_schedule_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield an error for each requirement of the learning-rate schedule that is not met."""
    lr_schedule = config.lr_schedule and config.lr_schedule.name
    if not config.optimizer.has_one_lr and lr_schedule == "cyclic":
        yield (
            f"lr_schedule.name: {lr_schedule} would give all parameters the same learning rate;"
            " use another schedule, such as cosine"
        )
    if lr_schedule == PLATEAU and algorithm.rule.asynchronous:
        yield "lr_schedule.name: plateau needs common steps of all workers; use another schedule"
    if lr_schedule == PLATEAU and config.evaluation_interval is None:
        yield "lr_schedule.name: plateau needs evaluations; set record.evaluate_every=epoch"


def _record_errors(config: Config) -> Iterator[str]:
    """Yield the conflicts within `record` and `diagnostics`."""
    record, diagnostics = config.record, config.diagnostics
    if record.evaluations is not None and record.evaluate_every is not None:
        yield (
            "record.evaluations: cannot be combined with"
            f" record.evaluate_every={record.evaluate_every}; remove one"
        )
    if record.metric_for_best_model is not None and config.evaluation_interval is None:
        yield (
            "record.metric_for_best_model: needs evaluations to choose from; set"
            " record.evaluate_every=epoch, or a number of steps"
        )
    for key in "greater_is_better", "early_stopping_patience":
        if isinstance(getattr(record, key), bool | int) and record.metric_for_best_model is None:
            yield f"record.{key}: needs record.metric_for_best_model; set that, or remove it"
    if diagnostics is not None and not (diagnostics.of_the_model or diagnostics.drift):
        yield (
            "diagnostics: measures nothing; add gradient_norms={}, sharpness={}, trace={} or"
            " drift=true"
        )


def _asynchronous_errors(config: Config, name: str) -> Iterator[str]:
    """Yield an error for each setting that needs common steps, which the method `name` lacks."""
    if config.ema is not None:
        what = name if config.over is None else "over"
        yield f"ema: needs common steps of all workers, and there are none with {what}; remove one"
    if config.min_workers is not None:
        yield (
            f"workers: the number of workers cannot change with {name}, because they have no common"
            f" steps; set workers={config.workers}, or use gossip_sgd"
        )


def _device_errors(config: Config) -> Iterator[str]:
    """Yield an error if the workers cannot have the configured processes, backend or device."""
    if config.ray.sizes is not None:
        yield "ray.sizes: only the workers of decentral launch can have different sizes; remove it"
    if config.engine == "ray" and config.ray.backend == "nccl" != config.ray.peer_backend:
        yield (
            "ray.backend: nccl requires a whole GPU for each process of each worker, and torch's"
            " ReconfigureOptions; set"
            f" ray.gpus_per_worker={config.ray.processes_per_worker} without ray.cpu_workers, or"
            " ray.backend=auto"
        )
    if config.simulates_on_gpu and not torch.cuda.is_available():
        yield "sim.device: this machine has no CUDA device; set sim.device=cpu"


def _processes_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield an error for each setting that conflicts with `ray.processes_per_worker` > 1."""
    name, rule, outer = algorithm.name, algorithm.rule, algorithm.outer
    processes, batch_size = config.ray.processes_per_worker, config.task.batch_size
    if rule.asynchronous or rule.evaluations:
        yield f"algorithm.name: {name} needs a whole model in each process; use another method"
    if outer is not None and outer.needs_matrices:
        yield (
            f"algorithm.name: {name} needs whole matrices, and each process has a shard of them;"
            " use diloco"
        )
    if algorithm.clip_changes:
        yield (
            "algorithm.clip_changes: needs whole parameters, and each process has a shard of them;"
            " remove it"
        )
    if batch_size % processes:
        yield (
            f"task.batch_size: {processes} processes cannot share a batch of {batch_size} evenly;"
            f" use a multiple of {processes}"
        )
    if config.ray.gpus_per_worker not in (0, processes):
        yield (
            f"ray.gpus_per_worker: must be 0, or {processes} for {processes} processes; got"
            f" {config.ray.gpus_per_worker:g}"
        )


def _fsdp_errors(config: Config) -> Iterator[str]:
    """Yield an error for each setting that needs a whole module in each process."""
    if config.optimizer.name is None:
        yield "optimizer.matrices: needs whole matrices, which FSDP shards"
    for key, name in needs_whole_parameters(config.optimizer).items():
        yield f"{key}.name: {name} needs whole parameters, which FSDP shards"
    for key, optimizer in config.optimizer.each.items():
        if excluded(optimizer.options) != "none":
            yield f"{key}.weight_decay_exclude: needs whole parameters, which FSDP shards"
    if config.optimizer.param_groups:
        yield "optimizer.param_groups: need whole parameters, which FSDP shards"
    if config.diagnostics is not None and config.diagnostics.of_the_model:
        yield "diagnostics: need a whole model in each process, except for drift"
    if config.buffers == "recalibrate":
        yield "buffers: recalibrate needs a whole model in each process"


def _fault_errors(config: Config, algorithm: Algorithm, topology: Topology | None) -> Iterator[str]:
    existing = f"must be one of the workers 0 to {config.workers - 1}"
    changes: dict[tuple[int, int], str] = {}
    for number, fault in enumerate(config.faults):
        key, what = f"faults.{number}", f"the fault {fault.kind}"
        if isinstance(fault, KillFault | JoinFault | SlowFault) and fault.worker >= config.workers:
            yield f"{key}.worker: {existing}; got {fault.worker}. Choose one, or raise `workers`"
        if isinstance(fault, KillFault | JoinFault):
            other = changes.setdefault((fault.worker, fault.step), key)
            if other != key:
                yield (
                    f"{key}: worker {fault.worker} can leave or join only once before a step, but"
                    f" {other} is before step {fault.step} too; remove one, or change its step"
                )
        if isinstance(fault, KillFault | JoinFault | ChurnFault) and algorithm.rule.asynchronous:
            yield (
                f"{key}: workers cannot leave or join with {algorithm.name}, because they have no"
                f" common steps; remove {what}, or use gossip_sgd"
            )
        if isinstance(fault, DelayFault | ChurnFault) and config.engine != "sim":
            yield f"{key}: only the simulator has {what}; set engine=sim, or remove it"

        if isinstance(fault, CutFault | LoseFault | DelayFault):
            yield from _message_fault_errors(key, fault, algorithm, topology)
        if isinstance(fault, CutFault):
            u, v = fault.link
            if max(u, v) >= config.workers:
                yield f"{key}.link: {existing}; got {max(u, v)}. Choose one, or raise `workers`"
            if u == v:
                yield f"{key}.link: a link connects two different workers; got {fault.link}"
            if topology is not None and not any(
                graph.has_edge(u, v) or graph.has_edge(v, u) for graph in topology.graphs
            ):
                yield (
                    f"{key}.link: must be a link of topology {topology.name}, which has none"
                    f" between {u} and {v}"
                )


def _message_fault_errors(
    key: str,
    fault: CutFault | LoseFault | DelayFault,
    algorithm: Algorithm,
    topology: Topology | None,
) -> Iterator[str]:
    """Yield an error if the method cannot have the lost or late messages of the fault at `key`."""
    name, rule = algorithm.name, algorithm.rule
    what = f"the fault {fault.kind}"
    if topology is None or not algorithm.needs_topology:
        yield (
            f"{key}: {what} needs messages between neighbours, and {name} sends none; use"
            " gossip_sgd"
        )
    happens = "late" if isinstance(fault, DelayFault) else "lost"
    if not {"lost", happens} <= rule.survives:
        yield (
            f"{key}: {name} goes wrong if messages are {happens}; remove {what}, or use gossip_sgd"
        )
    punctual = _sending_keys(algorithm)
    if isinstance(rule, OuterSteps) and rule.fragments > 1:  # it would mix different fragments
        punctual.append("algorithm.fragments")
    for option in punctual if isinstance(fault, DelayFault) else ():
        yield (
            f"{key}: {option} requires messages that arrive in their own round; remove it, or"
            " use the fault lose"
        )


def pace_errors(algorithm: Algorithm) -> Iterator[str]:
    """Yield an error if the method cannot let slow workers skip steps (`pace=by_speed`)."""
    name, rule = algorithm.name, algorithm.rule
    has_local_steps = algorithm.between is Averaging.NOBODY or algorithm.gossip_period > 1
    only_averages = rule.plain_average or rule.has_schedule
    has_rounds = algorithm.between is Averaging.NOBODY and algorithm.schedule.averages
    if algorithm.schedule.needs_plain_average or (has_rounds and not only_averages):
        yield (
            f"pace: {name} needs the gradients of all workers in a step; use another method, or"
            " remove pace"
        )
    if rule.asynchronous or not only_averages or not has_local_steps:
        yield (
            f"pace: in {name} workers exchange at every step, so none can skip one; use local_sgd,"
            " diloco or gossip_sgd with a gossip_period, or remove pace"
        )


def hook_errors(task: Task, algorithm: Algorithm) -> Iterator[str]:
    """Yield an error for each hook of the task that the method cannot support."""
    if algorithm.rule.asynchronous:
        for name in task.hooks:
            yield (
                f"task: {name} needs steps that all workers take together, which an asynchronous"
                " method and a run with a bucket (over) lack; use a method such as gossip_sgd"
            )
    elif algorithm.rule.moves_before_gradient and task.after_step is not None:
        yield (
            f"task: after_step gets one model, but {algorithm.name} trains another one than it"
            " evaluates; use another method, such as gossip_sgd"
        )


def task_errors(config: Config, task: Task) -> Iterator[str]:
    """Yield conflicts between the config and the task's model and data."""
    uses_fsdp = config.engine == "ray" and config.ray.uses_fsdp
    if task.metrics and not task.held_out and config.task.validation is None:
        yield (
            f"task: the task's metrics ({', '.join(task.metrics)}) need samples to be computed on;"
            " give the Task `test`, or set task.validation"
        )
    if task.evaluate is not None and uses_fsdp:
        yield f"task: `evaluate` needs a whole model, which FSDP shards; {WITHOUT_FSDP}"
    if config.record.train_samples is not None and (task.solve or task.optimum is not None):
        yield "record.train_samples: the gap to the task's optimum needs all samples; remove it"
    has_buffers = any(buffer.is_floating_point() for buffer in task.model.buffers())
    is_late = any(isinstance(fault, DelayFault) for fault in config.faults)
    sends_buffers = has_buffers and config.buffers == "average"
    if is_late and sends_buffers and config.algorithm.options.get("delay"):
        yield (
            "buffers: cannot be averaged with both algorithm.delay and the fault delay; set"
            " buffers=local, or use the fault lose"
        )
    if isinstance(task.train, Stream):
        yield from _stream_errors(config)
    if order_of(task) is not None:
        if config.task.sampling != "shuffle":
            yield "task.sampling: the loader's sampler draws the samples; remove one of the two"
        if config.weighting == "samples":
            yield "weighting: all workers draw from the loader's sampler; use equal"
    if uses_fsdp:
        for error in _fsdp_task_errors(task):
            yield f"{error}; {WITHOUT_FSDP}"
    elif config.engine == "ray" and config.ray.processes_per_worker > 1:
        for error in _replicated_task_errors(task, config.ray.processes_per_worker):
            yield f"{error}; set ray.processes_per_worker=1"


def _stream_errors(config: Config) -> Iterator[str]:
    """Yield an error for each setting that needs random access to the training samples."""
    in_order = "does not work with a stream, which is read in order"
    if config.task.sampling != "shuffle":
        yield f"task.sampling: {in_order}; let the stream's function draw them"
    if config.record.train_samples is not None:
        yield f"record.train_samples: {in_order}; remove it"
    if config.weighting == "samples":
        yield "weighting: the number of samples in a stream is unknown; use equal"
    if config.buffers == "recalibrate":
        yield f"buffers: {in_order}; use average"
    if config.diagnostics is not None and config.diagnostics.of_the_model:
        yield f"diagnostics: {in_order}; use drift only"
    if config.ray.readers not in ("auto", 0, 1):
        yield f"ray.readers: {in_order}; use 1"


def _fsdp_task_errors(task: Task) -> Iterator[str]:
    """Yield an error for each part of the task that FSDP cannot shard."""
    if task.take_model:
        yield "task: its loss or a metric takes the model itself, which FSDP shards"
    if isinstance(task.model, WithLoss):
        yield "task: the parameters of its loss cannot be sharded by FSDP"
    for name, layer in task.model.named_modules():
        if isinstance(layer, _NormBase) and layer.track_running_stats:
            yield (
                f"task.model: the layer {name} takes its statistics from the batch, and FSDP does"
                " not average them over the processes of a worker"
            )


def _replicated_task_errors(task: Task, processes: int) -> Iterator[str]:
    """Yield an error if `processes` processes with the whole model cannot each own a shard."""
    if not any(p.dim() and len(p) >= processes for p in task.model.parameters() if p.requires_grad):
        yield f"task.model: no parameter has a row for each of the {processes} processes"
    for name, layer in task.model.named_modules():
        if isinstance(layer, torch.nn.Embedding | torch.nn.EmbeddingBag) and layer.max_norm:
            yield f"task.model: max_norm of the layer {name} changes other rows in each process"


def wrap_errors(
    config: Choices,
    algorithm: Algorithm,
    processes: int,
    outer_device: object,
    is_schedule_free: bool,
) -> Iterator[str]:
    """Yield an error for each conflict between the method and arguments of `decentral.wrap`.

    `processes` is the number of processes that share the model of a worker.
    """
    name, rule, outer = algorithm.name, algorithm.rule, algorithm.outer
    if rule.asynchronous:
        yield (
            f"algorithm.name: in {name} workers exchange while they compute, which a custom"
            " training loop cannot do; use gossip_sgd, or `decentral run`"
        )
    if rule.evaluations or rule.moves_before_gradient:
        yield (
            f"algorithm.name: {name} chooses the point where it needs a loss or gradient, but your"
            " loop computes them for the present model; use another method, or `decentral run`"
        )
    if is_schedule_free and not (rule.averages_gradients or (rule.plain_average and outer is None)):
        yield (
            f"algorithm.name: {name} does more than average models, and a schedule-free optimizer"
            " has a second model that would not follow; use local_sgd, gossip_pga or another"
            " optimizer"
        )
    for key in _sending_keys(algorithm) if is_schedule_free else ():
        yield (
            f"{key}: does not apply to the second model of a schedule-free optimizer; remove it, or"
            " use another optimizer"
        )
    if 0 < (share := algorithm.ddp_warmup or 0) < 1:
        yield (
            f"ddp_warmup: must be a number of steps, because wrap does not know how long your loop"
            f" runs; got the share {share:g}. Set it to about a tenth of your steps"
        )
    if config.pace == "by_speed":
        yield from pace_errors(algorithm)
        if not (algorithm.schedule.averages or rule.has_schedule):
            yield "pace: needs a method with a period, such as diloco; remove it"
    if algorithm.clip_changes and processes > 1:
        yield (
            f"clip_changes: needs whole parameters, and here {processes} processes share them;"
            " remove it"
        )
    if outer is not None and outer.needs_matrices and processes > 1:
        yield (
            f"mesh: {name} needs whole matrices, and here {processes} processes share them; use"
            " diloco"
        )
    if outer_device is not None and "outer_model" not in (outer or rule.keeps).remembers:
        yield (
            f"outer_device: {name} has no outer model that can be moved; remove it, or use diloco"
        )


def site_errors(
    config: Config | Choices, algorithm: Algorithm, given: Mapping[str, object]
) -> Iterator[str]:
    """Yield an error for each setting that does not work when sites train through a bucket.

    `given` holds the values of options that such sites do not support, such as `topology`, by name.
    Each value that is not None is an error.
    """
    name, rule, schedule = algorithm.name, algorithm.rule, algorithm.schedule
    takes_rounds = rule.sends_changes or (
        rule.plain_average and not algorithm.needs_topology and type(schedule) is Every
    )
    if not takes_rounds:
        yield (
            f"over: {name} cannot exchange through a bucket; use diloco, streaming_diloco,"
            " sparseloco, or local_sgd with a fixed period"
        )
    if rule.uses_lr or (algorithm.outer is not None and algorithm.outer.uses_lr):
        yield (
            "algorithm.outer: slowmo needs the learning rate of all workers, and sites may be at"
            " different ones; use diloco"
        )
    if algorithm.bits is not None:
        yield (
            "algorithm.bits: does not apply to sites with a bucket; use streaming_diloco with bits"
        )
    if algorithm.ddp_warmup is not None:
        yield "algorithm.ddp_recipe: sites with a bucket have no common steps; remove it"
    if algorithm.overlap:
        yield "algorithm.overlap: sites with a bucket always train while they exchange; remove it"
    if config.algorithm.options.get("delay"):
        yield (
            "algorithm.delay: with a bucket, workers train on until a round is closed; set"
            " over.delay to limit that"
        )
    for key, value in given.items():
        if value is not None:
            yield f"{key}: does not apply to sites that exchange through a bucket; remove it"
    if config.pace == "by_speed":
        yield "pace: sites do not wait for each other, so slow ones skip no steps; remove it"


def simulated_site_errors(config: Config, algorithm: Algorithm) -> Iterator[str]:
    """Yield the `site_errors` of a config with a bucket (`over`), and a wrong engine or quorum."""
    assert config.over is not None
    yield from site_errors(config, algorithm, {"topology": config.topology})
    if config.engine != "sim":
        yield (
            "over: only the simulator supports this key; set engine=sim, or use"
            " decentral.wrap(..., over=URL) to train through a bucket"
        )
    if config.over.quorum > config.workers:
        yield (
            f"over.quorum: must be at most workers, which is {config.workers}; got"
            f" {config.over.quorum}"
        )


def check_learning_rates(
    make_scheduler: MakeScheduler, make_optimizer: MakeOptimizer, steps: int, algorithm: Algorithm
) -> None:
    """Validate the learning rate schedule for a run of `steps` steps.

    Some methods derive their averaging period from the learning rate. For these, also store the
    step with the highest rate in `algorithm.schedule.peak`.

    Raises:
        UserError: If torch rejects the schedule, or if such a method is used and the rate rises
            again after its peak.
    """
    rates = check_schedule(make_scheduler, make_optimizer, steps)
    if not algorithm.schedule.follows_lr:
        return
    highest = max(rates)
    rounding = 1 + 1e-9
    peak = next((step for step, rate in enumerate(rates) if rate * rounding >= highest), 0)
    algorithm.schedule.peak = peak
    for step, (rate, following) in enumerate(itertools.pairwise(rates[peak:]), start=peak + 1):
        if following > rate * rounding:
            raise UserError(
                f"{algorithm.name} needs a learning rate that does not rise after its warm-up, but"
                f" this one rises at step {step}; use another schedule, such as step or"
                " linear_to_zero",
                "lr_schedule",
            )


def check_optimizers(
    config: Config, algorithm: Algorithm, optimizers: Sequence[MakeOptimizer]
) -> None:
    """Raise UserError if workers take unequal numbers of steps, and an optimizer cannot do that."""
    shared = [] if needs_shapes(config.optimizer) else optimizers  # by all simulated workers
    for make in shared:
        if config.has_rounds:
            _check_may_skip(make, "workers that may be idle", from_first_step=True)
        elif config.gradient.autocast == "float16":
            _check_may_skip(make, "workers that may overflow in float16", from_first_step=True)
        elif config.pace == "by_speed":
            _check_may_skip(make, "workers of unequal pace", from_first_step=False)
    if algorithm.rule.asynchronous and any(_try_step(make)[1] for make in shared):
        message = "asynchronous workers need an optimizer that keeps its counters in `state`"
        raise UserError(f"{message}; use another, such as adamw", "optimizer.name")


def _check_may_skip(make_optimizer: MakeOptimizer, who: str, from_first_step: bool) -> None:
    """Verify that the optimizer supports workers that skip steps.

    `who` describes these workers in the error. With `from_first_step`, they may skip step 0 too.

    Raises:
        UserError: If the optimizer's state has a scalar other than the step count, which a worker
            that skips steps could not reconstruct. With `from_first_step`, also if other state does
            not start at 0.
    """
    optimizer, counts_in_groups = _try_step(make_optimizer)
    entries = [item for state in optimizer.state.values() for item in state.items()]
    other = [name for name, value in entries if torch.is_tensor(value) and not value.dim()]
    other += [f"the number {name}" for name, value in entries if not torch.is_tensor(value)]
    if from_first_step:
        other += [name for name, value in entries if torch.is_tensor(value) and value.any()]
    if set(other) - {"step"} or counts_in_groups:
        raise UserError(f"{who} need another optimizer, such as adamw", "optimizer.name")


def _try_step(make_optimizer: MakeOptimizer) -> tuple[torch.optim.Optimizer, bool]:
    """Return an optimizer after a step, and whether that changed the options that workers share."""
    x = torch.zeros(1)
    x.grad = torch.zeros(1)
    group: Any = {"params": [x], "shape": (1, 1)}  # Muon needs a shape
    optimizer = make_optimizer([group])
    before = repr(optimizer.state_dict()["param_groups"])
    optimizer.step()
    return optimizer, repr(optimizer.state_dict()["param_groups"]) != before
