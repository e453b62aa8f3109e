"""Warns if the user's code unfreezes a parameter during a run.

The flat vector of a model holds only the parameters that are trainable at the start, so no
optimizer ever sees the others. Training passes check the workers' modules, and the training loop
checks the user's own model after callbacks.
"""

from collections.abc import Iterable

from torch import Tensor, nn

from decentral.tasks.task import WithLoss
from decentral.training.model.gradients import autograd_nodes, parameters_of
from decentral.utils.messages import warn_once


class FrozenParameters:
    """Watches the parameters `names` of `module`, by default those that are frozen now."""

    def __init__(self, module: nn.Module, names: Iterable[str] | None = None):
        if names is None:
            names = [name for name, p in module.named_parameters() if not p.requires_grad]
        self._prefix = "model." if isinstance(module, WithLoss) else ""
        # Parameters are looked up in each check, because FSDP and loading replace the objects.
        self._places: dict[str, tuple[nn.Module, str]] = {}
        for name in names:
            layer, _, attribute = name.rpartition(".")
            self._places[name] = module.get_submodule(layer), attribute

    def of_copy(self, module: nn.Module) -> "FrozenParameters":
        """Return an object that watches the same parameters in `module`, a copy of the model."""
        return FrozenParameters(module, self._places)

    def check_pass(self, loss: Tensor) -> None:
        """Warn if the forward pass of `loss` has left a parameter unfrozen that gets a gradient."""
        unfrozen = self._unfrozen()
        if not unfrozen:
            return
        reached = parameters_of(autograd_nodes(loss))
        for name, parameter in unfrozen.items():
            # FSDP and reentrant checkpointing hide a parameter from the graph.
            if parameter in reached or parameter.grad is not None:
                self._warn(name)
                return

    def check_flags(self) -> None:
        """Warn if a parameter has been unfrozen, in a module that runs no passes."""
        if unfrozen := self._unfrozen():
            self._warn(next(iter(unfrozen)))

    def _unfrozen(self) -> dict[str, Tensor]:
        unfrozen = {}
        for name, (layer, attribute) in self._places.items():
            parameter = getattr(layer, attribute, None)
            if isinstance(parameter, nn.Parameter) and parameter.requires_grad:
                unfrozen[name] = parameter
        return unfrozen

    def _warn(self, name: str) -> None:
        self._places = {}  # a schedule may unfreeze many layers, and one warning is enough
        warn_once(
            "a run trains only the parameters that have requires_grad at its start, but"
            f" {name.removeprefix(self._prefix)} was unfrozen later, so it is not trained. Do not"
            " freeze it, and give it a group in optimizer.param_groups whose rate your own"
            " lr_schedule keeps at 0 at first (docs/own_task.md); or use decentral.wrap in your own"
            " training loop"
        )
