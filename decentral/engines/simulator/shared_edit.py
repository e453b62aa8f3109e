"""Calls `before_step` once for all stacked workers, as long as that equals one call for each."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.overrides import TorchFunctionMode

from decentral.tasks.batches.nests import tensors_in
from decentral.training.model.module_pass import ModulePass
from decentral.training.step_hooks import Edit

# The methods and properties of a tensor that do not touch its values.
METADATA = {"requires_grad", "requires_grad_", "grad", "device", "dtype", "is_cuda"}
METADATA |= {"shape", "size", "ndim", "dim", "numel", "__len__", "is_floating_point"}


class _DiffersByWorker(BaseException):
    """Interrupts a hook before it uses a value that differs between workers."""


def edit_all(module: ModulePass, buffers: Mapping[str, Tensor], edit: Edit) -> bool:
    """Apply `edit` to the shared `module`, and to the workers' `buffers`, each [n, ...].

    Returns:
        False if `edit` was interrupted, because it uses a trained parameter or a buffer in which
        the workers differ. No buffer has changed then.
    """
    model = module.model
    held = dict(zip(buffers, module.tensors[len(module.parameters) :], strict=True))
    watch = _FirstUse(module.parameters, held, buffers)
    try:
        with watch:
            edit(model)
    except _DiffersByWorker:
        return False
    changed = watch.used | model.assigned_buffers(held).keys()
    module.store(())
    for name in changed - model.caches:
        buffers[name].copy_(held[name])
    return True


class _FirstUse(TorchFunctionMode):
    """Loads the workers' common value into each of the `held` buffers, before its first use."""

    def __init__(
        self, parameters: Sequence[Tensor], held: Mapping[str, Tensor], rows: Mapping[str, Tensor]
    ):
        super().__init__()
        self.used: set[str] = set()
        self._parameters = {*map(id, parameters)}
        self._names = {id(buffer): name for name, buffer in held.items()}
        self._rows = rows

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        is_property = getattr(func, "__name__", None) in ("__get__", "__set__")
        accessed = getattr(func, "__self__", None) if is_property else func
        if getattr(accessed, "__name__", None) not in METADATA:
            for tensor in tensors_in([args, kwargs]):
                self._prepare(tensor)
        return func(*args, **kwargs or {})

    def _prepare(self, tensor: Tensor) -> None:
        if id(tensor) in self._parameters:
            raise _DiffersByWorker
        if (name := self._names.pop(id(tensor), None)) is None:
            return
        rows = self._rows[name]
        if not (rows == rows[:1]).all():
            raise _DiffersByWorker
        tensor.copy_(rows[0])
        self.used.add(name)
