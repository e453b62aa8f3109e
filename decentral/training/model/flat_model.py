"""A module whose parameters and float buffers are stored in flat vectors."""

import copy
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from decentral.core.layout import Layout
from decentral.tasks.batches.collation import Batch
from decentral.tasks.batches.nests import map_leaves, moved
from decentral.tasks.task import functions_of, model_and_loss
from decentral.training.model.frozen_parameters import FrozenParameters
from decentral.training.model.function_devices import move_function_
from decentral.training.model.modes import start_training
from decentral.training.model.module_copies import cast_module, copy_module, frozen_base
from decentral.utils.states import copy_to_host
from decentral.utils.tensors import by_dtype

type Tensors = tuple[Tensor, ...]
QUEUES = "_decentral_queues"  # the attribute of a model that names its queues


class FlatModel:
    """A module whose trainable parameters and float buffers can be replaced by flat vectors.

    Integer buffers, which are mostly counters, are never averaged. Sparse buffers are constants.
    Queues stay in the module, like the other tensors of changed_tensors.py.

    Args:
        module: The module, which is cast and moved in place.
        dtype: The dtype of the flat vectors.
        device: The device of the module and the flat vectors.
        autocast: The autocast dtype, or None.
        with_x: Whether to create `x`, a copy of the parameters. A call of `module` does not use it.

    Attributes:
        parameters: The layout of the trainable parameters. A shared parameter appears once, and
            frozen parameters are omitted.
        frozen: Watches the frozen parameters, which training must not unfreeze.
        paused: The names of the trainable parameters that get no gradient in the current step.
        shard: The layout of `x`, which differs only if the worker has several processes.
        buffers: The layout of the float buffers.
        not_persistent: The names of the float buffers with `persistent=False`.
        recurrent: The names of the recurrent layers, such as an LSTM.
        caller: A wrapper module through which `functional_call` runs any function of the module.
        base_dtype: The dtype of a frozen base that stays in the precision of `autocast`, or None.
        has_collective_passes: Whether all processes of a worker take part in a forward pass.
    """

    has_collective_passes = False

    def __init__(
        self,
        module: nn.Module,
        dtype: torch.dtype,
        device: str = "cpu",
        autocast: str | None = None,
        with_x: bool = True,
    ):
        base = frozen_base(module, autocast)
        self.base_dtype = base[0].dtype if base else None
        self.module = cast_module(module, dtype, base).to(device)
        start_training(self.module)
        if device != "cpu" and (functions := functions_of(module)) is not None:
            for name in functions.originals.moved:
                move_function_(functions[name], device, functions.originals.shared)
        self.caller = _Caller(self.module)
        self._slots = _slots(self.module)
        self.caches: set[str] = set()  # buffers whose values are in the module instead of `b`
        self.dtype = dtype
        self.device = device
        self.takes_vmap: bool | None = None  # None until stacking_check.py has tested vmap
        self.kept_activations: Sequence[str] = ()  # the attributes that stacking_check.py found
        self.has_own_draws = False  # whether stacked workers draw their random numbers one by one
        self.has_background_passes = False  # whether threads may run the backward passes
        self.recurrent = [n for n, m in self.module.named_modules() if isinstance(m, nn.RNNBase)]
        self.evaluates_stacked = not self.recurrent  # whether vmap also supports an evaluation
        # Bytes that autograd saves for one stacked worker: in total, in the largest tensor, and per
        # sample. stacking_check.py measures them.
        self.pass_bytes = self.tensor_bytes = self.sample_bytes = 0
        self.free_bytes = sys.maxsize  # of the device, once the simulator's workers exist
        trainable = trained_parts(module)
        floating = float_buffers(module)
        self.parameters = self.shard = Layout(trainable)
        self.frozen = FrozenParameters(self.module)
        self.paused: frozenset[str] = frozenset()
        self.buffers = Layout(floating)
        self.not_persistent = [name for name in unsaved_buffers(module) if name in floating]
        self._base_buffers = {name for name, b in floating.items() if b.dtype == self.base_dtype}
        if with_x:
            self.x = self.parameters.flatten(trainable, dtype).to(device)  # [D], as initialised
        self.b = self.buffers.flatten(floating, dtype).to(device)  # [B]

    def __call__[T](
        self,
        parameters: dict[str, Tensor],
        buffers: dict[str, Tensor],
        function: Callable[[nn.Module], T],
    ) -> T:
        """Return `function(module)`, with the module's tensors replaced by the given ones."""
        given = parameters | {name: b for name, b in buffers.items() if name not in self.caches}
        given |= {name: given[name].to(self.base_dtype) for name in self._base_buffers & {*given}}
        tensors = {slot: given[name] for slot, name in self._slots.items() if name in given}
        with self._pointing_to(given), self._forgetting_caches():
            # With tie_weights, torch swaps a shared layer's tensors twice, and loses the originals.
            return functional_call(self.caller, tensors, (function,), tie_weights=False)

    @contextmanager
    def _pointing_to(self, given: Mapping[str, Tensor]) -> Iterator[None]:
        """Give the parameter objects the `given` values too, since a closure may hold them.

        A model that can be stacked has no such references.
        """
        is_needed = not (self.takes_vmap or self.module.training)
        held = self.module.named_parameters() if is_needed else ()
        swapped = [(p, p.data, given[name]) for name, p in held if name in given]
        try:
            for parameter, _, value in swapped:
                parameter.data = value.detach()
            yield
        finally:
            for parameter, data, _ in swapped:
                parameter.data = data

    @contextmanager
    def _forgetting_caches(self) -> Iterator[None]:
        """Restore the attributes of layers that would keep what they derive from the given tensors.

        A recurrent layer lists its weights, and an evaluation may fill a cache beside a buffer.
        """
        names = () if self.module.training else self.not_persistent
        layers = [self.layer_of(name) for name in names if name not in self.caches]
        layers += map(self.module.get_submodule, self.recurrent)
        attributes = [dict(vars(layer)) for layer in layers]
        try:
            yield
        finally:
            for layer, before in zip(layers, attributes, strict=True):
                vars(layer).clear()
                vars(layer).update(before)

    def layer_of(self, name: str) -> nn.Module:
        """Return the layer that holds the parameter or buffer `name`."""
        return self.module.get_submodule(name.rpartition(".")[0])

    @contextmanager
    def precision(self) -> Iterator[None]:
        """Let a model with a `base_dtype` be evaluated: under autocast, with outputs in `dtype`."""
        if self.base_dtype is None:
            yield
            return

        def widen(leaf: Any) -> Any:
            is_low = isinstance(leaf, Tensor) and leaf.dtype == self.base_dtype
            return leaf.to(self.dtype) if is_low else leaf

        model = model_and_loss(self.module)[0]
        with (
            torch.autocast(self.device, self.base_dtype, cache_enabled=False),
            model.register_forward_hook(lambda _, inputs, output: map_leaves(widen, output)),
        ):
            yield

    def cast(self, batch: Batch) -> Batch:
        """Move a batch to the model's device, and its floating-point tensors to its dtype."""
        return tuple(moved(part, self.device, self.dtype) for part in batch)

    def counters(self) -> dict[str, Tensor]:
        """Return the module's integer buffers by name."""
        return {n: b for n, b in dense_buffers(self.module).items() if not b.is_floating_point()}

    def assigned_buffers(self, given: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the module's buffers that are no longer the tensor objects in `given`, by name.

        This detects assignments such as `self.buffer = new` in a forward pass.
        """
        current = {name: self.module.get_buffer(name) for name in given}
        return {name: buffer for name, buffer in current.items() if buffer is not given[name]}

    def copy(self, shared: Iterable[Tensor] = ()) -> FlatModel:
        """Return a copy for another thread or worker, without copying the `shared` tensors.

        A call swaps the tensors of the module, so two threads cannot call one model concurrently.
        """
        copied = copy.copy(self)
        copied.module = copy_module(self.module, shared)
        copied.caller = _Caller(copied.module)
        copied.frozen = self.frozen.of_copy(copied.module)
        copied.caches = {*self.caches}
        return copied

    def gather(self, x: Tensor) -> Tensor:
        """Convert `x` from the layout `shard` to the layout `parameters`. Here both are equal."""
        return x

    def sum_shards(self, values: Tensor) -> Tensor:
        """Return `values` unchanged. A sharded subclass sums them over the model's processes."""
        return values

    def state_dict(self, x: Tensor, buffers: Tensor, counters: dict[str, Tensor]) -> dict[str, Any]:
        """Build a CPU state_dict from the flat parameters `x`, `buffers` and `counters`."""
        state = {}
        for names, value in self.state_entries(x, buffers, counters):
            state |= dict.fromkeys(names, copy_to_host(value))
        return state

    def state_entries(
        self, x: Tensor, buffers: Tensor, counters: dict[str, Tensor]
    ) -> Iterator[tuple[list[str], Any]]:
        """Yield each value of `state_dict` with all its names, on its device and without a copy.

        The buffers with `persistent=False` follow, except for caches. `counters` may also hold
        values for frozen parameters.
        """
        views = self.parameters.views(x) | self.buffers.views(buffers) | counters
        named = *self.module.named_parameters(), *self.module.named_buffers()
        tied = {id(tensor): views[name] for name, tensor in named if name in views}
        state = {
            name: views[name] if name in views else tied.get(id(original), original)
            for name, original in self.module.state_dict(keep_vars=True).items()
        }
        yield from distinct_values(state | self._unsaved(views))

    def _unsaved(self, buffers: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return those of `buffers` that have `persistent=False`, except for caches."""
        names = (unsaved_buffers(self.module).keys() & buffers.keys()) - self.caches
        return {name: buffers[name] for name in sorted(names)}


def distinct_values(state: Mapping[str, Any]) -> list[tuple[list[str], Any]]:
    """Return each value of `state` with its names. Tensors are detached, and tied ones grouped."""
    entries: dict[int | str, tuple[list[str], Any]] = {}
    for name, value in state.items():
        if isinstance(value, Tensor):
            names, _ = entries.setdefault(id(value), ([], value.detach()))
            names.append(name)
        else:
            entries[name] = [name], value
    return [*entries.values()]


def dense_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the buffers by name, except sparse ones."""
    return {name: b for name, b in module.named_buffers() if b.layout is torch.strided}


def unsaved_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the dense buffers that the state_dict lacks, by name."""
    unsaved = {}
    for name, buffer in dense_buffers(module).items():
        layer, _, key = name.rpartition(".")
        if not is_persistent(module.get_submodule(layer), key):
            unsaved[name] = buffer
    return unsaved


def load_unsaved_buffers(module: nn.Module, state: Mapping[str, Any]) -> dict[str, Any]:
    """Load the `unsaved_buffers` from `state` unless their shape differs, and return the rest."""
    buffers = unsaved_buffers(module)
    for name in buffers.keys() & state.keys():
        if state[name].shape == buffers[name].shape:
            buffers[name].data = state[name].to(buffers[name].dtype)  # it may be an expanded view
    return {name: value for name, value in state.items() if name not in buffers}


def float_buffers(module: nn.Module) -> dict[str, Tensor]:
    """Return the dense float buffers by name, except queues."""
    queues = queues_of(module)
    buffers = dense_buffers(module).items()
    return {name: b for name, b in buffers if b.is_floating_point() and name not in queues}


def queues_of(module: nn.Module) -> dict[str, Tensor]:
    """Return the float buffers that stay with their worker, by name."""
    return {name: module.get_buffer(name) for name in vars(module).get(QUEUES, ())}


def with_queues(module: nn.Module, names: tuple[str, ...]) -> nn.Module:
    """Mark the buffers `names` as queues, in `module` and its later copies, and return it."""
    if names:
        vars(module)[QUEUES] = names
    return module


def is_persistent(layer: nn.Module, name: str) -> bool:
    """Return whether the state_dict includes the buffer `name` of `layer` itself."""
    return name not in layer._non_persistent_buffers_set


def trained_parts(module: nn.Module) -> dict[str, Tensor]:
    """Return the trainable parameters by name, or their local shards if they are sharded."""
    return {name: local(p) for name, p in module.named_parameters() if p.requires_grad}


def _slots(module: nn.Module) -> dict[str, str]:
    """Map every attribute path of a parameter or buffer to that tensor's canonical name.

    Paths have the prefix `module.`. All paths of a tied tensor map to its first name. A layer that
    occurs several times in the module counts once.
    """
    names = {id(t): name for name, t in (*module.named_parameters(), *module.named_buffers())}
    return {
        slot: names[id(tensor)]
        for prefix, layer in module.named_modules(prefix="module")
        for named in (layer.named_parameters, layer.named_buffers)
        for slot, tensor in named(prefix, recurse=False, remove_duplicate=False)
    }


class _Caller(nn.Module):
    """Wraps `module`, so that `functional_call` can run any function of it, not only `forward`."""

    def __init__(self, module: nn.Module):
        super().__init__()
        self.module = module

    def forward[T](self, function: Callable[[nn.Module], T]) -> T:
        """Return `function(self.module)`."""
        return function(self.module)


def local(tensor: Tensor) -> Tensor:
    """Return this process's shard of `tensor`, or all of a plain tensor, without a copy."""
    shard = _shard(tensor)
    return shard.detach() if shard is tensor else shard


def evenly_spaced(tensor: Tensor, count: int = 256) -> Tensor:
    """Return a view of about `count` elements. An odd stride reaches many different columns."""
    stride = tensor.numel() // count | 1
    return tensor.as_strided((tensor.numel() // stride,), (stride,))


def _shard(tensor: Tensor) -> Tensor:
    """Return the local shard of a DTensor, or a plain tensor itself."""
    # Only a DTensor has this attribute. Importing DTensor for isinstance takes over a second.
    return getattr(tensor, "_local_tensor", tensor)


def is_misaligned_pair(view: Tensor) -> bool:
    """Return whether `torch.view_as_complex` would reject `view` because its offset is odd."""
    return view.shape[-1:] == (2,) and bool(view.storage_offset() % 2)


@torch.no_grad()
def copy_tensors(tensors: Sequence[Tensor], into: Sequence[Tensor]) -> None:
    """Copy `tensors` to `into`, pairwise. For sharded tensors, copy the local shards."""
    for places, values in by_dtype([_shard(t) for t in into], [_shard(t) for t in tensors]):
        torch._foreach_copy_(places, values)


def copy_gradients(parameters: Sequence[Tensor], into: Sequence[Tensor]) -> None:
    """Copy the gradients of `parameters` to `into`, skipping parameters without a gradient."""
    pairs = zip(parameters, into, strict=True)
    copies = [
        (_shard(p.grad).to_dense(), place)
        for p, place in pairs
        if p.grad is not None and p.grad is not place
    ]
    copy_tensors([gradient for gradient, _ in copies], [place for _, place in copies])
