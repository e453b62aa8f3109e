"""A small summary of a task, to verify that all processes of a run have built the same task.

Integers are compared by a hash. Floats are compared by random projections, which tolerate the
rounding of another processor. Checkpoints store fingerprints, so an entry that is computed in a new
way needs a new name. Entries that only one side has, or that are None, are not compared.
"""

import copy
import math
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import Tensor

from decentral.tasks.batches.collation import Collated, Nested, ordered_keys
from decentral.tasks.batches.nests import is_flat, tensors_in
from decentral.tasks.data import (
    Data,
    fetch,
    is_collated,
    known_labels,
    length,
    stored_targets,
    tensors_of,
)
from decentral.tasks.stream import Stream
from decentral.tasks.task import Task, loaders_of, order_of
from decentral.utils.generators import forked_generators, seed_generators
from decentral.utils.units import first_few

# Maps a description to a number, a hash, projections (see `_summary`) or a list of such values.
Fingerprint = dict[str, Any]

MAX_DATA_VALUES = 2**24  # of a tensor; in a larger one, evenly spaced rows are compared
MAX_MODEL_VALUES = 2**12
MAX_COLUMN_VALUES = 10_000
SAMPLES = 16  # that are read from a Dataset
# Of a Dataset with several integer targets per sample, most of which may be the same tag.
MAX_TAGGED_SAMPLES, MAX_TAGGED_S = 512, 0.25
MORE = ", in more samples"
IN_BATCHES = " in batches"
ON_GPU = " with a GPU"
ROUNDING = 1e-4  # relative to the norm
PIXEL_ROUNDING = 0.02  # decoding or resizing an image elsewhere changes some pixels by one level
FIRST_EPOCH = "the first epoch of the sampler"
SHARDS = "the list of shards"
LAYOUT = "the list of the model's tensors"
INITIAL = "the initial value of "
FROZEN = "the frozen parameter "
CAUSES = (
    "The usual causes are iterating over a set, listing files without sorted(), a random generator"
    " without a seed, and a file or a package that differs. If the data differ on purpose, pass"
    " check_data=False to the Task"
)


def model_fingerprint(task: Task) -> Fingerprint:
    """Summarize the layout and the values of the task's model."""
    tensors = dict(task.model.named_parameters()) | dict(task.model.named_buffers())
    layout = [(name, [*t.shape], t.requires_grad) for name, t in tensors.items()]
    entries: Fingerprint = {LAYOUT: _hash(repr(layout).encode())}
    for name, parameter in task.model.named_parameters():
        prefix = INITIAL if parameter.requires_grad else FROZEN
        entries[prefix + name] = _summary(parameter, MAX_MODEL_VALUES)
    for name, buffer in task.model.named_buffers():
        entries[INITIAL + name] = _summary(buffer, MAX_MODEL_VALUES)
    return entries


def data_fingerprint(task: Task, batch_size: int = 1) -> Fingerprint:
    """Summarize the task's data and shards. What cannot be compared has the value None.

    A user's `collate` gets `batch_size` samples at a time.
    """
    entries: Fingerprint = {}
    if task.check_data is False:
        return entries
    for name, data in {"train": task.train, **task.held_out}.items():
        if isinstance(data, Stream):
            entries[f"{name} is a stream"] = None
        else:
            entries |= dict(_data_entries(data, name, batch_size if is_collated(data) else 1))
    loader = loaders_of(task).get("train")
    if loader is not None:
        entries["the batch size of the loader"] = loader.batch_size or "varies"
        if loader.parts:
            settings = [(p.batch_size, p.drop_last, type(p.sampler).__name__) for p in loader.parts]
            entries["the settings of the workers' loaders"] = _hash(repr(settings).encode())
    if (order := order_of(task)) is not None:
        entries[FIRST_EPOCH] = order.checksum()
    if task.shards is not None:
        entries[SHARDS] = _summary(torch.cat([*task.shards]), MAX_DATA_VALUES)
    return entries


