"""Notices that a script has replaced weights between two steps, by whichever means.

Writes through `.data` leave no trace, so a sample of the weights is compared. Small changes, such
as clamping, and changes of a few rows count as part of the local step. The comparison does not wait
for the GPU.
"""

import torch
from torch import Tensor

from decentral.network.codecs.chunks import looks_pruned
from decentral.training.model.flat_model import evenly_spaced, local
from decentral.wrapper.core.model import UserModel

# A change is a replacement if it exceeds that many recent steps, or that share of the norm.
MAX_STEPS, MAX_SHARE = 4.0, 0.5
MIN_CHANGED = 0.25  # the share of a parameter's elements that a replacement changes
DECAY = 0.9  # of the size of recent steps


class ReplacedWeights:
    """Compares the weights before each step with those after the previous one.

    Attributes:
        found: A bool scalar that `before_step` sets. The code that reacts to it clears it.
    """

    def __init__(self, model: UserModel):
        self._model = model
        self.found = torch.zeros((), dtype=torch.bool, device=model.parameters.device)
        self._has_new_zeros = self.found.clone()
        self._on_host = torch.zeros((), dtype=torch.bool, pin_memory=self.found.is_cuda)
        self._zeros_on_host = torch.zeros((), dtype=torch.bool, pin_memory=self.found.is_cuda)
        self._step_size = torch.zeros((), device=model.parameters.device)
        # SAM adds and subtracts a perturbation, which leaves rounding errors in 16-bit weights.
        self._rounding = max(1e-5, *(4 * torch.finfo(p.dtype).eps for p in model.named.values()))
        self._addresses: list[int] = []
        self._views: list[Tensor] = []
        self._lengths: list[int] = []
        self._owners = self._sizes = torch.empty(0)  # each sample's view, and each view's length
        self._last: Tensor | None = None

    def before_step(self) -> None:
        """Set `found` if the weights have been replaced since `after_step`."""
        last, now = self._sample()
        self._has_new_zeros |= last.logical_and(now == 0).any()
        self._zeros_on_host.copy_(self._has_new_zeros, non_blocking=True)
        is_changed = ~torch.isclose(now, last, rtol=self._rounding)
        counts = torch.zeros_like(self._sizes).index_add_(0, self._owners, is_changed.long())
        change = ((now - last) * (counts > MIN_CHANGED * self._sizes)[self._owners]).norm()
        limit = torch.minimum(MAX_STEPS * self._step_size, MAX_SHARE * now.norm())
        self.found |= change > torch.maximum(limit, self._step_size)  # clamping may undo a step

    def after_step(self) -> None:
        """Accept the change since `before_step` as the method's own."""
        self._step_size = torch.maximum(torch.dist(*self._sample()), DECAY * self._step_size)

    def accept(self) -> None:
        """Accept the current weights."""
        self._sample()

    def are_unchanged(self) -> bool:
        """Return whether the sampled weights are exactly those that were last accepted."""
        last, now = self._sample()
        self._last = last
        return torch.equal(last, now)

    def peek(self) -> bool:
        """Return `found`. On a GPU it is that of an earlier call, so the host need not wait."""
        return bool(self._on_host.copy_(self.found, non_blocking=True))

    def take_new_zeros(self) -> bool:
        """Return whether the script has set a weight to zero since this last returned True.

        On a GPU, this covers the calls of `before_step` that the host has since waited for.
        """
        if not self._zeros_on_host:
            return False
        self._has_new_zeros.zero_()
        self._zeros_on_host.zero_()
        return True

    def pruned(self) -> list[bool]:
        """Return whether each parameter looks pruned. Only those with sampled zeros are read."""
        is_zero = self._read() == 0
        zeros = torch.zeros_like(self._sizes).index_add_(0, self._owners, is_zero.long())
        pairs = zip(zeros.tolist(), self._model.named.values(), strict=True)
        return [count > 0 and looks_pruned(local(p)) for count, p in pairs]

    def forget(self) -> None:
        """Accept any weights at the next step."""
        self._last = None

    def _sample(self) -> tuple[Tensor, Tensor]:
        """Take a new sample of the weights. Return the previous sample and the new one."""
        now = self._read()
        last, self._last = now if self._last is None else self._last, now
        return last, now

    def _read(self) -> Tensor:
        """Return a sample of the current weights."""
        shards = [*map(local, self._model.named.values())]
        if (addresses := [shard.data_ptr() for shard in shards]) != self._addresses:
            self._addresses, self._views = addresses, [*map(evenly_spaced, shards)]
            if (lengths := [*map(len, self._views)]) != self._lengths:
                self._lengths, self._sizes = lengths, torch.tensor(lengths, device=shards[0].device)
                self._owners = torch.repeat_interleave(self._sizes)
        return torch.cat(self._views).float().nan_to_num_(0.0).clamp_(-1e15, 1e15)
