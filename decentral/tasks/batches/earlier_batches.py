"""Keeps code working that relies on how releases 0.5 and 0.6 rearranged a batch.

The user's code gets a batch as a DataLoader would give it. Only if the code fails on its first
batch are the earlier forms tried.
"""

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Any, TypeAlias, TypeVar

import torch

from decentral.errors import first_line
from decentral.tasks.batches.collation import Collator, ordered_keys
from decentral.tasks.batches.nests import is_flat, is_numeric, nodes
from decentral.utils.generators import generator_states, set_generator_states
from decentral.utils.messages import warn

T = TypeVar("T")
Convert: TypeAlias = Callable[[Any], Any]


def find_form(
    collator: Collator, batch: Any, names: Collection[str], attempt: Callable[[], T]
) -> T:
    """Set `collator.convert` so that `attempt` succeeds on `batch`, and return its result.

    `names` are the parameters of the model. If no form works, raise the first error.
    """

    def use(convert: Convert | None) -> None:
        collator.convert = convert

    return _try_forms("The task", use, batch, names, attempt)


def find_metric_form(
    collator: Collator, metric: str, batch: Any, names: Collection[str], attempt: Callable[[], T]
) -> T:
    """Do the same as `find_form` for the entry `metric` of `collator.convert_for_metric`."""

    def use(convert: Convert | None) -> None:
        if convert is None:
            del collator.convert_for_metric[metric]
        else:
            collator.convert_for_metric[metric] = convert

    return _try_forms(f"The metric {metric}", use, batch, names, attempt)


def _try_forms(
    subject: str,
    use: Callable[[Convert | None], None],
    batch: Any,
    names: Collection[str],
    attempt: Callable[[], T],
) -> T:
    """Call `use` with each form until `attempt` succeeds, and with None after each failure."""
    forms = {
        "": _unchanged,
        "sorted keys": _sorted,
        "sorted keys, tensors for numbers, and no nested columns": partial(_as_in_0_5, names),
    }
    states, tried, errors = generator_states(), [], []
    for description, convert in forms.items():
        if (layout := _layout(convert(batch))) in tried:
            continue
        tried.append(layout)
        if errors:
            set_generator_states(states)
        use(convert)
        try:
            result = attempt()
        except Exception as error:
            use(None)
            errors.append(error)
            if isinstance(error, torch.cuda.OutOfMemoryError):
                break
        else:
            if errors:
                message = "%s fails on its batch (%s), so its batches have %s, as in version 0.5."
                warn(message, subject, first_line(errors[0]), description)
            return result
    raise errors[0]


def _layout(batch: Any) -> list[Any]:
    return [[*node] if isinstance(node, Mapping) else type(node) for node in nodes(batch)]


def _unchanged(batch: Any) -> Any:
    return batch


def _sorted(batch: Any) -> Any:
    return {key: batch[key] for key in ordered_keys(batch)} if isinstance(batch, Mapping) else batch


def _as_in_0_5(names: Collection[str], batch: Any) -> Any:
    def converted(value: Any) -> Any:
        return torch.as_tensor(value) if is_flat(value) else value

    if isinstance(batch, Mapping):
        return {k: converted(v) for k, v in _sorted(batch).items() if is_numeric(v) or k in names}
    return tuple(map(converted, batch)) if type(batch) is tuple else batch
