"""Lets programs run that were written for an earlier release."""

import sys
from argparse import ArgumentParser
from collections.abc import Callable, Sequence
from importlib import import_module
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from decentral.experiment import Experiment

# Where documented names are today.
MOVED = {
    "decentral.algorithms.gossip_pga": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.gossip_sgd": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.local_sgd": "decentral.algorithms.with_everyone",
    "decentral.api.Result": "decentral.runner",
    "decentral.api.resume": "decentral.runner",
    "decentral.api.run": "decentral.runner",
    "decentral.config.load": "decentral.config.reading",
    "decentral.diagnostics.connectivity.connectivity": "decentral.tools.connectivity",
    "decentral.progress.Watcher": "decentral.records.progress",
    "decentral.replica.Replica": "decentral.training.replica",
    "decentral.report.write": "decentral.tools.report",
    "decentral.sweep.driver.compare": "decentral.tools.compare.driver",
    "decentral.training.lr_schedules.LR_SCHEDULES": "decentral.optim.lr_schedules",
    "decentral.training.optimizers.OPTIMIZERS": "decentral.optim.optimizers",
}
GONE = (
    "decentral.api",
    "decentral.diagnostics",
    "decentral.diagnostics.connectivity",
    "decentral.progress",
    "decentral.replica",
    "decentral.report",
    "decentral.sweep",
    "decentral.sweep.driver",
    "decentral.training.lr_schedules",
    "decentral.training.optimizers",
)
# Modules that have moved, by the name under which configs store their classes.
STORED_MODULES = {
    "decentral.algorithms.rules.adapt_then_combine": "decentral.algorithms.adapt_then_combine",
}
# The texts of figures by which `--label` knew them.
OLD_TITLES = {"workers' loss on their own batches": "training loss"}


def add_old_modules() -> None:
    """Let modules be imported that are gone. They have the names in MOVED, and import nothing."""
    for name in GONE:
        module = ModuleType(name, "The names that this module had in earlier releases.")
        vars(module)["__getattr__"] = moved_names(name)
        sys.modules[name] = module
        parent, _, own = name.rpartition(".")
        setattr(import_module(parent), own, module)


def moved_names(module: str) -> Callable[[str], Any]:
    """The `__getattr__` of a module some of whose names have moved."""

    def find(name: str) -> Any:
        if f"{module}.{name}" in MOVED:
            return getattr(import_module(MOVED[f"{module}.{name}"]), name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def arguments(given: Sequence[str]) -> list[str]:
    """The arguments of a command, where `run --engine sim` has become `run engine=sim`."""
    if given[:1] != ["run"]:
        return [*given]
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--engine")
    known, words = parser.parse_known_args(given)
    return words if known.engine is None else [*words, f"engine={known.engine}"]


def make_step_rule(rule: Any, base: type) -> None:
    """Let a user's step rule have the class `base` too, which it did not need."""
    own = type(rule)
    if hasattr(rule, "step") and not isinstance(rule, base):
        texts = {name: "" for name in ("equation", "source", "sends") if not hasattr(rule, name)}
        object.__setattr__(rule, "__class__", type(own.__name__, (own, base), texts))


def steps_of(experiment: "Experiment") -> int:
    """What `begin` of a watcher is given: the steps of the run, once the whole experiment."""

    class Steps(int):
        pass

    steps = Steps(experiment.config.steps)
    vars(steps).update(vars(experiment))
    return steps


def evaluate_of(watcher: Any) -> Callable[[], None]:
    """The method `evaluate` of a watcher. Older ones have none."""
    return getattr(watcher, "evaluate", lambda: None)
