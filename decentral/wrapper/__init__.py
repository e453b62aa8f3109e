"""`wrap` adds decentral to your own training loop by wrapping its torch optimizer.

    dist.init_process_group("gloo")
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer = decentral.wrap(model, optimizer, "gossip_pga", topology="ring", period=8)

Each process of the torch.distributed group is a worker, or a part of one. The loop stays the same:
zero_grad, backward, step. Each step runs the same step rule as `decentral run`. See wrapping.py.

The returned optimizer (optimizer.py) delegates to a strategy: peers/ for a process group,
elastic.py under `decentral.launch`, and site/ for a bucket. core/ holds what the strategies share,
and checkpoint.py and saving/ save and load all workers. hf.py,
lightning/ and trainers/ have the callbacks for trainers, and comm_hook/ the hook for DDP.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from decentral.utils.imports import lazy_modules

if TYPE_CHECKING:
    from decentral.wrapper.core.ddp import turn_off
    from decentral.wrapper.optimizer import AveragingOptimizer
    from decentral.wrapper.wrapping import wrap

__all__ = ["AveragingOptimizer", "turn_off", "wrap"]
_MODULES = {"AveragingOptimizer": "optimizer", "turn_off": "core.ddp", "wrap": "wrapping"}


def __getattr__(name: str) -> Any:
    """Import `name` when it is first used, so that comm_hook/ loads without `wrap`."""
    if name not in _MODULES:
        return lazy_modules(__name__, "optimizer")(name)
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


def __dir__() -> list[str]:
    """Return the public names, for tab completion."""
    return __all__
