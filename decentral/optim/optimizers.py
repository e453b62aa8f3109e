"""Local optimizers by name: those of torch, Lion, and Muon for matrices.

A replica's optimizer gets one flat tensor, [D] or [n, D]. So it must be element-wise: the update of
an element may depend only on the history of that element. Only Muon differs; parameter_groups.py
tells it the shapes of matrices.
"""

import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Literal

import torch
from torch import Tensor

from decentral.config.options import bind, choose, keep_results
from decentral.errors import UserError
from decentral.optim.lion import Lion
from decentral.optim.muon import Muon
from decentral.optim.without_compiler import without_compiler

OPTIMIZERS: dict[str, type[torch.optim.Optimizer]] = {
    name.lower(): kind
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer)
    if kind is not torch.optim.Optimizer
} | {"lion": Lion, "muon": Muon}

FUSED = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)  # these have a fused form in torch


MakeOptimizer = Callable[[list[Tensor]], torch.optim.Optimizer]


def optimizer(name: str, options: dict[str, Any], key: str = "optimizer") -> MakeOptimizer:
    """A function that makes the optimizer `name`. `options` are its arguments; lr is required.

    Every optimizer with a weight_decay also accepts `weight_decay_exclude`. `for_model` in
    parameter_groups.py applies it, because it needs the shapes of the parameters.

    key: the config key of the optimizer. Muon is allowed at "optimizer.matrices" only.

    Raises UserError for an option that torch refuses and for an optimizer that is not
    element-wise.
    """
    kind = choose(OPTIMIZERS, name, f"{key}.name", "optimizer")
    if kind is Muon and key != "optimizer.matrices":
        raise UserError(
            "muon is for matrices only; set optimizer={matrices: {name: muon, lr: 0.02}, others:"
            " {name: adamw, lr: 3.0e-4}}",
            f"{key}.name",
        )
    own = {option: value for option, value in options.items() if option != EXCLUDE}
    bound = bind(kind, own, key, given=("params",), name=name, beside=(EXCLUDE,))
    bind(_exclude, {EXCLUDE: excluded(options)}, key)
    if excluded(options) != "none" and "weight_decay" not in inspect.signature(kind).parameters:
        raise UserError(f"{name} has no weight_decay; take it away", f"{key}.{EXCLUDE}")
    if "lr" not in bound:
        raise UserError(f"is required; set it, for example {key}.lr=0.1", f"{key}.lr")
    if not bound["lr"] >= 0:
        raise UserError(f"must be at least 0; got {bound['lr']!r}", f"{key}.lr")

    # A list, such as betas in YAML, has no hash, so its result would not be kept.
    hashable = tuple((o, tuple(v) if isinstance(v, list) else v) for o, v in bound.items())
    try:
        element_wise = kind is Muon or _is_element_wise(kind, hashable)
    except Exception as error:  # torch checks some options, and fails on others
        raise UserError(
            f"{name} refuses its options, or to step on one flat vector of parameters: {error}",
            key,
        ) from None
    if not element_wise:
        raise UserError(
            f"{name} is not element-wise (an element's update depends on others), but all"
            " parameters of a worker are one flat vector; take one that is, such as sgd or adamw",
            f"{key}.name",
        )
    return _maker(kind, bound)


def _maker(kind: type[torch.optim.Optimizer], options: dict[str, Any]) -> MakeOptimizer:
    """A function that makes an optimizer of this kind, with these options."""
    light = without_compiler(kind)

    def make(parameters: list[Any]) -> torch.optim.Optimizer:
        tensors = [t for of in parameters for t in (of["params"] if isinstance(of, dict) else [of])]
        form: dict[str, Any] = {"fused": True} if fuses(kind, options, tensors) else {}
        return light(parameters, **(options | form))

    return make


EXCLUDE = "weight_decay_exclude"


def excluded(options: dict[str, Any]) -> Any:
    """The value of weight_decay_exclude in the options of an optimizer."""
    return options.get(EXCLUDE, "none")


def _exclude(weight_decay_exclude: Literal["none", "norms_and_biases"]) -> None:
    """The schema of the option that all optimizers share."""


def fuses(
    kind: type[torch.optim.Optimizer], options: Mapping[str, Any], tensors: Iterable[Tensor]
) -> bool:
    """Whether to use torch's fused form of an optimizer, which passes over the memory only once.

    Not if an option asks for another form. Not for tensors with gaps in memory, such as columns of
    a matrix: torch 2.13 writes into the gaps on CPUs. Not in bfloat16, where the steps of torch's
    fused SGD are wrong.
    """
    return (
        kind in FUSED
        and options.get("foreach") is None
        and options.get("fused") is None
        and not (options.get("capturable") or options.get("differentiable"))
        and not isinstance(options.get("lr"), Tensor)
        and all(
            (t.is_cpu or t.is_cuda) and t.is_contiguous() and t.dtype != torch.bfloat16
            for t in tensors
        )
    )


@keep_results
def _is_element_wise(
    kind: type[torch.optim.Optimizer], options: tuple[tuple[str, Any], ...]
) -> bool:
    """Whether three steps on a matrix equal three steps on each element by itself."""
    make = _maker(kind, dict(options))
    generator = torch.Generator().manual_seed(0)
    start = torch.randn(3, 4, dtype=torch.float64, generator=generator)
    gradients = torch.randn(3, 3, 4, dtype=torch.float64, generator=generator)

    def steps(x: Tensor, path: Tensor) -> Tensor:
        x = x.clone()
        stepper = make([x])
        for gradient in path:
            x.grad = gradient.clone()
            stepper.step()
        return x

    together = steps(start, gradients)
    alone = [
        steps(start[i, j].reshape(1), gradients[:, i, j].reshape(3, 1))
        for i in range(3)
        for j in range(4)
    ]
    return torch.allclose(together.flatten(), torch.cat(alone), rtol=1e-10, atol=1e-12)
