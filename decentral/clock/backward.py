"""When the buckets of a message leave during the backward pass, for the simulated clock."""

from collections.abc import Sequence
from typing import NamedTuple

from decentral.algorithms import Algorithm
from decentral.algorithms.early_sending import why_not_early
from decentral.config.schema import Config
from decentral.training.gradient_buckets import split_buckets

BACKWARD = 2 / 3  # the share of a batch's time that its backward pass takes


class EarlySending(NamedTuple):
    """The gradient buckets of a model.

    Attributes:
        buckets: For the moment at which each bucket is ready, the share of the step that remains to
            be computed, and the share of the message in this and all later buckets.
        at_any_distance: Whether distant workers also send early, as they do over NCCL.
    """

    buckets: Sequence[tuple[float, float]]
    at_any_distance: bool


def backward_share(config: Config) -> float:
    """Return the share of a step that the backward pass of its last batch takes."""
    return BACKWARD / config.gradient.accumulate


def early_sending(
    config: Config, algorithm: Algorithm, tensor_bytes: Sequence[int]
) -> EarlySending | None:
    """Return how workers send parameters of these sizes, or None if they send after the step.

    A parameter's time in the backward pass is taken to be proportional to its size. An explicit
    `network.overlap` replaces this model.
    """
    sizes = [sum(tensor_bytes[bucket]) for bucket in split_buckets(tensor_bytes)]
    if len(sizes) < 2 or config.network.overlap is not None or why_not_early(config, algorithm):
        return None
    buckets = []
    total = unsent = sum(sizes)
    for index, size in enumerate(sizes):
        # Within a series of equal buckets, only the first or the last can determine the end.
        if index in (0, len(sizes) - 1) or not sizes[index - 1] == size == sizes[index + 1]:
            buckets.append((backward_share(config) * (unsent - size) / total, unsent / total))
        unsent -= size
    return EarlySending(buckets, config.ray.peer_backend == "nccl")
