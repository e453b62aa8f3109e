"""Local optimizers by name: those of torch, LAMB, Lion, and Muon for matrices.

A replica's optimizer gets one flat tensor, [D] or [n, D]. An element-wise optimizer, whose update
of an element depends only on that element's history, steps this tensor directly. So does Muon, to
which parameter_groups.py passes the shapes of the matrices. Any other optimizer is `NeedsShapes`.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Literal

import torch
from torch import Tensor

from decentral.config.options import bind, choose, keep_results
from decentral.config.schema import OptimizerConfig
from decentral.config.wording import PARENTHESES, has_parentheses
from decentral.errors import UserError
from decentral.training.optim.element_wise import OptimizerProbe
from decentral.training.optim.lamb import Lamb
from decentral.training.optim.lion import Lion
from decentral.training.optim.muon import Muon
from decentral.training.optim.needs_shapes import NeedsShapes
from decentral.training.optim.own_optimizer import Inexact, own_class, own_factory
from decentral.training.optim.without_compiler import without_compiler
from decentral.utils.signatures import signature

OPTIMIZERS: dict[str, type[torch.optim.Optimizer]] = {
    name.lower(): kind
    for name, kind in vars(torch.optim).items()
    if isinstance(kind, type) and issubclass(kind, torch.optim.Optimizer)
    if kind is not torch.optim.Optimizer
} | {"lamb": Lamb, "lion": Lion, "muon": Muon}

FUSED = (torch.optim.SGD, torch.optim.Adam, torch.optim.AdamW)  # these have a fused form in torch


MakeOptimizer = Callable[[list[Tensor]], torch.optim.Optimizer]


def optimizer(name: str, options: dict[str, Any], key: str = "optimizer") -> MakeOptimizer:
    """Validate an optimizer's options, and return a function that creates it for parameters.

    Args:
        name: a key of `OPTIMIZERS`, or a user's `module:Class`.
        options: the optimizer's arguments, of which `lr` is required. An optimizer with
            `weight_decay` also accepts `weight_decay_exclude`, which `parameter_groups.for_model`
            applies because it requires the shapes of the parameters.
        key: the config key of the optimizer. Muon is allowed only at "optimizer.matrices".

    Raises:
        UserError: if torch rejects an option, or a run cannot use the optimizer.
    """
    if is_own := ":" in name:
        kind = own_class(name, f"{key}.name")
    else:
        kind = choose(OPTIMIZERS, name, f"{key}.name", "optimizer")
    if kind is Muon and key != "optimizer.matrices":
        raise UserError(
            "muon is for matrices only; set optimizer={matrices: {name: muon, lr: 0.02}, others:"
            " {name: adamw, lr: 3.0e-4}}",
            f"{key}.name",
        )
    bound = {option: value for option, value in options.items() if option != EXCLUDE}
    _check_adafactor(kind, bound, key)
    for option, value in bound.items():
        if has_parentheses(value):
            raise UserError(f"must be a list; got {value!r}. {PARENTHESES}", f"{key}.{option}")
    if not is_own:  # the annotations of other libraries are not reliable enough to be a schema
        bound = bind(kind, bound, key, ("params",), name, (EXCLUDE,), OPTIMIZERS)
    bind(_exclude_schema, {EXCLUDE: excluded(options)}, key)
    if excluded(options) != "none" and "weight_decay" not in (
        *bound,
        *signature(kind).parameters,
    ):
        raise UserError(f"{name} has no weight_decay; remove this key", f"{key}.{EXCLUDE}")
    if "lr" not in bound:
        raise UserError(f"is required; set it, for example {key}.lr=0.1", f"{key}.lr")
    if not (isinstance(bound["lr"], int | float) and bound["lr"] >= 0):
        raise UserError(f"must be at least 0; got {bound['lr']!r}", f"{key}.lr")
    if is_own:
        return own_factory(kind, bound, key)

    # Lists, such as betas from YAML, are unhashable and would prevent caching of the check.
    hashable = tuple((o, tuple(v) if isinstance(v, list) else v) for o, v in bound.items())
    try:
        is_flat = kind is Muon or (kind is not Lamb and _is_element_wise(kind, hashable))
    except Exception as error:  # torch validates only some options; others fail in any way
        raise UserError(
            f"{name} refuses its options, or to step with dense gradients and no closure: {error}."
            " Correct the options, or use your own training loop with decentral launch",
            key,
        ) from None
    return _factory(kind, bound) if is_flat else NeedsShapes(_factory(kind, bound))


def _check_adafactor(kind: type, options: Mapping[str, Any], key: str) -> None:
    """Refuse recipes for transformers' Adafactor that would train differently, or not at all."""
    of_transformers = {"scale_parameter", "relative_step", "warmup_init", "clip_threshold"}
    of_transformers |= {"decay_rate", "beta1"}
    if kind is OPTIMIZERS.get("adafactor") and (given := of_transformers & {*options}):
        raise UserError(
            "is an option of transformers' Adafactor, but this is torch's, which always scales its"
            f" steps by the size of the parameters; set {key}.name=transformers:Adafactor",
            f"{key}.{min(given)}",
        )
    has_relative_step = "relative_step" in signature(kind).parameters
    if has_relative_step and options.get("lr") is None and options.get("relative_step", True):
        raise UserError(
            f"must be a number; set it, and {key}.relative_step=false. For the first 10,000 steps,"
            " relative_step equals lr=0.01; afterwards it decays as 1/sqrt(step). Express that"
            " decay, and any warmup_init, as an lr_schedule",
            f"{key}.lr",
        )