def stream_fingerprint(stream: Stream) -> Fingerprint:
    """Summarize the first samples of a stream's first worker, if this process can read them.

    Only sweeps compare these. On a cluster, the same path may hold other data on each machine.
    """
    stream = copy.copy(stream)
    stream.begin(0)
    parts = _read_samples(stream, np.arange(SAMPLES).reshape(-1, 1))
    return {f"element {index} of the stream's samples": part for index, part in enumerate(parts, 1)}


def differences(expected: Mapping[str, Any], found: Mapping[str, Any]) -> str | None:
    """Describe in which entries two fingerprints differ, or return None if they agree."""
    names = [
        f"{name.removesuffix(ON_GPU)} ({found[name]:,} instead of {value:,})"
        if isinstance(value, int | float)
        else name
        for name, value in expected.items()
        if value is not None and found.get(name) is not None and not _agree(value, found[name])
    ]
    names = [*dict.fromkeys(name.removesuffix(MORE).removesuffix(IN_BATCHES) for name in names)]
    return first_few(names, 3) or None


def differing(expected: Fingerprint, found: Fingerprint) -> set[str]:
    """Return the names of the entries in which two fingerprints differ."""
    return {name for name, value in expected.items() if differences({name: value}, found)}


def _data_entries(data: Data, name: str, size: int) -> Iterator[tuple[str, Any]]:
    """Yield the entries for `data`, the Task's argument `name`, read in batches of `size`."""
    yield f"the number of samples in {name}", length(data)
    if (tensors := tensors_of(data)) is not None:
        parts = [_summary(tensor, MAX_DATA_VALUES) for tensor in tensors]
    else:
        if isinstance(data, Collated):
            classes = stored_targets(data, math.ceil(len(data) / MAX_COLUMN_VALUES))
        else:
            classes = known_labels(data)
        if classes is not None:
            yield f"the classes of {name}", _summary(classes, MAX_DATA_VALUES)
        name += IN_BATCHES if size > 1 else ""
        indices = _random_batches(data, SAMPLES, size)
        # An element that changes when it is read again has a random generator of its own.
        pairs = zip(_read_samples(data, indices), _read_samples(data, indices), strict=False)
        parts = [first if first == second else None for first, second in pairs]
        if not parts:
            yield f"some samples of {name} cannot be read", None
        elif isinstance(parts[-1], list) and isinstance(parts[-1][0], str):
            first, second = sorted((_read_tags(data, size), _read_tags(data, size)), key=len)
            if second.startswith(first):
                yield f"the targets of {name}{MORE}", first
    for index, part in enumerate(parts, 1):
        element = "the targets" if index == len(parts) > 1 else f"input {index}"
        yield f"{'each read changes ' if part is None else ''}{element} of {name}", part


def gaps(fingerprint: Mapping[str, Any]) -> list[str]:
    """Return the reasons for which parts of a task cannot be compared."""
    return [name for name, value in fingerprint.items() if value is None]


def _read_tags(data: Data, size: int) -> str:
    """Return the concatenated hashes of the targets of as many samples as time allows."""
    hashes, deadline = [], time.monotonic() + MAX_TAGGED_S
    indices = _random_batches(data, MAX_TAGGED_SAMPLES, size)
    with forked_generators(), suppress(Exception):  # as in `_read_samples`
        seed_generators(0)
        for index in indices:
            hashes.append(_summary(_elements(data, index)[-1], MAX_DATA_VALUES))
            if len(hashes) * size >= SAMPLES and time.monotonic() > deadline:
                break
    return "".join(hashes)


