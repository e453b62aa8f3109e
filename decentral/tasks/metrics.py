"""Names a task's metrics, including the members of a collection and the entries of a dict."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from numbers import Real
from typing import Any

import torch
from torch import Tensor, nn

from decentral.errors import UserError


def named_metrics(metrics: Any) -> dict[str, Any]:
    """Validate a Task's `metrics`, and replace each MetricCollection by its members."""
    if isinstance(metrics, nn.ModuleDict):
        names = _column_names(metrics)
        pairs = [(name or key, metrics[key]) for key, name in zip(metrics, names, strict=True)]
    elif isinstance(metrics, Mapping):
        pairs = []
        for name, metric in metrics.items():
            if isinstance(metric, nn.ModuleDict) and hasattr(metric, "compute_groups"):
                pairs += [(f"{name}_{key}", each) for key, each in named_metrics(metric).items()]
            else:
                pairs.append((name, metric))
    else:
        raise UserError(f"`metrics` must be {{name: function}}; got {metrics!r:.80}")
    check_distinct([name for name, _ in pairs])
    return dict(pairs)


def check_distinct(names: list[str]) -> None:
    """Raise UserError if two metrics would have the same column."""
    if repeated := [name for name in names if names.count(name) > 1]:
        raise UserError(f"two metrics have the name {repeated[0]}; rename one")


def entries_of(name: str, result: Any) -> dict[str, Any]:
    """Name the `result` of the metric `name`. Of a dict, return the scalars, as `name_key`."""
    if not isinstance(result, Mapping):
        return {name: result}
    scalars = {key: value for key, value in result.items() if is_scalar(value)}
    entries = [f"{name}_{column}" for column in _column_names(scalars)]
    check_distinct(entries)
    return dict(zip(entries, scalars.values(), strict=True))


def trained_loss(result: Any) -> Tensor:
    """Return the tensor to minimize in the `result` of a loss. Raise UserError if it has none."""
    loss = result.get("loss") if isinstance(result, Mapping) else result
    if isinstance(loss, Tensor):
        return loss.reshape(()) if loss.ndim and loss.numel() == 1 else loss
    received = type(result).__name__
    if isinstance(result, Mapping):
        received = str({key: type(value).__name__ for key, value in result.items()})
    raise UserError(
        "a loss must return a scalar tensor, or a dict that has this tensor as `loss`; got"
        f" {received:.200}. To record further values, return for example"
        ' {"loss": total, "kl": kl}'
    )


def loss_entries(result: Any) -> dict[str, Any]:
    """Name the `result` of a loss: first `loss`, and then the other scalars of a dict."""
    entries = {"loss": trained_loss(result)}
    if isinstance(result, Mapping):
        scalars = {key: value for key, value in result.items() if is_scalar(value)}
        entries.update(zip(_column_names(scalars), scalars.values(), strict=True))
    return entries


def loss_parts(result: Any) -> dict[str, Tensor]:
    """Return the other real scalars in the `result` of a loss, as float64 on the loss's device."""
    if not isinstance(result, Mapping):
        return {}
    entries, device = loss_entries(result), trained_loss(result).device
    del entries["loss"]
    parts = {}
    for name, value in entries.items():
        if isinstance(value, Real):
            parts[name] = torch.full((), float(value), dtype=torch.float64, device=device)
        # A subclass of Tensor, such as a shard, may not add to a plain tensor.
        elif type(value) in (Tensor, nn.Parameter) and not value.is_complex():
            parts[name] = value.detach().to(torch.float64, copy=True)
            if value.device != device:  # a copy from the host would wait for the GPU
                parts[name] = torch.full((), value.item(), dtype=torch.float64, device=device)
    return parts


def numbers_of(name: str, result: Any) -> dict[str, float]:
    """Return `entries_of` as floats."""
    return {entry: float(value) for entry, value in entries_of(name, result).items()}


def is_scalar(value: Any) -> bool:
    return isinstance(value, int | float) or getattr(value, "ndim", None) == 0


def _column_names(keys: Iterable[Any]) -> list[str]:
    """Convert `keys` to snake case. Keys that would then be equal, as `A+` and `A-`, are kept."""
    pairs = [(str(key), _snake_case(key)) for key in keys]
    counts = Counter(name for _, name in pairs)
    return [name if counts[name] == 1 else key for key, name in pairs]


def _snake_case(key: Any) -> str:
    """Convert a key such as `val/BinaryF1Score` to `val_binary_f1_score`."""
    return re.sub(r"(?<=[a-z0-9])(?=[A-Z])|[^A-Za-z0-9]+", "_", str(key)).strip("_").lower()
