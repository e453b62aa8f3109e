"""Lets `pickle.load` and `torch.load` find the classes that users' files of earlier releases name.

These files hold a wrapped model with its hooks, or a `Result` or a `Comparison` with the objects in
its config. A pickle names each class with its module, so `sys.modules` gets a stand-in for each of
these modules that has moved.
"""

import sys
from functools import partial
from importlib import import_module
from types import ModuleType
from typing import Any

# The module that now has the classes of an earlier one. Both are relative to `decentral`.
MOVED = {
    "algorithms.adapt_then_combine": "algorithms.rules.adapt_then_combine",
    "algorithms.compression": "network.codecs.compression",
    "codecs.compression": "network.codecs.compression",
    "codecs.quantization": "network.codecs.quantization",
    "optim.lamb": "training.optim.lamb",
    "optim.lion": "training.optim.lion",
    "optim.muon": "training.optim.muon",
    "results.runs": "analysis.results.runs",
    "results.stored_sweep": "analysis.results.stored_sweep",
    "results.sweep_config": "analysis.results.sweep_config",
    "runner": "engines.runner",
    "sweeps.comparison": "analysis.sweeps.comparison",
    "sweeps.pick": "analysis.sweeps.pick",
    "sweeps.spec": "analysis.sweeps.spec",
    "tasks.collation": "tasks.batches.collation",
    "tools.compare.comparison": "analysis.sweeps.comparison",
    "tools.compare.driver": "analysis.sweeps.comparison",
    "tools.compare.pick": "analysis.sweeps.pick",
    "tools.compare.schema": "analysis.results.sweep_config",
    "tools.compare.spec": "analysis.sweeps.spec",
    "tools.report.runs": "analysis.results.runs",
    "topology.core": "core.topology",
    "wrapper.bucket": "sites",
    "wrapper.checks": "wrapper.core.checks",
    "wrapper.site_weights": "wrapper.site.weights",
}
# The modules of `Comparison.results`, which were pickled up to 0.10. Loading recomputes them.
DISCARDED = (
    "results.conditions",
    "results.final_results",
    "results.groups",
    "results.scores",
    "results.statistics",
    "results.transient",
    "results.verdicts",
    "results.worth",
    "tools.report.comparison",
    "tools.report.conditions",
    "tools.report.groups",
    "tools.report.looks",
    "tools.report.tables",
    "tools.report.transient",
)
PACKAGES = "codecs", "optim", "results", "sweeps", "tools", "tools.compare", "tools.report"


def add_earlier_modules() -> None:
    """Add the stand-ins to `sys.modules`. They import nothing until a class is requested."""
    for name in (*PACKAGES, *MOVED, *DISCARDED):
        module = ModuleType(f"decentral.{name}")  # cloudpickle refuses a subclass
        vars(module)["__getattr__"] = partial(_find_class, name)
        sys.modules[module.__name__] = module


def _find_class(module: str, name: str) -> Any:
    """Return the class `name` of an earlier `module`. A stand-in provides nothing else."""
    if module == "tools.compare.spec" and name.endswith("Config"):  # they were there up to 0.7
        module = "tools.compare.schema"
    if name.lstrip("_")[:1].isupper():
        if module in MOVED:
            return getattr(import_module(f"decentral.{MOVED[module]}"), name)
        if module in DISCARDED:
            return _Discarded
    raise AttributeError(f"module 'decentral.{module}' has no attribute {name!r}")


class _Discarded:
    """Takes the place of a pickled object with any fields."""

    def __new__(cls, *fields: Any) -> _Discarded:
        return super().__new__(cls)