def needs_shapes(chosen: OptimizerConfig) -> bool:
    """Return whether each worker needs its own instance of the `chosen` optimizers."""
    return any(isinstance(make, NeedsShapes) for make in factories(chosen))


def needs_whole_parameters(chosen: OptimizerConfig) -> dict[str, str]:
    """Return the names of the `chosen` optimizers that cannot step a shard, by config key."""
    return {
        key: part.name
        for (key, part), make in zip(chosen.each.items(), factories(chosen), strict=True)
        if part.name == "muon" or isinstance(make, NeedsShapes)
    }


def optimizer_warnings(chosen: OptimizerConfig) -> Iterator[str]:
    """Yield a warning for each of the `chosen` optimizers whose steps cannot be repeated."""
    for part, make in zip(chosen.each.values(), factories(chosen), strict=True):
        if isinstance(make, Inexact):
            yield (
                f"{part.name} takes slightly different steps from the same state, for example"
                " because it adds noise; a resumed run or another engine may give other results"
            )


def factories(chosen: OptimizerConfig) -> list[MakeOptimizer]:
    """Return a factory for each of the one or two `chosen` optimizers."""
    return [optimizer(part.name, part.options, key) for key, part in chosen.each.items()]


def _factory(kind: type[torch.optim.Optimizer], options: dict[str, Any]) -> MakeOptimizer:
    """Return a function that creates the optimizer `kind` with `options`, fused if possible."""
    optimizer_class = without_compiler(kind)

    def make(parameters: list[Any]) -> torch.optim.Optimizer:
        tensors = [
            t
            for entry in parameters
            for t in (entry["params"] if isinstance(entry, dict) else [entry])
        ]
        form: dict[str, Any] = {}
        if not all(tensor.is_contiguous() for tensor in tensors):
            # A group of simulated workers is a view with gaps, into which a fused kernel writes.
            form = {"fused": None} if options.get("fused") else {}
        elif fuses(kind, options, tensors):
            form = {"fused": True}
        return optimizer_class(parameters, **(options | form))

    return make


def adam_beta2(chosen: OptimizerConfig) -> float | None:
    """Return the beta2 that the config sets for Adam or AdamW on embeddings, or None."""
    part = chosen.others or chosen
    betas = part.options.get("betas") if part.name in ("adam", "adamw") else None
    return None if betas is None else float(betas[1])


EXCLUDE = "weight_decay_exclude"


def excluded(options: dict[str, Any]) -> Any:
    """Return the value of `weight_decay_exclude` in an optimizer's options, by default "none"."""
    return options.get(EXCLUDE, "none")


def _exclude_schema(weight_decay_exclude: Literal["none", "norms_and_biases"]) -> None:
    """Declare the type of the option `weight_decay_exclude`, so that `bind` can validate it."""


def fuses(
    kind: type[torch.optim.Optimizer], options: Mapping[str, Any], tensors: Iterable[Tensor]
) -> bool:
    """Return whether to create the optimizer `kind` with `fused=True` for contiguous `tensors`.

    Only SGD, Adam and AdamW are fused, and only if `options` select no other implementation. The
    tensors must not be bfloat16, in which torch's fused SGD takes wrong steps.
    """
    return (
        kind in FUSED
        and options.get("foreach") is None
        and options.get("fused") is None
        and not (options.get("capturable") or options.get("differentiable"))
        and not isinstance(options.get("lr"), Tensor)
        and all((t.is_cpu or t.is_cuda) and t.dtype != torch.bfloat16 for t in tensors)
    )


@keep_results
def _is_element_wise(
    kind: type[torch.optim.Optimizer], options: tuple[tuple[str, Any], ...]
) -> bool:
    """Return whether the optimizer `kind` updates each element independently of the others."""
    probe = OptimizerProbe(lambda x, **given: _factory(kind, given)(x), dict(options))
    return probe.is_element_wise()
