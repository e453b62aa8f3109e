"""The arithmetic of a real worker's gossip average. gossip.py receives the messages."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.core.comm import accumulation_dtype, all_finite, masked_average


class WeightedSum(NamedTuple):
    """One worker's row of the mixing matrix, applied to its own values and to messages.

    Attributes:
        self_weight: The weight of the worker's own values.
        weights: The weight of each message.
        masks: Whether values that are not finite are left out: see `masked_average`.
        on_masked: Called with the worker's own values, if some of them are left out.
    """

    self_weight: float
    weights: Sequence[float]
    masks: bool
    on_masked: Callable[[Tensor], None]

    def masking(self, is_needed: bool) -> WeightedSum:
        """Return this sum, without `masks` if the caller knows that they are not needed."""
        return self if is_needed else self._replace(masks=False)

    def of(self, local: Tensor, messages: Sequence[Tensor], buffer: Tensor | None = None) -> Tensor:
        """Return `self_weight * local + sum_j weights[j] * messages[j]`, possibly in `buffer`."""
        terms = [*zip(self.weights, messages, strict=True)]
        mixed = torch.mul(local, self.self_weight, out=buffer)
        for weight, message in terms:
            mixed.add_(message.to(local.device, non_blocking=True), alpha=weight)
        if not self.masks or all_finite(mixed):
            return mixed
        total = torch.zeros_like(local)
        finite_weight = torch.zeros_like(local)
        for weight, message in ((self.self_weight, local), *terms):
            message = message.to(local)
            finite = message.isfinite()
            total += weight * torch.where(finite, message, 0)
            finite_weight += weight * finite.to(local)
        if (~local.isfinite() & (finite_weight > 0)).any():
            self.on_masked(local)
        return masked_average(local, total, finite_weight)

    def write(
        self,
        out: Tensor,
        sent: Tensor,
        messages: Sequence[Tensor],
        block_size: int,
        changed: Tensor | None = None,
    ) -> None:
        """Write the average into `out`, block by block. All tensors have the shape [M].

        Args:
            out: Receives the average. It may be any of the other tensors.
            sent: The values that this worker has sent.
            messages: The values that it has received.
            block_size: The number of values to average at a time.
            changed: The worker's values, if they have changed since they were sent. The change is
                added to the average.
        """
        dtype = accumulation_dtype(sent.dtype)
        is_plain = not self.masks and changed is None and dtype == sent.dtype
        if is_plain and out.data_ptr() == sent.data_ptr():
            blocks = (tensor.split(block_size) for tensor in (sent, *messages))
            for local, *received in zip(*blocks, strict=True):
                self.of(local, received, buffer=local)
            return
        buffer = sent.new_empty(min(block_size, len(sent)), dtype=dtype)
        for start in range(0, len(sent), block_size):
            block = slice(start, start + block_size)
            local = sent[block]
            received = [message[block] for message in messages]
            mixed = self.of(local.to(dtype), received, buffer[: len(local)])
            if changed is not None:
                change = changed[block] - local
                # Discard the change where the model is not finite. A CPU checks first, because
                # masking is slow there. On a GPU, the check would synchronize with the host.
                if not (local.is_cpu and all_finite(local)):
                    change = torch.where(local.isfinite(), change, 0)
                mixed += change
            out[block] = mixed
