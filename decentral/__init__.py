"""Decentralised and local SGD on PyTorch and Ray: run, simulate, compare.

result = decentral.run("configs/quickstart.yaml", engine="sim", **{"algorithm.period": 4})
result.metrics, result.model, result.summary
"""

from typing import TYPE_CHECKING, Any

from decentral.compat.pickles import add_earlier_modules
from decentral.errors import PeerError, RunError, StepError, UserError, WorkerError
from decentral.utils.imports import lazy_modules
from decentral.utils.version import VERSION

if TYPE_CHECKING:
    from decentral.analysis.reports import write as write_report
    from decentral.analysis.reports.figure import figure
    from decentral.analysis.sweeps.driver import Comparison, compare
    from decentral.config.schema import Config
    from decentral.engines.loop.callbacks import Progress
    from decentral.engines.runner import Result, resume, run
    from decentral.launcher import launch
    from decentral.launcher.worker import Worker
    from decentral.records.progress import Watcher
    from decentral.sites import Bucket
    from decentral.tasks import Stream, Task
    from decentral.tasks.hooks import Now
    from decentral.tasks.weights import mean_over_targets
    from decentral.wrapper.checkpoint import load, save
    from decentral.wrapper.comm_hook import compress_gradients
    from decentral.wrapper.wrapping import wrap

__version__ = VERSION
__all__ = [
    "Bucket",
    "Comparison",
    "Config",
    "Now",
    "PeerError",
    "Progress",
    "Result",
    "RunError",
    "StepError",
    "Stream",
    "Task",
    "UserError",
    "Watcher",
    "Worker",
    "WorkerError",
    "compare",
    "compress_gradients",
    "figure",
    "launch",
    "load",
    "mean_over_targets",
    "resume",
    "run",
    "save",
    "wrap",
    "write_report",
]

add_earlier_modules()

# The module of each public name, with ":attribute" if it has another name there.
_MODULES = {
    "Bucket": "sites",
    "Comparison": "analysis.sweeps.driver",
    "Config": "config.schema",
    "Now": "tasks.hooks",
    "Progress": "engines.loop.callbacks",
    "Result": "engines.runner",
    "Stream": "tasks",
    "Task": "tasks",
    "Watcher": "records.progress",
    "Worker": "launcher.worker",
    "compare": "analysis.sweeps.driver",
    "compress_gradients": "wrapper.comm_hook",
    "figure": "analysis.reports.figure",
    "launch": "launcher",
    "load": "wrapper.checkpoint",
    "mean_over_targets": "tasks.weights",
    "resume": "engines.runner",
    "run": "engines.runner",
    "save": "wrapper.checkpoint",
    "wrap": "wrapper.wrapping",
    "write_report": "analysis.reports:write",
}
_SUBMODULES = "algorithms", "hf", "lightning", "network", "tasks", "topology", "training", "wrapper"
_WITH_COMMANDS = "compare", "figure", "launch", "resume", "run"


def __getattr__(name: str) -> Any:
    """Import the public function, class or module `name` when it is first used."""
    # Importing torch takes over a second, so modules are imported when they are first used.
    if name not in _MODULES:
        return lazy_modules(__name__, *_SUBMODULES)(name)
    import importlib

    module, _, attribute = _MODULES[name].partition(":")
    found = getattr(importlib.import_module(f"decentral.{module}"), attribute or name)
    if name in _WITH_COMMANDS:
        from decentral.utils.script_advice import advising_scripts

        return globals().setdefault(name, advising_scripts(found))
    return found


def __dir__() -> list[str]:
    """Return the public names, for tab completion."""
    return __all__
