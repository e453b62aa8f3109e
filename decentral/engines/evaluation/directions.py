"""Decides whether higher values of each of a task's metrics are better."""

from decentral.engines.experiment import Experiment
from decentral.records.directions import Directions, direction_of, is_well_known, metric_of
from decentral.records.run_directory import EMA
from decentral.utils.messages import say, warn


def directions_of(experiment: Experiment) -> Directions:
    """Return the declared directions, and those that the other metrics' names suggest."""
    by_name = {name: direction_of(name, {}) for name in experiment.evaluation.names}
    directions = {name: each for name, each in by_name.items() if each is not None}
    directions |= _declared(experiment)
    if experiment.config.ema is not None:
        directions |= {name + EMA: each for name, each in directions.items()}
    return directions


def announce_directions(experiment: Experiment) -> None:
    """Show the directions that the user has not declared, with a warning if any is doubtful."""
    plan = experiment.evaluation
    declared = _declared(experiment)
    names = [name for name in plan.names if name not in declared]
    if not names:
        return
    assumed = [f"{name}: {'true' if direction_of(name, {}) else 'false'}" for name in names]
    line = f"assuming record.greater_is_better={{{', '.join(assumed)}}}"
    of_loss = plan.expanded(["loss"])  # these are usually terms that the run minimizes
    if doubtful := [name for name in names if not (is_well_known(name) or name in of_loss)]:
        warn(f"{line}; set that key to confirm or correct the guess for {', '.join(doubtful)}")
    else:
        say(line)


def _declared(experiment: Experiment) -> dict[str, bool]:
    """Return the directions that the config states, or else a metric's `higher_is_better`."""
    plan, record = experiment.evaluation, experiment.config.record
    declared = {"loss": False, "accuracy": True}
    for name in plan.metrics:
        higher = getattr(experiment.task.all_metrics[name], "higher_is_better", None)
        if higher is not None:
            declared |= dict.fromkeys(plan.expanded([name]), bool(higher))
    given = record.greater_is_better
    if isinstance(given, bool):
        given = {record.metric_for_best_model or "": given}
    for name, higher in (given or {}).items():
        metric = name if name in plan.names else metric_of(name)
        if metric in experiment.metric_names and experiment.is_of_ema(metric):
            metric = metric.removesuffix(EMA)
        declared[metric] = higher
    return declared
