"""Match the hidden units of two networks, for `decentral connectivity --match`.

Permuting a network's hidden units does not change its function. So the straight line between two
networks says little unless their units are matched first. This is weight matching by Ainsworth,
Hayase and Srinivasa 2022 (Git Re-Basin, arXiv 2209.04836, algorithm 1), for plain chains of layers.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from scipy.optimize import linear_sum_assignment
from torch import Tensor, nn

from decentral.errors import UserError

ACTIVATIONS = (nn.ReLU, nn.LeakyReLU, nn.ELU, nn.GELU, nn.SiLU, nn.Sigmoid, nn.Tanh, nn.Softplus)
POOLING = (nn.MaxPool2d, nn.AvgPool2d, nn.AdaptiveAvgPool2d)
# These modules do the same to every unit, so the order of units does not matter.
ORDERLESS = (nn.Identity, nn.Dropout, nn.Flatten, *ACTIVATIONS, *POOLING)

Tensors = Mapping[str, Tensor]


@dataclass(frozen=True)
class Axis:
    """An axis of a tensor that holds the units of a hidden layer, each with `block` entries."""

    tensor: str
    axis: int
    layer: int
    block: int = 1

    def rows(self, tensors: Tensors) -> Tensor:
        """Return `tensors[self.tensor]` reshaped to one row per hidden unit, in float64."""
        tensor = tensors[self.tensor]
        units = tensor.shape[self.axis] // self.block
        return tensor.movedim(self.axis, 0).reshape(units, -1).double()


@dataclass(frozen=True)
class Chain:
    """The hidden layers of a network: their numbers of units, and the axes that hold the units."""

    units: Sequence[int]
    axes: Sequence[Axis]

    def permuted(self, tensors: Tensors, orders: Sequence[Tensor]) -> dict[str, Tensor]:
        """Permute the hidden units: unit u of layer l in the result is old unit `orders[l][u]`."""
        result = dict(tensors)
        for axis in self.axes:
            if axis.tensor in result:
                entries = orders[axis.layer][:, None] * axis.block + torch.arange(axis.block)
                tensor = result[axis.tensor]
                result[axis.tensor] = tensor.index_select(axis.axis, entries.flatten())
        return result

    def match(self, a: Tensors, b: Tensors) -> list[Tensor]:
        """Return a permutation for each hidden layer that brings network `b` close to `a`.

        The permutations maximise the sum over tensors of <a, permuted b>, and so minimise
        ||a - permuted b||^2.

        This finds a local optimum: it improves one layer at a time until nothing changes. It starts
        once from the identity and once from units matched by their inputs, and returns the better
        result. The second start is exact if `b` is a permutation of `a`.
        """
        identity = [torch.arange(units) for units in self.units]
        by_input = list(identity)
        for layer in range(len(self.units)):
            by_input[layer] = self._best(a, b, by_input, layer, only_inputs=True)
        results = [self._improve(a, b, start) for start in (identity, by_input)]
        return max(results, key=lambda orders: self._similarity(a, b, orders))

    def _improve(self, a: Tensors, b: Tensors, orders: list[Tensor]) -> list[Tensor]:
        """Refine the permutations `orders` in place to bring `b` closer to `a`, and return them.

        One layer is optimized at a time, until the inner product of `a` and the permuted `b` stops
        increasing.
        """
        best = self._similarity(a, b, orders)
        while True:
            for layer in range(len(self.units)):
                orders[layer] = self._best(a, b, orders, layer)
            similarity = self._similarity(a, b, orders)
            if similarity <= best + 1e-12 * abs(best):
                return orders
            best = similarity

    def _best(
        self, a: Tensors, b: Tensors, orders: list[Tensor], layer: int, only_inputs: bool = False
    ) -> Tensor:
        """Return the permutation of the units in `layer` that best matches network `b` to `a`.

        The other layers keep their permutations from `orders`. If `only_inputs` is set, the units'
        outgoing weights are ignored.
        """
        units = self.units[layer]
        others = self.permuted(b, [*orders[:layer], torch.arange(units), *orders[layer + 1 :]])
        gain = torch.zeros(units, units, dtype=torch.float64)
        for axis in self.axes:
            if axis.layer == layer and axis.tensor in a and (axis.axis == 0 or not only_inputs):
                gain += axis.rows(a) @ axis.rows(others).T
        return torch.from_numpy(linear_sum_assignment(gain.numpy(), maximize=True)[1]).long()

    def _similarity(self, a: Tensors, b: Tensors, orders: list[Tensor]) -> float:
        """Return the inner product of `a` and `b`, with the units of `b` permuted by `orders`."""
        moved = self.permuted(b, orders)
        return sum(float((a[name].double() * moved[name].double()).sum()) for name in a)


def chain_of(model: nn.Module) -> Chain:
    """Describe the hidden layers of a sequential model. The last layer is not hidden.

    Raises:
        UserError: If the model is not a plain chain of supported layers.
    """
    units: list[int] = []
    axes: list[Axis] = []
    seen: set[int] = set()
    for name, module in model.named_modules(remove_duplicate=False):
        if type(module) is nn.Sequential:
            continue
        parameters = list(module.parameters(recurse=False))
        if any(id(p) in seen or not p.requires_grad for p in parameters):
            raise _unsupported_error(f"{name} shares parameters with another layer, or is frozen")
        seen |= {id(p) for p in parameters}
        layer = len(units) - 1  # the layer before this one; -1 for the data
        if isinstance(module, nn.Linear | nn.Conv2d):
            if isinstance(module, nn.Conv2d) and module.groups > 1:
                raise _unsupported_error(f"{name} is a convolution in groups")
            if layer >= 0:
                axes.append(Axis(f"{name}.weight", 1, layer, module.weight.shape[1] // units[-1]))
            units.append(module.weight.shape[0])
            axes += [Axis(f"{name}.{tensor}", 0, layer + 1) for tensor in ("weight", "bias")]
        elif isinstance(module, nn.BatchNorm1d | nn.BatchNorm2d):
            if layer >= 0:
                if module.num_features != units[-1]:
                    raise _unsupported_error(f"{name} normalises pixels, not units")
                tensors = ("weight", "bias", "running_mean", "running_var")
                axes += [Axis(f"{name}.{tensor}", 0, layer) for tensor in tensors]
        elif not isinstance(module, ORDERLESS):
            raise _unsupported_error(f"{name or 'the model'} is a {type(module).__name__}")
    return Chain(units[:-1], [axis for axis in axes if axis.layer < len(units) - 1])


def _unsupported_error(what: str) -> UserError:
    """Build the error for a model that --match does not support. `what` gives the reason."""
    return UserError(
        "works only for a torch.nn.Sequential of Linear, Conv2d without groups, BatchNorm, Flatten,"
        f" pooling and activations, but {what}; remove --match",
        "--match",
    )
