"""Tells the user about the task and the settings before a run trains. runner.py calls it.

Nothing here changes a run, but a new run is refused if its schedule is ambiguous.
waiting_advice.py has the advice that depends on measured times.
"""

import torch

from decentral.algorithms import PRESETS
from decentral.algorithms.adam_advice import short_second_moment
from decentral.algorithms.outer_advice import discarded_steps
from decentral.config.epochs import steps_for_samples
from decentral.engines.checkpoints import task_file
from decentral.engines.clock.options import unused_all_reduce
from decentral.engines.evaluation.directions import announce_directions
from decentral.engines.experiment import Experiment
from decentral.engines.loop.plateau_watch import check_plateau_metric
from decentral.tasks.task import loaders_of, model_and_loss, order_of
from decentral.training.ddp_recipe import unconverted_note
from decentral.training.model.sync_batch_norm import trains_sync_batch_norm
from decentral.training.optim.optimizers import (
    adam_beta2,
    needs_whole_parameters,
    optimizer_warnings,
)
from decentral.training.optim.parameter_groups import describe_split
from decentral.training.optim.schedule_preview import preview
from decentral.utils.messages import say, warn
from decentral.utils.units import first_few


def announce(experiment: Experiment, resumes: bool) -> None:
    """Tell the user what to know before a run starts or, if it `resumes`, continues."""
    if not resumes:
        check_plateau_metric(experiment)
    _about_training(experiment, resumes)
    _about_method(experiment)
    if (resumes or experiment.config.engine == "ray") and (gaps := task_file.unchecked(experiment)):
        say(f"cannot verify that every process has the same data: {gaps}")


def announce_evaluation(experiment: Experiment) -> None:
    """Tell the user what the trial of the task has found."""
    is_wanted = experiment.task.evaluate is None or experiment.evaluation_data.held_out
    for note in experiment.evaluation.notes if is_wanted else ():
        say(note)
    for warning in experiment.evaluation.warnings:
        warn(warning)
    announce_directions(experiment)


def _about_training(experiment: Experiment, resumes: bool) -> None:
    config = experiment.config
    if experiment.task.description is not None:
        say(experiment.task.description)
    for warning in (*experiment.task.warnings, *optimizer_warnings(config.optimizer)):
        warn(warning)
    _about_loader(experiment)
    if experiment.was_compiled and not config.ray.compile:
        say(
            "the model is compiled, but a run trains the plain model; to compile it on"
            " the workers of a cluster, set ray.compile=true"
        )
    if config.workers > 1 and trains_sync_batch_norm(experiment.task.model):
        say("each worker normalizes its own batch, so SyncBatchNorm acts as BatchNorm")
    loss = model_and_loss(experiment.task.model)[1]
    if loss is not None and config.optimizer.train_loss_module is None:
        count = sum(p.numel() for p in loss.parameters() if p.requires_grad)
        say(f"the loss has {count:,} parameters, which are trained with the model")
    for line in describe_split(config.optimizer, experiment.task.model):
        say(line)
    has_replicas = config.engine == "ray" and config.ray.processes_per_worker > 1
    if has_replicas and (names := needs_whole_parameters(config.optimizer).values()):
        say(
            f"{' and '.join(names)} needs whole parameters, so each process of a worker holds the"
            " optimizer's whole state, and a further copy of the parameters and of their gradient"
        )
    if config.steps_per_epoch is not None:
        line = f"an epoch has {config.steps_per_epoch} steps, and the run has {config.steps}"
        if order_of(experiment.task) is not None:
            line += ", by the mean length of the sampler's passes"
        samples = experiment.split.samples
        workers = experiment.initial_workers
        if config.steps_per_epoch != steps_for_samples(config, samples, workers):
            workers = config.workers
        say(line if config.min_workers is None else f"with {workers} workers, {line}")
        needed = steps_for_samples(config, samples, workers)
        # A resumed run keeps its epoch. progress.py warns if that cannot follow the workers.
        if needed not in (None, config.steps_per_epoch) and not resumes:
            warn(
                f"steps_per_epoch is {config.steps_per_epoch}, but a pass over the data"
                f" takes {needed} steps"
            )
    if experiment.make_scheduler is not None:
        preview(
            experiment.scaled_config, experiment.make_scheduler, experiment.make_optimizer, resumes
        )


def _about_loader(experiment: Experiment) -> None:
    """Point out what a run does differently from the task's DataLoader."""
    config, loader = experiment.config, loaders_of(experiment.task).get("train")
    if loader is None:
        return
    if dropped := [str(k) for k, each in enumerate(experiment.split.passes) if each.is_dropped]:
        effect = "takes no step" if config.local_epochs else "keeps its short batch"
        warn(f"drop_last leaves no batch for worker {first_few(dropped, 3)}, which {effect}")
    if loader.num_workers and config.engine == "sim" and experiment.algorithm.rule.asynchronous:
        say("with an asynchronous method, num_workers loads batches in the background only on Ray")
    if loader.batch_size is None and config.diagnostics and config.diagnostics.of_the_model:
        say("diagnostics draw random batches of the sampler's samples, and not its own batches")


def _about_method(experiment: Experiment) -> None:
    """Point out settings that suit the method badly, or that the method ignores."""
    config, algorithm = experiment.config, experiment.algorithm
    steps = config.algorithm.options.get("steps") if config.algorithm.name in PRESETS else None
    if steps not in (None, config.steps):
        warn(
            f"{config.algorithm.name} turns from fast learning to a slow average over"
            f" algorithm.steps={steps}, but the run has {config.steps}; set them to the same number"
        )
    if warning := discarded_steps(algorithm):
        warn(warning)
    if algorithm.ddp_warmup is not None:
        _about_recipe(experiment)
    model, beta2 = experiment.task.model, adam_beta2(config.optimizer)
    if warning := short_second_moment(algorithm, config.workers, model, lambda _: beta2):
        warn(warning)
    if experiment.estimates_consensus and (algorithm.bits is not None or algorithm.overlap):
        say("with bits or overlap, the consensus distance is an estimate")
    if warning := unused_all_reduce(config, algorithm):
        warn(warning)
    if experiment.topology is not None and not algorithm.needs_topology:
        say(
            f"{config.algorithm.name} does not use the topology; {experiment.topology.name} is only"
            " for the simulated clock"
        )
    if config.participation < 1 and config.engine == "ray":
        say(
            "idle workers take part in each all-reduce, with the weight 0; bytes_sent and"
            " sim_time_s count only the drawn workers and a server"
        )


def _about_recipe(experiment: Experiment) -> None:
    """Tell the user what `ddp_recipe` does in this run."""
    config, algorithm = experiment.config, experiment.algorithm
    warmup = algorithm.warmup_steps(config.steps)
    if warmup >= config.steps:
        warn(f"algorithm.ddp_warmup is {warmup} steps, so the whole run averages gradients")
    elif warmup:
        say(f"ddp_recipe: the first {warmup} steps average gradients; {algorithm.name} follows")
    groups = experiment.make_optimizer([torch.zeros(1)]).param_groups
    if note := unconverted_note(groups, clips=config.gradient.clip_norm is not None):
        say(note)
