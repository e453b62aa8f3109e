"""Stops a run whose passes or hooks unfreeze a parameter that no optimizer has.

The flat vector of a model holds only the parameters that are trainable at the start, or that
`before_step` unfreezes for the first or the last step.
"""

from collections.abc import Iterable

from torch import Tensor, nn

from decentral.errors import RunError
from decentral.tasks.task import WithLoss
from decentral.training.model.gradients import autograd_nodes, parameters_of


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

    def of_copy(self, module: nn.Module) -> FrozenParameters:
        """Return an object that watches the same parameters in `module`, a copy of the model."""
        return FrozenParameters(module, self._places)

    def check_pass(self, loss: Tensor) -> None:
        """Raise RunError if the forward pass of `loss` has left a frozen parameter to train."""
        unfrozen = self._unfrozen()
        if not unfrozen:
            return
        reached = parameters_of(autograd_nodes(loss))
        for name, parameter in unfrozen.items():
            # FSDP and reentrant checkpointing hide a parameter from the graph.
            if parameter in reached or parameter.grad is not None:
                raise self._error(name)

    def check_flags(self) -> None:
        """Raise RunError if a parameter has been unfrozen."""
        if unfrozen := self._unfrozen():
            raise self._error(next(iter(unfrozen)))

    def _unfrozen(self) -> dict[str, Tensor]:
        unfrozen = {}
        for name, (layer, attribute) in self._places.items():
            parameter = getattr(layer, attribute, None)
            if isinstance(parameter, nn.Parameter) and parameter.requires_grad:
                unfrozen[name] = parameter
        return unfrozen

    def _error(self, name: str) -> RunError:
        return RunError(
            "a run must know at its start which parameters will train, but"
            f" {name.removeprefix(self._prefix)} was unfrozen later. Give it requires_grad=True in"
            " the task's model, and let the task's before_step(model, now) freeze it in the steps"
            " in which it must not train"
        )
