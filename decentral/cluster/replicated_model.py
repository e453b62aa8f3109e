"""A worker whose processes each have the whole module, and own one shard of x (`ray.fsdp=false`).

Each parameter is split along its first dimension, as under FSDP, so the step rule, the optimizer
and checkpoints see only a shard. A step gathers the shards into the module, and reduces each
gradient bucket to its owners. An optimizer that needs whole parameters is the exception: see
`stepping_whole_model`. The processes form torch's default process group, and must call all methods
in the same order.
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import cached_property

import torch
import torch.distributed as dist
from torch import Tensor, nn

from decentral.averaging.buffers import BufferAverages
from decentral.errors import UserError
from decentral.network.checksums import checksum
from decentral.network.comm import accumulation_dtype, is_finite
from decentral.optim.optimizers import MakeOptimizer
from decentral.training.flat_model import FlatModel, Layout, copy_tensors, trained_parts
from decentral.training.freed_memory import release_freed_memory
from decentral.training.gradient_buckets import MAX_BUCKET_BYTES, split_buckets
from decentral.training.module_gradient import ModuleGradient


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

    def _load(self) -> None:
        _gather_into(self.parameters, self._module.parameters)
        self._module.load(self._views, first=self._all.stop)

    def _prepare_gradients(self) -> None:
        """Let autograd allocate the gradients, so that each is freed once it has been sent."""

    def _last_backward(self, loss: Tensor) -> None:
        if not self._has_compared:
            self._compare_modules()
        # A reduction normally overlaps with the next bucket's backward pass. On a CPU they compete
        # for the same cores, so wait for the reduction if other workers need its result.
        max_in_flight = 0 if self.value.is_cpu and self._on_range is not None else 1
        in_flight: deque[tuple[slice, Callable[[], None]]] = deque()

        def finish(keep: int) -> None:
            while len(in_flight) > keep:
                bucket, wait = in_flight.popleft()
                wait()
                self._release(bucket)

        def reduce(bucket: slice) -> None:
            in_flight.append((bucket, self._start_reduction(bucket)))
            finish(keep=max_in_flight)

        self._buckets.backward(loss, reduce)
        finish(keep=0)

    def _start_reduction(self, bucket: slice) -> Callable[[], None]:
        """Start a reduce-scatter of a bucket. Return a function that adds the mean to `value`."""
        gradients = []
        for parameter in self._module.parameters[bucket]:
            gradient, parameter.grad = parameter.grad, None
            gradients.append(torch.zeros_like(parameter) if gradient is None else gradient)
        sent, places, shards = _by_process([gradient.to_dense() for gradient in gradients])
        copy_tensors(shards, places)
        # gloo's reduce-scatter is an all-reduce, which sends twice as much in many more rounds.
        wait = _start_all_to_all(sent)

        def finish() -> None:
            value = self.value[self._range_of(bucket)]
            value += wait()[:, : len(value)].mean(dim=0, dtype=accumulation_dtype(value.dtype))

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
        optimizer.register_step_pre_hook(gather)
        optimizer.register_step_post_hook(keep_shard)
        return optimizer

    return make_for_shard


def own_shard(tensor: Tensor) -> Tensor:
    """Return a view of this process's shard of a parameter."""
    return _shards(tensor)[dist.get_rank()]


def _shards(tensor: Tensor) -> Sequence[Tensor]:
    """Return a view of each process's shard. Checkpoints depend on this split."""
    return torch.atleast_1d(tensor.detach()).tensor_split(dist.get_world_size())


def _by_process(tensors: Sequence[Tensor]) -> tuple[Tensor, list[Tensor], list[Tensor]]:
    """Allocate a matrix whose row p has room for process p's shards of `tensors`.

    Returns:
        The matrix, a view of it for each shard, and the corresponding views of `tensors`.
    """
    by_process = [*zip(*map(_shards, tensors), strict=True)]
    sizes = [[shard.numel() for shard in shards] for shards in by_process]
    rows = tensors[0].new_empty(len(sizes), max(map(sum, sizes)))
    places = [
        p for row, each in zip(rows, sizes, strict=True) for p in row[: sum(each)].split(each)
    ]
    shards = [shard for each in by_process for shard in each]
    return rows, [place.view_as(s) for place, s in zip(places, shards, strict=True)], shards


def _start_all_to_all(rows: Tensor) -> Callable[[], Tensor]:
    """Send row p to process p, and return a function that waits for one row from each process."""
    received = torch.empty_like(rows)
    work = dist.all_to_all_single(received, rows, async_op=True)

    def wait() -> Tensor:
        assert work is not None, "the operation is asynchronous"
        work.wait()
        return received

    return wait


def _gather_into(x: Tensor, tensors: Sequence[Tensor]) -> None:
    """Fill the whole parameters `tensors` from each process's flat shard `x`."""
    stop = len(x)
    for bucket in split_buckets([tensor.nbytes for tensor in tensors], MAX_BUCKET_BYTES):
        rows, places, shards = _by_process(tensors[bucket])
        count, rank = bucket.stop - bucket.start, dist.get_rank()
        size = sum(shard.numel() for shard in shards[rank * count : (rank + 1) * count])
        sent = torch.empty_like(rows)
        sent[:, :size] = x[stop - size : stop]
        dist.all_to_all_single(rows, sent)  # one round, where gloo's all-gather has one per process
        copy_tensors(places, shards)
        stop -= size
