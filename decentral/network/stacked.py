"""All workers of the simulator in one process: W times [n, D], and means over rows."""

from collections.abc import Sequence
from functools import cached_property, partial

import numpy as np
import torch
from torch import Tensor

from decentral.network.comm import (
    BLOCK_BYTES,
    Comm,
    Decode,
    Finish,
    Pending,
    PendingMean,
    accumulation_dtype,
    all_finite,
    all_reduce_bytes,
    identity,
    is_finite,
    masked_average,
    nbytes,
    summed_bytes,
)
from decentral.network.mixing import Mixing, PerMatrix
from decentral.network.products import Product

# Of each row in a block: shorter pieces of memory, far apart, are slow to read.
MIN_ROW_BYTES = 2**10

# What is smaller is mixed whole: blocks would be copied twice. The system maps the pages of larger
# tensors anew each time (see simulator/fast/freed_memory.py), which takes longer.
WHOLE_BYTES = 2**25


class StackedComm(Comm):
    """All n workers, as rows of [n, D].

    An exchange that is started takes no memory: it is computed when it is waited for.

    groups: the members of each group, [k] each. Every worker is in one, or there are none.
    """

    def __init__(
        self,
        n: int,
        mixing: Mixing | None,
        dtype: torch.dtype,
        device: str = "cpu",
        groups: Sequence[np.ndarray] = (),
    ):
        super().__init__(n, mixing)
        self._dtype, self._device = accumulation_dtype(dtype), device
        self._product = partial(Product, dtype=self._dtype, device=device)
        self._products = PerMatrix(self._product, mixing.matrices if mixing else ())
        self._last_step, self._call = -1, 0  # the last mixing, and its number within the step
        self._groups = [torch.from_numpy(members).to(device) for members in groups]
        self._everyone = torch.arange(n, device=device)

    def start_mix(self, message: Tensor, step: int, decode: Decode = identity) -> Pending:
        def finish() -> Tensor:
            product = self._count_messages(message, step)
            x = decode(message).to(self._dtype)
            if self._mixing.delays:
                return self._mix_late(x, step)
            return self._masked(product, x) if self._must_mask(x) else product.of(x)

        return finish

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        def finish(own: Tensor) -> None:
            if own is x:
                self._mix_in_place(x, step)
                return
            change = own.sub_(x)
            if self._must_mask(x):  # of a model that is broken, no change is kept
                change[~x.isfinite()] = 0
            change.add_(self.mix(x, step))

        return finish

    def _mix_in_place(self, x: Tensor, step: int) -> None:
        """As `mix`, but some columns at a time, so that no second [n, D] is needed."""
        product = self._count_messages(x, step)
        if self._mixing.delays:
            x.copy_(self._mix_late(x.to(self._dtype), step))
            return
        if self._must_mask(x):
            x.copy_(self._masked(product, x.to(self._dtype)))
            return
        whole = self._needs_no_copy(x) and nbytes(x) <= WHOLE_BYTES
        for block in (x,) if whole else x.split(self._block_columns, dim=1):
            block.copy_(product.of(self._contiguous(block)))

    def _must_mask(self, x: Tensor) -> bool:
        """Whether some of x is not finite, and the method allows to leave that out."""
        return self._mixing.masks_non_finite and not all_finite(x)

    def _masked(self, product: Product, x: Tensor) -> Tensor:
        """W x, without what is not finite."""
        finite = x.isfinite()
        total = product.of(torch.where(finite, x, 0))
        weight = product.of(finite.to(x))
        broken = (~finite & (weight > 0)).any(dim=1)
        if broken.any():
            for worker in broken.nonzero().flatten().tolist():
                self._note_not_finite(worker, x[worker])
            self.masked = broken if self.masked is None else self.masked | broken
        return masked_average(x, total, weight)

    def _count_messages(self, message: Tensor, step: int) -> Product:
        """Count the messages of a step, and return the product with its W."""
        product, size = self._products(self._mixing.matrix(step)), nbytes(message) // self.n
        self._count("neighbours", step, size, product.messages * size)
        return product

    def _contiguous(self, block: Tensor) -> Tensor:
        """Some columns as one contiguous tensor in the dtype of sums, valid until the next call.

        It reuses its memory: the system maps each page of fresh memory at the first access, which
        takes longer than the sums.
        """
        if self._needs_no_copy(block):
            return block
        return self._buffer[: block.numel()].view(block.shape).copy_(block)

    def _needs_no_copy(self, block: Tensor) -> bool:
        contiguous = self._device != "cpu" or block.is_contiguous()  # a GPU needs no contiguity
        return contiguous and block.dtype == self._dtype

    @cached_property
    def _block_columns(self) -> int:
        block, row = BLOCK_BYTES[self._device], MIN_ROW_BYTES
        return max(row, block // self.n) // self._dtype.itemsize

    @cached_property
    def _buffer(self) -> Tensor:
        return torch.empty(self.n * self._block_columns, dtype=self._dtype, device=self._device)

    def _mix_late(self, x: Tensor, step: int) -> Tensor:
        """As `mix`, where delayed messages arrive as they were some steps ago."""
        delays = self._mixing.delays
        self._call = self._call + 1 if self._last_step == step else 0
        self._last_step = step
        past = self.history.setdefault(self._call, [])
        heard = {
            delay: [message for sent, message in past if sent <= step - delay][-1]
            for delay in delays
            if past and past[0][0] <= step - delay
        }
        now, late = self._mixing.split(step, heard)
        mixed = self._products(now).of(x)
        for delay, W in late.items():
            mixed += self._product(W).of(heard[delay])
        # Keep what the most delayed message of the next step may need, and everything since.
        past.append((step, x.clone()))
        while len(past) > 1 and past[1][0] <= step + 1 - max(delays):
            past.pop(0)
        return mixed

    def start_mean(
        self,
        x: Tensor,
        step: int,
        counted: bool = True,
        of_group: bool = False,
        among: int | None = None,
    ) -> PendingMean:
        def finish(into: Tensor | None = None) -> Tensor:
            if of_group:
                mean = self._mean_of_group(x, step)
            else:
                self._count_all_reduce(x, step, counted, among)
                mean = self._mean_of(x, self._everyone if counted else None)
            return mean if into is None else into.copy_(mean)

        return finish

    def _mean_of(self, x: Tensor, members: Tensor | None) -> Tensor:
        """The mean of some rows without those that are not finite, unless none is.

        members: the workers that they belong to; None if nobody needs to know who was left out.
        """
        mean = x.mean(dim=0, keepdim=True)
        if all_finite(mean):
            return mean
        finite = is_finite(x.reshape(len(x), -1))
        if not finite.any():
            return mean
        if members is not None:
            for row in (~finite).nonzero().flatten().tolist():
                self._leave_out(int(members[row]), x[row])
        return x[finite].mean(dim=0, keepdim=True)

    def _leave_out(self, worker: int | None, message: Tensor) -> None:
        assert worker is not None, "all are here"
        workers = torch.arange(self.n, device=message.device) == worker
        self.left_out = workers if self.left_out is None else self.left_out | workers
        self._note_not_finite(worker, message)

    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        return self._mean_of(x[~new], None)

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        self._count_all_reduce(x, step, counted)
        return x.amin(dim=0, keepdim=True)

    def _count_all_reduce(
        self, x: Tensor, step: int, counted: bool, among: int | None = None
    ) -> None:
        if counted:
            size = summed_bytes(x[0])
            self._count("everyone", step, size, all_reduce_bytes(size, among or self.n))

    def _mean_of_group(self, x: Tensor, step: int) -> Tensor:
        size, mean = summed_bytes(x[0]), torch.empty_like(x)
        self._count("group", step, size, sum(all_reduce_bytes(size, len(m)) for m in self._groups))
        for members in self._groups:
            mean[members] = self._mean_of(x[members], members)
        return mean

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        def finish() -> Tensor:
            self._count_direct(messages[0, 0], step)
            return messages.transpose(0, 1)

        return finish

    def start_gather(self, message: Tensor, step: int) -> Pending:
        def finish() -> Tensor:
            self._count_direct(message[0], step)
            return message.unsqueeze(0)

        return finish

    def _count_direct(self, message: Tensor, step: int) -> None:
        self._count("direct", step, nbytes(message), self.n * (self.n - 1) * nbytes(message))

    def difference(self, x: Tensor, other: Tensor) -> Tensor:
        """x [D] of the other worker minus one's own, when two workers exchange."""
        self.bytes_sent += 2 * nbytes(x)
        return other - x

    def spread(self, x: Tensor) -> Tensor:
        return x[self._links[0]]

    def collect(self, messages: Tensor) -> Tensor:
        total = messages.new_zeros(self.n, *messages.shape[1:])
        return total.index_add_(0, self._links[0], messages)

    def swap(self, messages: Tensor, step: int) -> Tensor:
        size = nbytes(messages) // max(1, len(messages))
        self._count("neighbours", step, size, nbytes(messages))
        return messages[self._links[1]]

    @cached_property
    def _links(self) -> tuple[Tensor, Tensor]:
        """For each link (worker, neighbour), sorted: the worker, and the reverse link's index."""
        entries = self._mixing.matrices[0].tocoo()
        between = entries.row != entries.col
        owner, other = entries.row[between], entries.col[between]
        order = np.lexsort((other, owner))
        owner, other = owner[order].astype(np.int64), other[order]
        back = np.lexsort((owner, other))
        return torch.from_numpy(owner).to(self._device), torch.from_numpy(back).to(self._device)
