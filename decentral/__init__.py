"""Decentralised and local SGD on PyTorch and Ray: run, simulate, compare.

result = decentral.run("configs/quickstart.yaml", engine="sim", **{"algorithm.period": 4})
result.metrics, result.model, result.summary
"""

from typing import TYPE_CHECKING, Any

from decentral.compat.programs import add_old_modules
from decentral.errors import PeerError, RunError, StepError, UserError, WorkerError
from decentral.version import VERSION

if TYPE_CHECKING:
    from decentral.comm_hook import compress_gradients
    from decentral.config.schema import Config
    from decentral.launcher import launch
    from decentral.reports.figure import figure
    from decentral.runner import Result, resume, run
    from decentral.runs.callbacks import Progress
    from decentral.sites import Bucket
    from decentral.sweeps.driver import Comparison, compare
    from decentral.tasks import Stream, Task
    from decentral.tasks.weights import mean_over_targets
    from decentral.wrapper import wrap
    from decentral.wrapper.checkpoint import load, save

__version__ = VERSION
__all__ = [
    "Bucket",
    "Comparison",
    "Config",
    "PeerError",
    "Progress",
    "Result",
    "RunError",
    "StepError",
    "Stream",
    "Task",
    "UserError",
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
]

add_old_modules()

_MODULES = {
    "Bucket": "sites",
    "Comparison": "sweeps.driver",
    "Config": "config.schema",
    "Progress": "runs.callbacks",
    "Result": "runner",
    "Stream": "tasks",
    "Task": "tasks",
    "compare": "sweeps.driver",
    "compress_gradients": "comm_hook",
    "figure": "reports.figure",
    "launch": "launcher",
    "load": "wrapper.checkpoint",
    "mean_over_targets": "tasks.weights",
    "resume": "runner",
    "run": "runner",
    "save": "wrapper.checkpoint",
    "wrap": "wrapper",
}
_WITH_COMMANDS = "compare", "figure", "launch", "resume", "run"


def __getattr__(name: str) -> Any:
    """Import the public function or class `name` when it is first used."""
    # Importing torch takes over a second, so modules are imported when they are first used.
    if name not in _MODULES:
        raise AttributeError(f"module 'decentral' has no attribute {name!r}")
    import importlib

    found = getattr(importlib.import_module(f"decentral.{_MODULES[name]}"), name)
    if name in _WITH_COMMANDS:
        from decentral.script_advice import advising_scripts

        return globals().setdefault(name, advising_scripts(found))
    return found


def __dir__() -> list[str]:
    """Return the public names, for tab completion."""
    return __all__
