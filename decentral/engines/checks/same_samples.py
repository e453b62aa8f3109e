"""Recognizes that workers read the same samples, although random augmentation changes the inputs.

Equal labels are no proof: workers may shuffle their own class-sorted shards with one seed. Similar
inputs are none either: workers may take alternate frames of a video. So both are required.
`run` and `launch` use this module for their checks of the first batches.
"""

import math
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import torch
from torch import Tensor

from decentral.tasks.batches.collation import target_of
from decentral.tasks.batches.nests import tensors_in

MAX_SAMPLES = 256
FEATURES = 16  # means of consecutive parts of an input, which flips and small shifts hardly change
MIN_BITS = 32  # of information in the labels, so that they are not equal by chance or by a pattern
MAX_DISTANCE_RATIO = 0.5  # it is near 1 if workers read different samples


class Sample(NamedTuple):
    """The class `label` of a sample, and the `features` that summarize its input."""

    label: int
    features: tuple[float, ...]


def samples_of(batch: Any) -> list[Sample]:
    """Summarize a batch in the user's form. Return [] unless it has class labels and inputs."""
    with suppress(Exception):  # a batch may hold anything, and a check must not end the run
        target = target_of(batch)
        # An operation on a subclass, such as DTensor, may communicate.
        if type(target) is not Tensor or target.numel() != len(target):
            return []
        labels = target.flatten()[:MAX_SAMPLES].tolist()
        if any(label != int(label) for label in labels):
            return []
        inputs = [each for each in tensors_in(batch) if _is_input(each, target)]
        rows = max(inputs, key=Tensor.numel).detach()[:MAX_SAMPLES].reshape(len(labels), -1)
        parts = rows.tensor_split(min(FEATURES, rows.shape[1]), dim=1)
        features = torch.stack([part.float().mean(1) for part in parts], dim=1).tolist()
        return [Sample(int(label), tuple(row)) for label, row in zip(labels, features, strict=True)]
    return []


def _is_input(tensor: Tensor, target: Tensor) -> bool:
    if tensor is target or type(tensor) is not Tensor or tensor.shape[:1] != target.shape[:1]:
        return False
    return tensor.is_floating_point() or tensor.dtype == torch.uint8


def count_same_readers(workers: Sequence[Sequence[Sample]]) -> int:
    """Return how many `workers` have read the same samples as another worker."""
    by_labels: dict[tuple[int, ...], list[Sequence[Sample]]] = defaultdict(list)
    for samples in workers:
        by_labels[tuple(sample.label for sample in samples[:MAX_SAMPLES])].append(samples)
    count = 0
    for labels, (first, *others) in by_labels.items():
        if others and _bits(labels) >= MIN_BITS:
            copies = sum(_are_alike(first[:MAX_SAMPLES], other[:MAX_SAMPLES]) for other in others)
            if copies:
                count += 1 + copies
    return count


def _bits(labels: Sequence[int]) -> float:
    """Estimate the information in `labels`. Constant, sorted and periodic labels have little."""
    descriptions = [labels]
    for lag in range(1, len(labels) // 2 + 1):
        descriptions.append([b - a for a, b in zip(labels, labels[lag:], strict=False)])
    return min(
        sum(count * math.log2(len(values) / count) for count in Counter(values).values())
        for values in descriptions
    )


def _are_alike(first: Sequence[Sample], second: Sequence[Sample]) -> bool:
    """Return whether inputs at the same position are much closer than others of their class."""
    at_position, in_class = [], []
    previous: dict[int, Sample] = {}
    for sample, other in zip(first, second, strict=True):
        at_position.append(math.dist(sample.features, other.features))
        if sample.label in previous:
            in_class.append(math.dist(sample.features, previous[sample.label].features))
        previous[sample.label] = other
    # The added 1 lowers an estimate from few pairs, which may be far apart by chance.
    class_distance = sum(in_class) / (len(in_class) + 1)
    return sum(at_position) / len(at_position) < MAX_DISTANCE_RATIO * class_distance
