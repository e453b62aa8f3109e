"""Observes which parameters get a gradient, where `grad` is a zeroed view and never None."""

from collections.abc import Sequence

from torch import Tensor
from torch.autograd.graph import Node, get_gradient_edge


class GradientUsage:
    """Adds the index of a watched parameter to `used` when a backward pass gives it a gradient.

    Attributes:
        bypassed: The parameters for which a backward function has ever returned None. It may have
            added to `grad` itself, as fused kernels do.
    """

    def __init__(self) -> None:
        self.used: set[int] = set()
        self.bypassed: set[int] = set()
        self._accumulators: list[Node] = []  # autograd would otherwise free them, with their hooks

    def watch(self, index: int, parameter: Tensor) -> None:
        """Watch `parameter`, which requires a gradient, for as long as this object exists."""
        # The hook must not refer to `self`, since Python cannot collect a cycle through autograd.
        used, bypassed = self.used, self.bypassed

        def note(given: Sequence[Tensor | None]) -> None:
            if given[0] is None:
                bypassed.add(index)
            elif parameter.requires_grad:
                used.add(index)

        # Unlike a hook of the tensor, this one is not copied with the module.
        accumulator = get_gradient_edge(parameter).node
        accumulator.register_prehook(note)
        self._accumulators.append(accumulator)
