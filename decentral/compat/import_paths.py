"""Keeps the import paths of earlier releases working, for programs, configs and pickles.

Importing an old path gives a module that forwards to the current one. Type checkers cannot see
such modules, so neither the package nor the manual uses them.
"""

import sys
from collections.abc import Callable
from importlib import import_module
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any

# The current path of each module that has moved. The modules of a package move with it, unless
# they have a row of their own.
MOVED_MODULES = {
    "decentral.algorithms.compression": "decentral.network.codecs.compression",
    "decentral.api": "decentral",
    "decentral.averaging": "decentral.network.averaging",
    "decentral.callbacks": "decentral.engines.loop.callbacks",
    "decentral.clock": "decentral.engines.clock",
    "decentral.cluster": "decentral.engines.cluster",
    "decentral.cluster.ray_cluster": "decentral.engines.cluster.processes.ray_cluster",
    "decentral.codecs": "decentral.network.codecs",
    "decentral.comm_hook": "decentral.wrapper.comm_hook",
    "decentral.diagnostics": "decentral.cli.tools",
    "decentral.diagnostics.connectivity": "decentral.cli.tools.connectivity",
    "decentral.launcher": "decentral.engines.launcher",
    "decentral.lightning.callback": "decentral.wrapper.lightning.callback",
    "decentral.optim": "decentral.training.optim",
    "decentral.progress": "decentral.records.progress",
    "decentral.replica": "decentral.training.replica",
    "decentral.report": "decentral.analysis.reports",
    "decentral.reports": "decentral.analysis.reports",
    "decentral.results": "decentral.analysis.results",
    "decentral.runner": "decentral.engines.runner",
    "decentral.sites": "decentral.wrapper.bucket",
    "decentral.sweep": "decentral.analysis.sweeps",
    "decentral.sweep.driver": "decentral",
    "decentral.sweeps": "decentral.analysis.sweeps",
    "decentral.tasks.collation": "decentral.tasks.batches.collation",
    "decentral.tasks.data_order": "decentral.tasks.sampling.data_order",
    "decentral.tasks.earlier_batches": "decentral.tasks.batches.earlier_batches",
    "decentral.tasks.earlier_queue": "decentral.tasks.sampling.earlier_queue",
    "decentral.tasks.fingerprint": "decentral.tasks.checks.fingerprint",
    "decentral.tasks.generators": "decentral.utils.generators",
    "decentral.tasks.mistakes": "decentral.tasks.checks.mistakes",
    "decentral.tasks.nests": "decentral.tasks.batches.nests",
    "decentral.tasks.sampler": "decentral.tasks.sampling.sampler",
    "decentral.tools": "decentral.cli.tools",
    "decentral.tools.compare": "decentral.analysis.sweeps",
    "decentral.tools.compare.driver": "decentral.analysis.sweeps.driver",
    "decentral.tools.compare.observer": "decentral.analysis.sweeps.observer",
    "decentral.tools.compare.spec": "decentral.analysis.sweeps.spec",
    "decentral.tools.figure": "decentral.analysis.reports.figure",
    "decentral.tools.report": "decentral.analysis.reports",
    "decentral.training.lr_schedules": "decentral.training.optim.lr_schedules",
    "decentral.training.optimizers": "decentral.training.optim.optimizers",
    "decentral.training_loop": "decentral.engines.loop.training_loop",
    "decentral.version": "decentral.utils.version",
    # `torch.save(model)` has pickled hooks from these modules with a wrapped model.
    "decentral.wrapper.checks": "decentral.wrapper.core.checks",
    "decentral.wrapper.site_weights": "decentral.wrapper.site.weights",
}
# The current module of names that have moved on their own, with ":NewName" if they were renamed.
MOVED_NAMES = {
    "decentral.algorithms.gossip_pga": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.gossip_sgd": "decentral.algorithms.with_neighbours",
    "decentral.algorithms.local_sgd": "decentral.algorithms.with_everyone",
    "decentral.averaging.models.Average": "decentral.network.averaging.models:ModelAverage",
    "decentral.config.load": "decentral.config.reading",
    "decentral.results.verdicts.Answer": "decentral.compat.sweeps:DiscardedResult",
    "decentral.results.verdicts.Standing": "decentral.compat.sweeps:DiscardedResult",
    "decentral.topology.describe": "decentral.engines.clock.topology_costs",
    "decentral.training.interfaces.Compressor": "decentral.network.codecs.encoding",
}
# The paths under which configs store the functions and classes of modules that have moved. A
# resume compares these names with the stored ones, so they must not change.
STORED_MODULES = {
    "decentral.algorithms.rules.adapt_then_combine": "decentral.algorithms.adapt_then_combine",
    "decentral.engines.clock": "decentral.clock",
    "decentral.network.codecs": "decentral.codecs",
    "decentral.training.optim": "decentral.optim",
}


def enable_old_paths() -> None:
    """Add the finder of old paths to Python's import system, behind all other finders."""
    sys.meta_path.append(_OldPathFinder())


def moved_names(module: str) -> Callable[[str], Any]:
    """Return a `__getattr__` for `module` that imports the names and modules that have left it."""

    def find(name: str) -> Any:
        path = f"{module}.{name}"
        if name == "__all__":  # for `import *`
            moved = [old.rpartition(".") for old in MOVED_NAMES]
            own = [each for each in vars(sys.modules[module]) if each[0] != "_"]
            return own + [each for owner, _, each in moved if owner == module]
        if path in MOVED_NAMES:
            current, _, new_name = MOVED_NAMES[path].partition(":")
            return getattr(import_module(current), new_name or name)
        if any(_is_within(old, path) for old in MOVED_MODULES):
            return import_module(path)
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return find


def stored_path(module: str) -> str:
    """Return the path under which a config stores the functions and classes of `module`."""
    return _translate(module, STORED_MODULES) or module


def _is_within(path: str, package: str) -> bool:
    return path == package or path.startswith(f"{package}.")


def _translate(path: str, table: dict[str, str]) -> str | None:
    """Apply the most specific row of `table` to `path`. Return None if no row applies."""
    packages = [package for package in table if _is_within(path, package)]
    if not packages:
        return None
    package = max(packages, key=len)
    return table[package] + path.removeprefix(package)


class _OldPathFinder(MetaPathFinder, Loader):
    """Creates a forwarding module for an old path, when that path is imported."""

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        current = _translate(fullname, MOVED_MODULES)
        found = find_spec(current) if current else None
        if found is None:
            return None
        is_package = found.submodule_search_locations is not None
        return ModuleSpec(fullname, self, loader_state=current, is_package=is_package)

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None
        current = import_module(module.__spec__.loader_state)
        find_moved = moved_names(module.__name__)

        def find(name: str) -> Any:
            if name == "__all__":  # for `import *`
                return getattr(current, name, [each for each in vars(current) if each[0] != "_"])
            try:
                return find_moved(name)
            except AttributeError:
                if name.startswith("__"):
                    raise
            return getattr(current, name)

        vars(module).update(__doc__=current.__doc__, __getattr__=find, __dir__=current.__dir__)
