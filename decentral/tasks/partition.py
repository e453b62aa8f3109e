"""Partitions, which split the samples of a data set over the workers.

A partition is a function of (labels, workers, seed, options), where `labels` holds the class of
each sample, int64 [samples]. It returns the sample indices [m_i] of each worker, and assigns each
sample exactly once. Except with `dirichlet_unequal`, shard sizes differ by at most one. The mean of
the workers' losses is then the loss on all data, so runs with different partitions are comparable.
"""

from collections.abc import Callable, Sequence

import numpy as np
import torch
from pydantic import PositiveFloat, PositiveInt
from torch import Tensor

from decentral.errors import UserError
from decentral.utils.numbers import Probability

_HELD_OUT = int.from_bytes(b"held out", "little")  # separates this from other uses of the seed
MAX_COUNTS = 2**20  # entries in the table of `label_counts`, 4 MiB
MAX_DRAWS = 1000  # attempts to draw a split in which every worker has enough samples


def iid(labels: Tensor, workers: int, seed: int) -> list[Tensor]:
    """Split the samples uniformly at random, regardless of their class."""
    sizes = _sizes(len(labels), workers)
    shuffled = np.random.default_rng(seed).permutation(len(labels))
    return _shards(np.split(shuffled, np.cumsum(sizes)[:-1]))


def dirichlet(
    labels: Tensor, workers: int, seed: int, *, alpha: PositiveFloat = 0.5
) -> list[Tensor]:
    """Give workers equal-sized shards with random class proportions; a small `alpha` skews them.

    A worker's proportions are q ~ Dir(alpha p), where p are the class frequencies. alpha ->
    infinity gives the `iid` split, and alpha -> 0 gives each worker one class, if the classes are
    large enough. After Hsu, Qi and Brown 2019 (arXiv 1909.06335).

    The workers draw one after the other, in random order. A worker's demand for a class,
    Gamma(alpha p), competes with the combined demand of all later workers, Gamma(later alpha p), so
    that the last workers do not merely get the leftovers.

    Args:
        labels: the class of each sample, int64 [samples].
        workers: the number of shards.
        seed: the seed of the split.
        alpha: the concentration, greater than 0.

    Returns:
        Indices [m_i] for each worker.
    """
    rng = np.random.default_rng(seed)
    sizes = _sizes(len(labels), workers)
    pools = _by_label(labels, rng)
    left = np.array([len(pool) for pool in pools])
    shape = np.clip(alpha * left / left.sum(), 1e-100, 1e100)  # against overflow
    shards: list[np.ndarray] = [np.empty(0, dtype=np.int64)] * workers
    for before, worker in enumerate(rng.permutation(workers)):
        later = max(1, workers - before - 1)  # the last worker takes all that is left
        log_demand = _log_gamma(rng, shape) - _log_gamma(rng, later * shape)
        taken = np.zeros_like(left)
        while missing := sizes[worker] - taken.sum():
            rest = left - taken
            # The rates at which samples of each class are drawn, relative to the highest.
            rates = np.exp(np.where(rest > 0, log_demand - log_demand[rest > 0].max(), -np.inf))
            drawn = rng.binomial(rest, -np.expm1(-missing * rates / (rest @ rates)))
            if drawn.sum() > missing:
                drawn = rng.multivariate_hypergeometric(drawn, missing)
            taken += drawn
        left -= taken
        shards[worker] = np.concatenate(
            [pool[rest : rest + n] for pool, rest, n in zip(pools, left, taken, strict=True)]
        )
    return _shards(shards)


