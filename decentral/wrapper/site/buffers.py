"""Lets a site read the buffers of the user's model, and move them to those of the common model."""

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from decentral.errors import UserError
from decentral.sites.buffers import MAX_BYTES, Tensors, move_, size_of
from decentral.sites.model_file import state_dict_key
from decentral.tasks.compiled import plain_name
from decentral.utils.units import written


class SiteBuffers:
    """The persistent buffers of `module`, by their keys in its state_dict.

    If `averages` is False, no buffer leaves the site.

    Attributes:
        names: The keys of all persistent buffers.
        is_averaged: Whether the model takes the common values. Integers are only exported.
        common: The buffers of the common model, as of the last round that the site has applied.

    Raises:
        UserError: If `averages` is True, but the bucket cannot hold a floating-point buffer.
    """

    def __init__(self, module: nn.Module, averages: bool):
        self._places = {
            state_dict_key(plain_name(name)): (part, name.rpartition(".")[2])
            for prefix, part in module.named_modules()
            for name, _ in part.named_buffers(prefix, recurse=False)
            if name.rpartition(".")[2] not in part._non_persistent_buffers_set
        }
        self.names = [*self._places]
        self.common: Tensors = {}
        self._copy: Tensors | None = None
        buffers = self._tensors()
        self.is_averaged = averages and any(t.is_floating_point() for t in buffers.values())
        fits = all(map(_can_store, buffers.values())) and size_of(buffers) <= MAX_BYTES
        if not (averages and fits):
            self._places = {}
            if self.is_averaged:
                raise UserError(
                    "sites average only dense, real, unsharded buffers of at most"
                    f' {written(MAX_BYTES, "bytes", 3)} in total; set "local"',
                    "buffers",
                )

    def keys(self) -> list[str]:
        """List the keys of the result of `read`."""
        return [*self._tensors()]

    def read(self) -> Tensors:
        """Return a CPU copy of the buffers."""
        return {
            name: buffer.detach().to("cpu", copy=True).contiguous()
            for name, buffer in self._tensors().items()
        }

    def follow(self, common: Tensors, keep: float = 0.0) -> None:
        """Take note of the `common` buffers, and `write` them."""
        self.common = common
        self.write(common, keep)

    @torch.no_grad()
    def write(self, values: Tensors, keep: float = 0.0) -> None:
        """Move the buffers to `values`, keeping the fraction `keep` of their difference.

        Integer buffers stay local, as all buffers do unless `is_averaged`.
        """
        for name, buffer in self._tensors().items() if self.is_averaged else ():
            value = values.get(name)
            if value is not None and value.shape == buffer.shape and buffer.is_floating_point():
                move_(buffer, value, keep)

    def use_copy(self) -> None:
        """Work on a CPU copy from now on, and leave the model alone."""
        self._copy = self.read()

    def _tensors(self) -> Tensors:
        """Look up the buffers by name, because the model may have replaced the tensors."""
        if self._copy is not None:
            return self._copy
        found = {key: getattr(part, name, None) for key, (part, name) in self._places.items()}
        return {key: buffer for key, buffer in found.items() if buffer is not None}


def _can_store(buffer: torch.Tensor) -> bool:
    is_special = isinstance(buffer, DTensor) or buffer.is_complex() or buffer.is_quantized
    return buffer.layout == torch.strided and not is_special
