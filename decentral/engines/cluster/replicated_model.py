"""A worker whose processes each have the whole module, and own one shard of x (`ray.fsdp=false`).

Each parameter is split along its first dimension, as under FSDP, so the step rule, the optimizer
and checkpoints see only a shard. A step gathers the shards into the module, and reduces each
gradient bucket to its owners. An optimizer that needs whole parameters is the exception: see
`stepping_whole_model`. The processes form torch's default process group, and must call all methods
in the same order.
"""

import math
from collections.abc import Callable, Sequence
from functools import cache, cached_property
from itertools import chain, compress

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral.core.averaging.buffers import BufferAverages
from decentral.core.averaging.checksums import checksum
from decentral.core.comm import accumulation_dtype, is_finite
from decentral.core.layout import Layout
from decentral.errors import UserError
from decentral.training.freed_memory import release_freed_memory
from decentral.training.model.flat_model import FlatModel, copy_tensors, trained_parts
from decentral.training.model.gradient_buckets import MAX_BUCKET_BYTES, split_buckets
from decentral.training.model.module_gradient import ModuleGradient
from decentral.training.optim.optimizers import MakeOptimizer
from decentral.training.parameter_steps import WHOLE_MODEL


class ReplicatedModel(FlatModel):
    """A `FlatModel` whose `x` is this process's shard. Its methods take the result of `gather`."""

    def __init__(
        self,
        module: nn.Module,
        dtype: torch.dtype,
        device: str = "cpu",
        autocast: str | None = None,
    ):
        super().__init__(module, dtype, device, autocast)
        shards = {name: own_shard(view) for name, view in self.parameters.views(self.x).items()}
        self.shard = Layout(shards)
        self.x = self.shard.flatten(shards, dtype).to(device)

    def gather(self, x: Tensor) -> Tensor:
        """Return the whole flat parameters, given this process's shard `x`."""
        release_freed_memory()  # a tensor of this size cannot reuse the memory of the buckets
        whole = x.new_empty(self.parameters.size)
        _gather_into(x, [*self.parameters.views(whole).values()])
        return whole

    def sum_shards(self, values: Tensor) -> Tensor:
        """Sum `values` in place over the worker's processes, and return it."""
        dist.all_reduce(values)
        return values


class ReplicatedGradient(ModuleGradient):
    """Computes this process's shard of the mean gradient of a worker's processes."""

    _has_compared = False

    @property
    def _clips_buckets_together(self) -> bool:
        # This must not depend on `releasing`: a process with a small shard sends it as a whole.
        return self.reduction.delayed_clipping is not None and self.scaling is None

    def _watch_parameters(self) -> None:
        """Watch nothing, because the reductions say which parameters any process has used."""

    def _load(self) -> None:
        _gather_into(self.parameters, self._module.parameters)
        self._module.load(self._views, first=self._all.stop)

    def _prepare_gradients(self) -> None:
        """Let autograd allocate the gradients, so that each is freed once it has been sent."""
        self.value.zero_()

    def _last_backward(self, loss: Tensor) -> None:
        if not self._has_compared:
            self._compare_modules()
        # A reduction normally overlaps with the next bucket's backward pass. On a CPU they compete
        # for the same cores, so wait for the reduction if other workers need its result.
        is_needed = self._on_range is not None or self._clips_buckets_together
        overlaps = not (self.value.is_cpu and is_needed)
        self._backward_in_buckets(loss, self._start_reduction, overlaps)

    def _start_reduction(self, bucket: slice) -> Callable[[], None]:
        """Start a reduce-scatter of a bucket. Return a function that adds the mean to `value`."""
        gradients, has_gradient = [], []
        for parameter in self._module.parameters[bucket]:
            gradient, parameter.grad = parameter.grad, None
            gradients.append(torch.zeros_like(parameter) if gradient is None else gradient)
            has_gradient.append(gradient is not None)
        flags = self.value.new_ones(len(gradients))
        if not all(has_gradient):
            flags.copy_(torch.tensor(has_gradient))
        sent = torch.cat(_by_process([gradient.to_dense() for gradient in gradients], flags))
        # gloo's reduce-scatter is an all-reduce, which sends twice as much in many more rounds.
        wait = _start_all_to_all(sent.view(dist.get_world_size(), -1))

        def finish() -> None:
            value = self.value[self._range_of(bucket)]
            received = wait()
            value += received[:, : len(value)].mean(dim=0, dtype=accumulation_dtype(value.dtype))
            is_used = has_gradient
            if not all(is_used):  # reading the flags waits for the GPU
                is_used = received[:, -len(is_used) :].any(dim=0).tolist()
            self._usage.used.update(compress(range(bucket.start, bucket.stop), is_used))

        return finish

    def _store_parameters(self, bucket: slice) -> None:
        copy_tensors([*map(own_shard, self._module.parameters[bucket])], self._views[bucket])

    def _store_buffers(self) -> None:
        """Store the mean of the processes' float buffers, such as BatchNorm's statistics."""
        super()._store_buffers()
        n = dist.get_world_size()

        def mean(v: Tensor) -> Tensor:
            rows = _start_all_to_all(v.repeat(n, 1))()
            return rows.mean(dim=0, dtype=accumulation_dtype(v.dtype)).to(v.dtype)

        self.buffers.copy_(self._buffer_averages.mean(self.buffers, mean, n))

    @cached_property
    def _buffer_averages(self) -> BufferAverages:
        return BufferAverages(self._model.b)

    def _compare_modules(self) -> None:
        """Raise UserError if a forward pass has changed a parameter differently in each process."""
        self._has_compared = True
        sums = torch.stack([checksum(p.detach().flatten()) for p in self._module.parameters])
        differs = (_start_all_to_all(sums.repeat(dist.get_world_size(), 1))() != sums).any(dim=0)
        for name, is_different in zip(self.layout.shapes, differs.tolist(), strict=True):
            if is_different:
                raise UserError(
                    f"a worker's processes must have equal parameters, but the forward pass changes"
                    f" {name} depending on the batch; make it a buffer, or set"
                    " ray.processes_per_worker=1"
                )