def dirichlet_unequal(
    labels: Tensor,
    workers: int,
    seed: int,
    *,
    alpha: PositiveFloat = 0.5,
    min_samples: PositiveInt = 1,
) -> list[Tensor]:
    """Divide each class among the workers in random shares, so that shards differ in size too.

    The shares of a class are drawn from Dir(alpha, ..., alpha), as in Yurochkin et al. 2019 (arXiv
    1905.12022) and Li et al. 2022 (arXiv 2102.02079).

    Args:
        labels: the class of each sample, int64 [samples].
        workers: the number of shards.
        seed: the seed of the split.
        alpha: the concentration; the smaller it is, the more the workers differ.
        min_samples: the split is drawn again until every worker has at least this many samples.

    Returns:
        Indices [m_i] for each worker.

    Raises:
        UserError: if none of MAX_DRAWS splits gives every worker `min_samples`.
    """
    rng = np.random.default_rng(seed)
    _sizes(len(labels), workers)  # raises an error if there are too many workers
    pools = _by_label(labels, rng)
    counts = np.array([[len(pool)] for pool in pools])
    shape = np.full(len(pools) * workers, np.clip(alpha, 1e-100, 1e100))  # against overflow
    for _ in range(MAX_DRAWS):
        logs = _log_gamma(rng, shape).reshape(len(pools), workers)
        sums = np.exp(logs - logs.max(axis=1, keepdims=True)).cumsum(axis=1)
        ends = np.rint(sums / sums[:, -1:] * counts).astype(np.int64)  # [classes, workers]
        if np.diff(ends.sum(axis=0), prepend=0).min() >= min_samples:
            pieces = [np.split(pool, end[:-1]) for pool, end in zip(pools, ends, strict=True)]
            return _shards([np.concatenate(parts) for parts in zip(*pieces, strict=True)])
    raise UserError(
        f"each of the {workers} workers requires min_samples={min_samples} of the {len(labels)}"
        f" samples, but none of {MAX_DRAWS} draws with alpha={alpha:g} gave that; increase alpha,"
        " reduce workers or min_samples, or use kind: dirichlet",
        "task.partition.alpha",
    )


def by_target(
    labels: Tensor, workers: int, seed: int, *, similarity: Probability = 0.0
) -> list[Tensor]:
    """Give each worker a range of the sorted targets. This also works for regression.

    After Karimireddy et al. 2020 (arXiv 1910.06378).

    Args:
        labels: the target of each sample, a class or any number, [samples].
        workers: the number of shards.
        seed: the seed of the split.
        similarity: the fraction of each shard that is drawn at random instead; 1 is `iid`.

    Returns:
        Indices [m_i] for each worker.
    """
    rng = np.random.default_rng(seed)
    sizes = _sizes(len(labels), workers)
    random_sizes = np.rint(similarity * sizes).astype(np.int64)
    *random_parts, rest = np.split(rng.permutation(len(labels)), np.cumsum(random_sizes))
    in_order = rest[np.argsort(labels.cpu().double().numpy()[rest], kind="stable")]
    ranges = np.split(in_order, np.cumsum(sizes - random_sizes)[:-1])
    shards = [np.concatenate(parts) for parts in zip(random_parts, ranges, strict=True)]
    return _shards([shards[i] for i in rng.permutation(workers)])


def by_class(
    labels: Tensor, workers: int, seed: int, *, classes_per_worker: PositiveInt = 2
) -> list[Tensor]:
    """Give each worker samples of only a few classes.

    The samples are sorted by class and cut into workers * classes_per_worker pieces, and each
    worker gets pieces that lie far apart. After McMahan et al. 2017 (arXiv 1602.05629).

    Args:
        labels: the class of each sample, int64 [samples].
        workers: the number of shards.
        seed: the seed of the split.
        classes_per_worker: the number of pieces per worker. If classes differ in size, some workers
            have one class more or fewer than this.

    Returns:
        Indices [m_i] for each worker.

    Raises:
        UserError: if `classes_per_worker` is too small to cover all classes, or exceeds the number
            of classes or the size of a shard.
    """
    rng = np.random.default_rng(seed)
    sizes = _sizes(len(labels), workers)
    pools = _by_label(labels, rng)
    if not len(pools) / workers <= classes_per_worker <= min(len(pools), sizes[-1]):
        raise UserError(
            f"must be {-(-len(pools) // workers)} to {min(len(pools), sizes[-1])} for {len(pools)}"
            f" classes and {workers} workers with {sizes[-1]} samples each; got"
            f" {classes_per_worker}",
            "task.partition.classes_per_worker",
        )
    in_order = np.concatenate([pools[c] for c in rng.permutation(len(pools))])
    whole, rest = np.divmod(sizes, classes_per_worker)
    piece_sizes = whole + (np.arange(classes_per_worker)[:, None] < rest)  # [pieces each, workers]
    pieces = np.split(in_order, np.cumsum(piece_sizes)[:-1])
    shards = [np.concatenate(pieces[i::workers]) for i in range(workers)]
    return _shards([shards[i] for i in rng.permutation(workers)])


