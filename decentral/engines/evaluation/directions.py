"""Decides whether higher values of each of a task's metrics are better."""

from decentral.engines.experiment import Experiment
from decentral.records.directions import Directions, metric_of
from decentral.records.run_directory import EMA
from decentral.training.optim.plateau import PLATEAU
from decentral.utils.messages import say
from decentral.utils.units import first_few


def directions_of(experiment: Experiment) -> Directions:
    """Return the direction of each metric that has one. It is never guessed from a name."""
    directions = _declared(experiment)
    if experiment.config.ema is not None:
        directions |= {name + EMA: each for name, each in directions.items()}
    return directions


def announce_directions(experiment: Experiment) -> None:
    """List the metrics without a direction. The parts of a loss rarely need one."""
    plan = experiment.evaluation
    declared = _declared(experiment)
    if names := [name for name in plan.expanded(plan.metrics) if name not in declared]:
        say(
            f"to record the worst worker for {first_few(names, 3)}, say which"
            f" direction is better, as in 'record.greater_is_better={{{names[0]}: true}}'"
        )


def _declared(experiment: Experiment) -> dict[str, bool]:
    """Return the directions in the config, else in `higher_is_better`, else in a resumed run.

    The `mode` of the schedule `plateau` gives the direction of its metric if none of these does.
    """
    plan, record = experiment.evaluation, experiment.config.record
    declared = {n: higher for n, higher in experiment.stored_directions.items() if n in plan.names}
    declared |= {"loss": False, "accuracy": True}
    for name in plan.metrics:
        higher = getattr(experiment.task.all_metrics[name], "higher_is_better", None)
        if higher is not None:
            declared |= dict.fromkeys(plan.expanded([name]), bool(higher))
    schedule = experiment.config.lr_schedule
    if schedule and schedule.name == PLATEAU and (mode := schedule.options.get("mode")):
        declared.setdefault(metric_of(record.metric_for_best_model or "loss"), mode == "max")
    given = record.greater_is_better
    if isinstance(given, bool):
        given = {record.metric_for_best_model or "": given}
    for name, higher in (given or {}).items():
        metric = name if name in plan.names else metric_of(name)
        if experiment.is_of_ema(metric):
            metric = metric.removesuffix(EMA)
        declared[metric] = higher
    return declared
