"""`Layout`, which says where a model's tensors lie in the flat vector x."""

import itertools
import math
from collections.abc import Mapping

import torch
from torch import Tensor


class Layout:
    """The positions of named tensors that are concatenated into a flat vector."""

    def __init__(self, tensors: Mapping[str, Tensor]):
        self.shapes = {name: tensor.shape for name, tensor in tensors.items()}
        self.size = sum(tensor.numel() for tensor in tensors.values())

    def views(self, flat: Tensor) -> dict[str, Tensor]:
        """Return a view [..., *shape] of `flat`, [..., D], for each name."""
        views, start = {}, 0
        for name, shape in self.shapes.items():
            stop = start + math.prod(shape)
            views[name] = flat[..., start:stop].unflatten(-1, shape or (1,))
            if not shape:
                views[name] = views[name].squeeze(-1)
            start = stop
        return views

    def name_at(self, place: int) -> str:
        """Return the name of the tensor that contains index `place` of the flat vector."""
        stops = itertools.accumulate(map(math.prod, self.shapes.values()))
        return next(name for name, stop in zip(self.shapes, stops, strict=True) if place < stop)

    def sizes(self, start: int, stop: int) -> list[int]:
        """Cut the index range [start, stop) at tensor boundaries, and return the parts' sizes."""
        ends = itertools.accumulate(map(math.prod, self.shapes.values()))
        cuts = [start, *(end for end in ends if start < end < stop), stop]
        return [after - before for before, after in itertools.pairwise(cuts) if before < after]

    def flatten(self, tensors: Mapping[str, Tensor], dtype: torch.dtype) -> Tensor:
        """Copy the tensors into a new flat vector, [D]."""
        flat = torch.empty(self.size, dtype=dtype)
        for name, view in self.views(flat).items():
            view.copy_(tensors[name].detach())
        return flat