PARTITIONS: dict[str, Callable[..., list[Tensor]]] = {
    "iid": iid,
    "dirichlet": dirichlet,
    "dirichlet_unequal": dirichlet_unequal,
    "by_class": by_class,
    "by_target": by_target,
}


def hold_out(samples: int, fraction: float, seed: int) -> tuple[Tensor, Tensor]:
    """Hold out a random `fraction` of the samples, but at least one.

    Returns:
        The sorted indices of the held-out samples, and those of the remaining samples.
    """
    count = max(1, round(fraction * samples))
    if count >= samples:
        raise UserError(
            f"must leave samples to train on; {fraction:g} of {samples} is all of them",
            "task.validation",
        )
    shuffled = np.random.default_rng([seed, _HELD_OUT]).permutation(samples)
    held_out, rest = _shards([shuffled[:count], shuffled[count:]])
    return held_out, rest


def hold_out_of_each(
    groups: Sequence[Tensor], fraction: float, seed: int, key: str
) -> tuple[Tensor, list[Tensor]]:
    """Hold out a random `fraction` of each group of samples, but never its last sample.

    `groups` are disjoint indices, such as the workers' shards. Errors name the config `key`.

    Returns:
        The sorted indices that are held out, and the remaining indices of each group.

    Raises:
        UserError: if the groups are too small for any sample to be held out.
    """
    rng = np.random.default_rng([seed, _HELD_OUT])
    held_out, rest = [], []
    for group in groups:
        count = min(round(fraction * len(group)), len(group) - 1)
        is_held_out = torch.from_numpy(rng.permutation(len(group)) < count)
        held_out.append(group[is_held_out])
        rest.append(group[~is_held_out])
    if not any(map(len, held_out)):
        raise UserError(
            f"must hold out at least one sample, but {fraction:g} of at most"
            f" {max(map(len, groups))} is none; use a larger fraction or more data",
            key,
        )
    return torch.cat(held_out).sort().values, rest


def label_counts(labels: Tensor, shards: Sequence[Tensor]) -> tuple[Tensor, Tensor] | None:
    """Count the samples of each class in each shard.

    Returns:
        The classes, int64 [classes], and the counts, int32 [workers, classes]. None if the counts
        would have more than MAX_COUNTS entries.
    """
    classes, number = torch.unique(labels, return_inverse=True)
    if len(shards) * len(classes) > MAX_COUNTS:
        return None
    counts = [torch.bincount(number[shard], minlength=len(classes)) for shard in shards]
    return classes, torch.stack(counts).to(torch.int32)


def _sizes(samples: int, workers: int) -> np.ndarray:
    """Return shard sizes [workers] that differ by at most one, in descending order."""
    if not 1 <= workers <= samples:
        raise UserError(
            f"every worker needs a sample, so there are at most {samples} workers; got {workers}",
            "workers",
        )
    return samples // workers + (np.arange(workers) < samples % workers)


def _log_gamma(rng: np.random.Generator, shape: np.ndarray) -> np.ndarray:
    """Return the logarithms of draws from Gamma(shape), computed without underflow."""
    return np.log(rng.standard_gamma(shape + 1)) + np.log1p(-rng.random(len(shape))) / shape


def _by_label(labels: Tensor, rng: np.random.Generator) -> list[np.ndarray]:
    """Return the sample indices of each class, in random order."""
    shuffled = rng.permutation(len(labels))
    shuffled_labels = labels.cpu().numpy()[shuffled]
    _, counts = np.unique(shuffled_labels, return_counts=True)
    ordered = shuffled[np.argsort(shuffled_labels, kind="stable")]
    return np.split(ordered, np.cumsum(counts)[:-1])


def _shards(indices: list[np.ndarray]) -> list[Tensor]:
    """Convert each worker's sample indices to a sorted tensor, which is faster to read from."""
    return [torch.from_numpy(np.sort(shard)) for shard in indices]