def _random_batches(data: Data, samples: int, size: int) -> np.ndarray:
    """Draw at least `samples` indices into `data` with a fixed seed, shaped [batches, size]."""
    return np.random.RandomState(0).randint(length(data), size=(-(-samples // size), size))


def _read_samples(data: Data, indices: np.ndarray) -> list[Any]:
    """Summarize each element of the batches `indices`. Return nothing if they cannot be read."""
    with forked_generators():
        seed_generators(0)
        try:
            samples = [_elements(data, index) for index in indices]
        except Exception:  # they may belong to another worker; if not, training reports the error
            return []
    return [
        _summary(torch.stack(element), MAX_DATA_VALUES)
        if all(value.numel() == 1 for value in element)
        else [_summary(value, MAX_DATA_VALUES, PIXEL_ROUNDING) for value in element]
        for element in zip(*samples, strict=False)
    ]


def _elements(data: Data, indices: np.ndarray) -> list[Tensor]:
    """Read a batch as tensors, with the target last. A nested element gives its floats and ints."""
    batch = fetch(data, torch.tensor(indices))
    if not isinstance(batch[0], Nested):
        return [*batch]
    value = batch[0].value
    if isinstance(value, Mapping):
        value = [value[key] for key in ordered_keys(value)]
    parts = value if isinstance(value, tuple | list) else [value]
    flat = [torch.as_tensor(part) for part in parts if is_flat(part)]
    inner = [t.flatten() for t in tensors_in([part for part in parts if not is_flat(part)])]
    kinds = [[t for t in inner if t.is_floating_point() is is_float] for is_float in (True, False)]
    return [*flat[:-1], *(torch.cat(kind) for kind in kinds if kind), *flat[-1:]]


def _summary(tensor: Tensor, max_values: int, rounding: float = ROUNDING) -> Any:
    """Return a hash of integers. For floats and pixels, return projections and their tolerance."""
    if (
        tensor.layout != torch.strided
        or tensor.is_meta
        or tensor.is_complex()
        or not tensor.numel()
    ):
        return _hash(repr([*tensor.shape]).encode())
    rows = torch.atleast_1d(tensor.detach())[:: math.ceil(tensor.numel() / max_values)].cpu()
    if tensor.is_floating_point():
        rounding = max(rounding, torch.finfo(tensor.dtype).eps)
    elif tensor.dtype == torch.uint8 and tensor.ndim > 2:
        rounding = PIXEL_ROUNDING
    else:
        return _hash(rows.contiguous().numpy().tobytes())
    values = rows.flatten().float().nan_to_num(1.0, 2.0, 3.0)
    side = math.isqrt(len(values) - 1) + 1
    square = torch.nn.functional.pad(values, (0, side * side - len(values))).view(side, side)
    left, right = _directions(side)
    projections = (square.numpy() @ right * left).sum(axis=0)
    return {"tolerance": rounding * float(square.norm()), "projections": projections.tolist()}


@lru_cache(maxsize=64)
def _directions(size: int) -> np.ndarray:
    """Return random signs, [2, size, 8]. NumPy never changes the numbers of `RandomState`."""
    return np.random.RandomState(0).choice(np.array([-1, 1], np.float32), (2, size, 8))


def _hash(content: bytes) -> str:
    return f"{zlib.crc32(content):08x}"


def _agree(a: Any, b: Any) -> bool:
    """Return whether two values of a fingerprint are equal, apart from rounding."""
    if isinstance(a, list) and isinstance(b, list):
        # A rare augmentation may have gone unnoticed, so only a majority of the samples must agree.
        return sum(map(_agree, a, b)) > len(a) / 2
    if isinstance(a, dict) and isinstance(b, dict):
        # The root mean square of the projected differences estimates the norm of the difference.
        distance = math.dist(a["projections"], b["projections"]) / len(a["projections"]) ** 0.5
        return not distance > a["tolerance"]
    if isinstance(a, str) and isinstance(b, str):  # one side may have read more tags
        return a.startswith(b) or b.startswith(a)
    if isinstance(a, float) and isinstance(b, float):
        return bool(np.isclose(a, b, rtol=1e-6, atol=0, equal_nan=True))
    return a == b
