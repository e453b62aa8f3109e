"""Resolves `record.metric_for_best_model` to a column of the records, and its direction."""

from typing import NamedTuple

from decentral.config.options import allowed
from decentral.engines.evaluation.directions import directions_of
from decentral.engines.experiment import Experiment
from decentral.errors import UserError

KEY = "record.metric_for_best_model"


class Criterion(NamedTuple):
    """The column that determines the best model, and its direction."""

    metric: str
    greater_is_better: bool


def criterion_of(experiment: Experiment) -> Criterion | None:
    """Return the run's criterion. Raise UserError if its metric or its direction is unknown."""
    if (given := experiment.config.record.metric_for_best_model) is None:
        return None
    columns = experiment.held_out_columns
    names = [*dict.fromkeys(columns.values())]
    column = next((column for column, name in columns.items() if given in (column, name)), None)
    if column is not None:
        name = columns[column]
    elif experiment.task.evaluate is not None:  # only its first call shows its names
        name = given.removeprefix("eval_")
        column = f"eval_{name}"
    elif columns:
        raise UserError(f"the task has no metric {given!r}; {allowed(given, names)}", KEY)
    else:
        raise UserError("needs held-out samples; give the Task `test`, or set task.validation", KEY)
    if (greater := directions_of(experiment).get(name)) is None:
        message = f"the metric {name} does not say which direction is better; set true or false"
        raise UserError(message, "record.greater_is_better")
    return Criterion(column, greater)
