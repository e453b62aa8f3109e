"""Keeps programs working that were written for an earlier release."""

import copy
import sys
from argparse import ArgumentParser
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

# The current module of each documented name that has moved, with ":NewName" if it was renamed.
MOVED = {
    "decentral.algorithms.compression": "decentral.codecs.compression",  # all of its names
    "decentral.algorithms.gossip_pga": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.gossip_sgd": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.local_sgd": "decentral.algorithms.with_everyone",
    "decentral.api.Result": "decentral.runner",
    "decentral.api.resume": "decentral",
    "decentral.api.run": "decentral",
    "decentral.averaging.models.Average": "decentral.averaging.models:ModelAverage",
    "decentral.callbacks": "decentral.runs.callbacks",
    "decentral.config.load": "decentral.config.reading",
    "decentral.diagnostics.connectivity.connectivity": "decentral.tools.connectivity",
    "decentral.progress.Watcher": "decentral.records.progress",
    "decentral.replica.Replica": "decentral.training.replica",
    "decentral.report.write": "decentral.reports",
    "decentral.sweep.driver.compare": "decentral",
    "decentral.tools.compare.driver": "decentral.sweeps.driver",
    "decentral.tools.compare.observer": "decentral.sweeps.observer",
    "decentral.tools.compare.spec": "decentral.sweeps.spec",
    "decentral.tools.figure": "decentral.reports.figure",
    "decentral.tools.report": "decentral.reports",
    "decentral.training.interfaces.Compressor": "decentral.codecs.encoding",
    "decentral.training.lr_schedules.LR_SCHEDULES": "decentral.optim.lr_schedules",
    "decentral.training.optimizers.OPTIMIZERS": "decentral.optim.optimizers",
    "decentral.training_loop": "decentral.runs.training_loop",
    # `torch.save(model)` has pickled these hooks with a wrapped model.
    "decentral.wrapper.checks._Hook": "decentral.wrapper.core.checks",
    "decentral.wrapper.site_weights.FirstBatch": "decentral.wrapper.site.weights",
}
GONE = (
    "decentral.algorithms.compression",
    "decentral.api",
    "decentral.callbacks",
    "decentral.diagnostics",
    "decentral.diagnostics.connectivity",
    "decentral.progress",
    "decentral.replica",
    "decentral.report",
    "decentral.sweep",
    "decentral.sweep.driver",
    "decentral.tools.compare",
    "decentral.tools.compare.driver",
    "decentral.tools.compare.observer",
    "decentral.tools.compare.spec",
    "decentral.tools.figure",
    "decentral.tools.report",
    "decentral.training.lr_schedules",
    "decentral.training.optimizers",
    "decentral.training_loop",
    "decentral.wrapper.checks",
    "decentral.wrapper.site_weights",
)
# Modules that have moved, by the name under which configs store their classes.
STORED_MODULES = {
    "decentral.algorithms.rules.adapt_then_combine": "decentral.algorithms.adapt_then_combine",
}
# Former titles in figures, which `--label` still accepts.
OLD_TITLES = {"workers' loss on their own batches": "training loss"}


def add_old_modules() -> None:
    """Register stubs for modules of earlier releases, so that old import paths keep working."""
    for name in GONE:
        module = ModuleType(name, "The names that this module had in earlier releases.")
        vars(module)["__getattr__"] = moved_names(name)
        sys.modules[name] = module
        parent, _, child = name.rpartition(".")
        if parent not in ("decentral.wrapper", "decentral.algorithms"):  # slow to import
            setattr(import_module(parent), child, module)


def moved_names(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` for `module` that imports its moved names from their new modules."""

    def find(name: str) -> Any:
        if (new := MOVED.get(f"{module}.{name}", MOVED.get(module))) and name[:2] != "__":
            new, _, renamed = new.partition(":")
            return getattr(import_module(new), renamed or name)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def arguments(given: Sequence[str]) -> list[str]:
    """Return the command-line arguments with `run --engine sim` rewritten to `run engine=sim`."""
    if given[:1] != ["run"]:
        return [*given]
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--engine")
    known, words = parser.parse_known_args(given)
    return words if known.engine is None else [*words, f"engine={known.engine}"]


def make_step_rule(rule: Any, base: type) -> None:
    """Make a user's step rule an instance of `base`, by changing its class in place.

    Earlier releases did not require this base class. Objects without a `step` attribute are
    unchanged.
    """
    rule_class = type(rule)
    if hasattr(rule, "step") and not isinstance(rule, base):
        texts = {name: "" for name in ("equation", "source", "sends") if not hasattr(rule, name)}
        object.__setattr__(rule, "__class__", type(rule_class.__name__, (rule_class, base), texts))


def given_replica(average: Any, replica: Any) -> Any:
    """Let the methods of a user's `custom_gossip` get the replica itself, as in version 0.5."""
    if type(average).__module__.startswith("decentral."):
        return average

    def exchange(_: Any, messages: list[Any]) -> Any:
        stages = average.exchange(replica, messages)
        for name in {"start", "reduce"} & {*dir(average)}:
            setattr(stages, name, partial(getattr(average, name), replica))
        return stages

    bound = copy.copy(average)
    bound.encode, bound.exchange = lambda _: average.encode(replica), exchange
    bound.apply = lambda _, *results: average.apply(replica, *results)
    return bound


def steps_of(experiment: Any) -> int:
    """Return the run's number of steps as an int that also has the attributes of `experiment`.

    The result is passed to `Watcher.begin`. Current watchers expect the number of steps there,
    whereas watchers written for earlier releases expect the experiment.
    """

    class Steps(int):
        pass

    steps = Steps(experiment.config.steps)
    vars(steps).update(vars(experiment))
    return steps


def showing_wait(watcher: Any, activity: str) -> AbstractContextManager[Any]:
    """Call `watcher.showing_wait`, or show nothing for older watchers that lack the method."""
    return getattr(watcher, "showing_wait", nullcontext)(activity)


def resize(watcher: Any, steps: int) -> None:
    """Call `watcher.resize`, unless it is an older watcher that lacks the method."""
    if hasattr(watcher, "resize"):
        watcher.resize(steps)


def evaluate_of(watcher: Any) -> Callable[[], None]:
    """Return `watcher.evaluate`, or a no-op for older watchers that lack the method."""
    return getattr(watcher, "evaluate", lambda: None)
