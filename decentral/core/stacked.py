"""`StackedComm`, the simulator's communication: matrix products and means over rows of [n, D]."""

import warnings
from collections.abc import Callable, Sequence
from functools import cached_property, partial

import numpy as np
import torch
from scipy.sparse import csr_array
from torch import Tensor

from decentral.core.comm import (
    BLOCK_BYTES,
    Comm,
    Decode,
    Finish,
    Mix,
    Pending,
    PendingMean,
    accumulation_dtype,
    all_finite,
    is_finite,
    masked_average,
    nbytes,
    summed_bytes,
)
from decentral.core.events import all_reduce_bytes
from decentral.core.mixing import Mixing, PerMatrix

# The minimum width of a block of columns. Shorter runs of memory, far apart, are slow to read.
MIN_ROW_BYTES = 2**10

# Tensors up to this size are mixed in one product, because blocks would be copied twice. For larger
# ones, mapping the pages of the result each time costs more (see training/freed_memory.py).
WHOLE_BYTES = 2**25


class Product:
    """Multiplies the rows of all workers, [n, D], by a mixing matrix W.

    Attributes:
        messages: Number of messages that the product stands for, one per off-diagonal entry.
    """

    def __init__(self, W: csr_array, dtype: torch.dtype, device: str):
        entries = W.tocoo()
        self.messages = int(np.count_nonzero(entries.row != entries.col))
        self._columns = torch.from_numpy(W.indices.astype(np.int64)).to(device)
        ends = torch.from_numpy(W.indptr.astype(np.int64)).to(device)
        self._starts = ends[:-1]
        self._weights = torch.from_numpy(W.data).to(device, dtype)
        self._sparse = None if device == "cpu" else _sparse(ends, self._columns, self._weights)

    def of(self, x: Tensor) -> Tensor:
        """Return the matrix product W x."""
        # On CPUs weighted sums of rows are several times faster than a sparse product. On GPUs the
        # sparse product is faster.
        if self._sparse is not None:
            return torch.mm(self._sparse, x)
        bags = torch.embedding_bag(x, self._columns, self._starts, per_sample_weights=self._weights)
        return bags[0]


def _sparse(ends: Tensor, columns: Tensor, weights: Tensor) -> Tensor:
    """Build a square CSR tensor from its row offsets, column indices and values."""
    n = len(ends) - 1
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # torch warns that the format is in beta
        return torch.sparse_csr_tensor(ends, columns, weights, (n, n), check_invariants=False)


