"""Groups parameters into gradient buckets, and reports when a backward pass has finished each."""

import math
from collections import deque
from collections.abc import Callable, Collection, Sequence
from contextlib import ExitStack
from functools import partial

import torch
from torch import Tensor
from torch.autograd.graph import Node

from decentral.errors import UserError
from decentral.training.model.gradients import autograd_nodes, parameters_of
from decentral.utils.messages import warn

BUCKETS = 8  # for models between BUCKETS * MIN_BUCKET_BYTES and BUCKETS * MAX_BUCKET_BYTES
MIN_BUCKET_BYTES = 2**18  # limits the overhead per message; this size takes 0.2 ms at 10 Gbit/s
MAX_BUCKET_BYTES = 25 * 2**20  # as in DDP


def bucket_bytes(model_bytes: float) -> float:
    """Return the size at which a bucket of a model is full."""
    return min(max(model_bytes / BUCKETS, MIN_BUCKET_BYTES), MAX_BUCKET_BYTES)


def equal_buckets(model_bytes: int) -> list[int]:
    """Return the parameter sizes of a model that consists of full buckets, and one remainder."""
    full = math.ceil(bucket_bytes(model_bytes))
    return [min(full, model_bytes - start) for start in reversed(range(0, model_bytes, full))]


def split_buckets(sizes: Sequence[int], full: float | None = None) -> list[slice]:
    """Group consecutive parameters, beginning with the last, as the backward pass usually does.

    Args:
        sizes: The bytes of each parameter.
        full: The size at which a bucket is full. Defaults to `bucket_bytes`.

    Returns:
        For each bucket, the indices of its parameters.
    """
    full = full or bucket_bytes(sum(sizes))
    buckets, stop, size = [], len(sizes), 0
    for start in reversed(range(len(sizes))):
        size += sizes[start]
        if size >= full or start == 0:
            buckets.append(slice(start, stop))
            stop, size = start, 0
    return buckets


def merge_buckets[T](buckets: Sequence[T]) -> list[Sequence[T]]:
    """Group consecutive `buckets` into at most BUCKETS quantized messages.

    Each call of the codec launches dozens of kernels, whatever the size of its message.
    """
    count = -(-len(buckets) // BUCKETS)
    return [buckets[first : first + count] for first in range(0, len(buckets), count)]


class GradientBuckets:
    """Runs backward passes, and releases each bucket as soon as its gradients are final.

    Buckets are released in a fixed order, even if a pass uses only some parameters. The first pass
    releases them at its end, and verifies that they did not change after they seemed final. If they
    did, all passes release at their end. Other processes notice nothing but the delay.

    Args:
        parameters: The parameters, in the order of the forward pass.
        releases_early: Whether buckets may be released before the pass has ended.
        full: The bytes at which a bucket is full. Defaults to `bucket_bytes`.

    Attributes:
        buckets: For each bucket, the indices of its `parameters`.
    """

    def __init__(
        self, parameters: Sequence[Tensor], releases_early: bool = True, full: float | None = None
    ):
        self._parameters = parameters
        self.buckets = split_buckets([p.numel() * p.element_size() for p in parameters], full)
        self._is_verified = False
        self._releases_at_end = not releases_early or len(self.buckets) == 1

    @property
    def releases_early(self) -> bool:
        """Whether the next pass is expected to release buckets before it has ended."""
        return self._is_verified and not self._releases_at_end

    def backward(
        self,
        loss: Tensor,
        release: Callable[[slice], None],
        allows_early: Callable[[Collection[Node]], bool] = lambda nodes: True,
    ) -> None:
        """Call `loss.backward()`, and `release` once for each bucket, with autograd disabled.

        If `allows_early` returns False for the autograd graph, this pass releases at its end.

        Raises:
            UserError: If a parameter gets another gradient after its bucket was released.
        """
        release = torch.no_grad()(release)
        nodes = () if self._releases_at_end else autograd_nodes(loss)
        if any(type(node).__name__ == "CheckpointFunctionBackward" for node in nodes):
            self._release_at_end("the model uses reentrant checkpointing; set use_reentrant=False")
        waiting = deque(self.buckets)
        if self._releases_at_end or (self._is_verified and not allows_early(nodes)):
            loss.backward()
        elif not self._is_verified:
            self._verify(loss, parameters_of(nodes))
        elif not self._watch(loss, parameters_of(nodes), waiting, release):
            raise UserError(
                "a nested backward pass has changed a gradient that was already sent, which did not"
                " happen in the first step; set ray.send_early=false"
            )
        for bucket in waiting:
            release(bucket)

    def _watch(
        self,
        loss: Tensor,
        pending: set[Tensor],
        waiting: deque[slice],
        release: Callable[[slice], None],
    ) -> bool:
        """Run the backward pass, and release the `waiting` buckets without `pending` parameters.

        Returns:
            False if a gradient arrived after its bucket was released.
        """
        is_final = True

        def on_gradient(index: int, parameter: Tensor) -> None:
            nonlocal is_final
            is_final &= index < waiting[0].stop
            pending.discard(parameter)
            # The last bucket gains nothing from leaving before the pass has returned.
            while len(waiting) > 1 and pending.isdisjoint(self._parameters[waiting[0]]):
                release(waiting.popleft())

        with ExitStack() as hooks:
            for index, parameter in enumerate(self._parameters):
                if parameter.requires_grad:  # a model may freeze a layer while it trains
                    hook = partial(on_gradient, index)
                    hooks.enter_context(parameter.register_post_accumulate_grad_hook(hook))
            loss.backward()
        return is_final

    def _verify(self, loss: Tensor, used: set[Tensor]) -> None:
        """Run the backward pass, and compare each bucket when it seems final and at the end."""
        seen: list[tuple[slice, Tensor]] = []
        is_final = self._watch(
            loss, used, deque(self.buckets), lambda each: seen.append((each, self._norms(each)))
        )
        self._is_verified = is_final and all(self._norms(each).equal(old) for each, old in seen)
        if not self._is_verified:
            self._release_at_end(
                "a hook or a nested pass changes layers whose gradient is complete"
            )

    @torch.no_grad()
    def _norms(self, bucket: slice) -> Tensor:
        """Return the norms of a bucket's parameters and gradients."""
        tensors = [t for p in self._parameters[bucket] for t in (p, p.grad) if t is not None]
        return torch.stack([tensor.to_dense().norm() for tensor in tensors]).nan_to_num()

    def _release_at_end(self, reason: str) -> None:
        self._releases_at_end = True
        warn("Messages leave only after the backward pass, because %s.", reason)