def stepping_whole_model(make: MakeOptimizer, model: ReplicatedModel) -> MakeOptimizer:
    """Adapt the factory of an optimizer that needs whole parameters to this process's shard.

    As under DDP, each process steps the whole model with the whole gradient, and keeps the whole
    state of the optimizer. It then copies its shard of the result, which is all that it sends.
    """

    def make_for_shard(parameters: list[Tensor]) -> torch.optim.Optimizer:
        (x,) = parameters
        whole = model.parameters.flatten(trained_parts(model.module), x.dtype).to(x.device)
        gradient = torch.zeros_like(whole)
        views, gradients = ([*model.parameters.views(t).values()] for t in (whole, gradient))
        shards = [*map(own_shard, views)]

        def gather(*_: object) -> None:
            if x.grad is not None:
                _gather_into(x, views)
                _gather_into(x.grad, gradients)

        def keep_shard(*_: object) -> None:
            if x.grad is not None:
                copy_tensors(shards, [*model.shard.views(x).values()])
                # A process repairs its state only if its own shard is not finite.
                x[:1].masked_fill_(is_finite(x) & ~is_finite(whole), torch.nan)

        whole.grad = gradient
        optimizer = make([whole])
        setattr(optimizer, WHOLE_MODEL, (whole, model.parameters))
        optimizer.register_step_pre_hook(gather)
        optimizer.register_step_post_hook(keep_shard)
        return optimizer

    return make_for_shard


def own_shard(tensor: Tensor) -> Tensor:
    """Return a view of this process's shard of a parameter."""
    tensor = tensor.detach() if tensor.dim() else tensor.detach().view(1)
    rows, rank = _rows(len(tensor), dist.get_world_size()), dist.get_rank()
    return tensor.narrow(0, sum(rows[:rank]), rows[rank])


@cache
def _rows(count: int, processes: int) -> tuple[int, ...]:
    """Divide `count` rows among processes, as `tensor_split` does. Checkpoints depend on this."""
    return tuple(count // processes + (rank < count % processes) for rank in range(processes))


@cache
def _sizes(shapes: tuple[torch.Size, ...], processes: int) -> tuple[list[list[int]], list[int]]:
    """Return the sizes of the shards of each tensor, and each process's total size."""
    sizes = [
        [rows * math.prod(shape[1:]) for rows in _rows(shape[0] if shape else 1, processes)]
        for shape in shapes
    ]
    return sizes, [*map(sum, zip(*sizes, strict=True))]


def _by_process(tensors: Sequence[Tensor], suffix: Tensor | None = None) -> list[Tensor]:
    """Return the flat shards of `tensors`, ordered by process, with padding to equal totals.

    The shards of contiguous tensors are views. A flat `suffix` follows each process's padding.
    """
    sizes, totals = _sizes(tuple(tensor.shape for tensor in tensors), dist.get_world_size())
    shards = [t.reshape(-1).split_with_sizes(each) for t, each in zip(tensors, sizes, strict=True)]
    shards.append(tuple(tensors[0].new_empty(max(totals) - total) for total in totals))
    if suffix is not None:
        shards.append((suffix,) * len(totals))
    return [*chain.from_iterable(zip(*shards, strict=True))]


def _start_all_to_all(rows: Tensor) -> Callable[[], Tensor]:
    """Send row p to process p, and return a function that waits for one row from each process."""
    received = torch.empty_like(rows)
    work = dist.all_to_all_single(received, rows, async_op=True)

    def wait() -> Tensor:
        assert work is not None, "the operation is asynchronous"
        work.wait()
        return received

    return wait


@torch.no_grad()
def _gather_into(x: Tensor, tensors: Sequence[Tensor]) -> None:
    """Fill the whole parameters `tensors` from each process's flat shard `x`."""
    stop, processes = len(x), dist.get_world_size()
    for bucket in split_buckets([tensor.nbytes for tensor in tensors], MAX_BUCKET_BYTES):
        _, totals = _sizes(tuple(tensor.shape for tensor in tensors[bucket]), processes)
        size = totals[dist.get_rank()]
        sent = x.new_empty(processes, max(totals))
        sent[:, :size] = x[stop - size : stop]
        wait = _start_all_to_all(sent)  # one round, where gloo's all-gather has one per process
        dense = [tensor.contiguous() for tensor in tensors[bucket]]
        shards = _by_process(dense)
        torch.split_with_sizes_copy(wait().view(-1), [*map(Tensor.numel, shards)], out=shards)
        for tensor, filled in zip(tensors[bucket], dense, strict=True):
            if filled is not tensor:  # such as a convolution's weight in channels_last
                tensor.copy_(filled)
        stop -= size