class StackedComm(Comm):
    """Communication between n workers that are the rows of [n, D] in one process.

    Starting an exchange allocates nothing. The result is computed when the caller waits for it.

    Args:
        n: Number of workers.
        mixing: The mixing matrices, or None if neighbours do not average.
        dtype: The dtype of the models.
        device: The device of the models.
        groups: The worker ids of each group. If there are groups, each worker is in exactly one.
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
        self._dtype = accumulation_dtype(dtype)
        self._device = device
        self._product = partial(Product, dtype=self._dtype, device=device)
        self._products = PerMatrix(self._product, mixing.matrices if mixing else ())
        self._last_step = -1  # of the last call of `_mix_late`
        self._call = 0  # the index of that call within its step
        self._groups = [torch.from_numpy(members).to(device) for members in groups]
        self._everyone = torch.arange(n, device=device)

    def start_gossip(self, message: Tensor, step: int) -> Callable[[], Mix]:
        """Return a function that delivers the messages, to be multiplied by W(step)."""

        def mix(product: Product, decode: Decode, masks: bool = True) -> tuple[Tensor, Tensor]:
            x = decode(message).to(self._dtype)
            if self.mixing.delays:
                return x, self._mix_late(x, step)
            return x, self._masked(product, x) if masks and self._must_mask(x) else product.of(x)

        return lambda: partial(mix, self._count_messages(message, step))

    def start_mix_(self, x: Tensor, step: int) -> Finish:
        """Return a function that writes the gossip average W(step) @ x into its argument.

        The argument is `x`, or a copy that has changed since; the change is added to the average.
        """

        def finish(local: Tensor) -> None:
            if local is x:
                self._mix_in_place(x, step)
                return
            change = local.sub_(x)
            if self._must_mask(x):  # discard the change where the model is not finite
                change[~x.isfinite()] = 0
            change.add_(self.mix(x, step))

        return finish

    def _mix_in_place(self, x: Tensor, step: int) -> None:
        """Replace `x` by W(step) x in blocks of columns, so that no second [n, D] is needed."""
        product = self._count_messages(x, step)
        if self.mixing.delays:
            x.copy_(self._mix_late(x.to(self._dtype), step))
            return
        if self._must_mask(x):
            x.copy_(self._masked(product, x.to(self._dtype)))
            return
        whole = self._needs_no_copy(x) and nbytes(x) <= WHOLE_BYTES
        for block in (x,) if whole else x.split(self._block_columns, dim=1):
            block.copy_(product.of(self._contiguous(block)))

    def _must_mask(self, x: Tensor) -> bool:
        """Return whether `x` has non-finite values and gossip is configured to leave them out."""
        return self.mixing.masks_non_finite and not all_finite(x)

    def _masked(self, product: Product, x: Tensor) -> Tensor:
        """Return W x with non-finite values left out, and record the workers that had them.

        `product` multiplies by the mixing matrix W.
        """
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
        """Record the traffic of a gossip step, and return the operator that applies W(step)."""
        product = self._products(self.mixing.matrix(step))
        size = nbytes(message) // self.n
        self.count_exchange("neighbours", step, size, product.messages * size)
        return product

    def _contiguous(self, block: Tensor) -> Tensor:
        """Return `block` as a contiguous tensor in the dtype used for sums, copying if needed.

        A copy is valid only until the next call. Its buffer is reused, because the page faults of
        fresh memory take longer than the sums.
        """
        if self._needs_no_copy(block):
            return block
        return self._buffer[: block.numel()].view(block.shape).copy_(block)

    def _needs_no_copy(self, block: Tensor) -> bool:
        """Return whether `block` has the layout and dtype that the product with W requires."""
        contiguous = self._device != "cpu" or block.is_contiguous()  # a GPU needs no contiguity
        return contiguous and block.dtype == self._dtype

    @cached_property
    def _block_columns(self) -> int:
        """Number of columns of the stacked models, [n, D], that are averaged at a time."""
        block, row = BLOCK_BYTES[self._device], MIN_ROW_BYTES
        return max(row, block // self.n) // self._dtype.itemsize

    @cached_property
    def _buffer(self) -> Tensor:
        """Reusable flat memory for one block of columns of the stacked models."""
        return torch.empty(self.n * self._block_columns, dtype=self._dtype, device=self._device)

    def _mix_late(self, x: Tensor, step: int) -> Tensor:
        """Return W(step) x, with delayed messages taken from the history of earlier steps."""
        delays = self.mixing.delays
        self._call = self._call + 1 if self._last_step == step else 0
        self._last_step = step
        past = self.history.setdefault(self._call, [])
        delayed = {
            delay: [message for sent, message in past if sent <= step - delay][-1]
            for delay in delays
            if past and past[0][0] <= step - delay
        }
        now, late = self.mixing.split(step, delayed)
        mixed = self._products(now).of(x)
        for delay, W in late.items():
            mixed += self._product(W).of(delayed[delay])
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
        """Return a function that computes the mean of `x` over the workers.

        Args:
            x: The values of all workers, [n, ...].
            step: The current step.
            counted: Whether a global average counts in `bytes_sent` and `events`.
            of_group: Give each worker the mean of its group instead. This always counts.
            among: Count the bytes of an all-reduce over this number of workers. Defaults to all.
        """

        def finish(into: Tensor | None = None) -> Tensor:
            if of_group:
                mean = self._mean_of_group(x, step)
            else:
                self._count_all_reduce(x, step, counted, among)
                mean = self._mean_of(x, self._everyone if counted else None)
            return mean if into is None else into.copy_(mean)

        return finish

    def _mean_of(self, x: Tensor, members: Tensor | None) -> Tensor:
        """Return the mean of the finite rows of `x`, or of all rows if none is finite.

        `members` are the worker ids of the rows. If given, workers that are left out are recorded.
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
        """Record that a global average left out `worker`, whose `message` is not finite."""
        assert worker is not None, "all workers are in this process"
        workers = torch.arange(self.n, device=message.device) == worker
        self.left_out = workers if self.left_out is None else self.left_out | workers
        self._note_not_finite(worker, message)

    def mean_of_others(self, x: Tensor, new: Tensor) -> Tensor:
        """Return the mean of the rows of `x` for which the bool mask `new`, [n], is False."""
        return self._mean_of(x[~new], None)

    def give_mean_(self, tensors: Sequence[Tensor], new: Tensor) -> None:
        """Overwrite the rows `new`, bool [n], of each tensor with the mean of its other rows."""
        for x in tensors:
            others = x[~new]
            is_common = (others == others[0]).all(dim=0)
            x[new] = torch.where(is_common, others[0], self._mean_of(others, None))

    def minimum(self, x: Tensor, step: int, counted: bool = True) -> Tensor:
        """Return the element-wise minimum of `x` over the workers: [n, ...] -> [1, ...].

        If `counted` is True, the traffic is added to `bytes_sent`.
        """
        self._count_all_reduce(x, step, counted)
        return x.amin(dim=0, keepdim=True)

    def _count_all_reduce(
        self, x: Tensor, step: int, counted: bool, among: int | None = None
    ) -> None:
        """Record the traffic of an all-reduce of `x`, unless `counted` is False.

        `among` is the number of workers that take part, by default all.
        """
        if counted:
            size = summed_bytes(x[0])
            self.count_exchange("everyone", step, size, all_reduce_bytes(size, among or self.n))

    def _mean_of_group(self, x: Tensor, step: int) -> Tensor:
        """Return the mean of each worker's group, shaped like `x`, and record the traffic."""
        size = summed_bytes(x[0])
        mean = torch.empty_like(x)
        self.count_exchange(
            "group", step, size, sum(all_reduce_bytes(size, len(m)) for m in self._groups)
        )
        for members in self._groups:
            mean[members] = self._mean_of(x[members], members)
        return mean

    def start_scatter(self, messages: Tensor, step: int) -> Pending:
        """Return a function that delivers `messages`, [sender, receiver, M], by transposing."""

        def finish() -> Tensor:
            self._count_direct(messages[0, 0], step)
            return messages.transpose(0, 1)

        return finish

    def start_gather(self, message: Tensor, step: int) -> Pending:
        """Return a function that simulates an all-gather of `message`: [n, M] -> [1, n, M]."""

        def finish() -> Tensor:
            self._count_direct(message[0], step)
            return message.unsqueeze(0)

        return finish

    def _count_direct(self, message: Tensor, step: int) -> None:
        """Record the traffic of every worker sending one such `message` to every other worker."""
        self.count_exchange(
            "direct", step, nbytes(message), self.n * (self.n - 1) * nbytes(message)
        )

    def difference(self, x: Tensor, other: Tensor) -> Tensor:
        """Return `other - x` for the models [D] of two workers, and count their exchange."""
        self.bytes_sent += 2 * nbytes(x)
        return other - x

    def spread(self, x: Tensor) -> Tensor:
        """Repeat each worker's row of `x` once per neighbour: [n, M] -> [directed links, M]."""
        return x.index_select(0, self._links[0])

    def collect(self, messages: Tensor) -> Tensor:
        """Sum each worker's per-neighbour `messages`: [directed links, M] -> [n, M]."""
        total = messages.new_zeros(self.n, *messages.shape[1:])
        return total.index_add_(0, self._links[0], messages)

    def swap(self, messages: Tensor, step: int) -> Tensor:
        """Exchange `messages`, one row per directed link: link (i, j) gets the row of (j, i)."""
        size = nbytes(messages) // max(1, len(messages))
        self.count_exchange("neighbours", step, size, nbytes(messages))
        return messages.index_select(0, self._links[1])

    @cached_property
    def _links(self) -> tuple[Tensor, Tensor]:
        """Two tensors with an entry per directed link (i, j): i, and the index of link (j, i).

        The links are sorted by (i, j).
        """
        entries = self.mixing.matrices[0].tocoo()
        between = entries.row != entries.col
        owner, other = entries.row[between], entries.col[between]
        order = np.lexsort((other, owner))
        owner, other = owner[order].astype(np.int64), other[order]
        back = np.lexsort((owner, other))
        return torch.from_numpy(owner).to(self._device), torch.from_numpy(back).to(self._device)
