"""Presets of the methods that average over all workers, or over groups of workers.

`decentral methods` and docs/methods.md show the docstrings. A sentence that begins with "Take it"
says what the method is for; only the command shows it.
"""

from typing import Any

from decentral.algorithms.algorithm import Algorithm, local, parallel, with_ddp_recipe
from decentral.algorithms.outer import IsoLoCo, SlowMo, choose_outer
from decentral.algorithms.outer import diloco as diloco_step
from decentral.algorithms.outer_advice import PERIODS, default_keep
from decentral.algorithms.rules.fedprox import FedProx
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.algorithms.rules.proxskip import ProxSkip
from decentral.algorithms.rules.scaffold import Scaffold
from decentral.algorithms.schedules import AtRandom, Hierarchical, PostLocal, QuadraticRule
from decentral.config.options import call_chosen
from decentral.config.types import StepsOrShare
from decentral.core.comm import Averaging
from decentral.core.schedules import Every
from decentral.network.codecs.compression import COMPRESSORS, TopKTwoBits
from decentral.network.codecs.quantization import MessageBits
from decentral.utils.numbers import (
    Chance,
    Count,
    Fraction,
    NonNegative,
    Positive,
    PositiveInt,
    Share,
)


def parallel_sgd(bits: MessageBits | None = None) -> Algorithm:
    """All workers average their gradients at every step, as DDP does.

    `bits` sends the gradients in bfloat16 (16), or quantizes them to 8, 4, 2 or 1 bits.
    """
    return parallel(bits)


def local_sgd(
    period: PositiveInt, ddp_recipe: bool | None = None, ddp_warmup: StepsOrShare | None = None
) -> Algorithm:
    """Workers train alone and average their models every `period` steps.

    Take it when all-reduces are slow and the workers have similar data.
    """
    method = local(Every(period), "Stich 2019, arXiv 1805.09767")
    return with_ddp_recipe(method, ddp_recipe, ddp_warmup)


def post_local_sgd(period: PositiveInt, start: Count | None = None) -> Algorithm:
    """Workers average their models at every step until step `start`, and then run local SGD.

    Take it when local SGD loses accuracy early in training. By default, `start` is the first decay
    of the learning rate.
    """
    return local(PostLocal(period, start), "Lin et al. 2020, arXiv 1808.07217")


def hierarchical_sgd(
    period: PositiveInt, group_period: PositiveInt, groups: PositiveInt
) -> Algorithm:
    """Workers average within groups every `group_period` steps, and globally every `period`.

    Take it when links inside a machine or rack are much faster than the links between them.
    """
    schedule = Hierarchical(period, group_period, groups)
    return local(schedule, "Lin et al. 2020, arXiv 1808.07217")


def qsr(base_period: PositiveInt, alpha: Positive, warmup: Count | None = None) -> Algorithm:
    """Local SGD whose period grows as the learning rate falls, as (alpha / lr)^2.

    Take it for long runs with a decaying learning rate.
    """
    schedule = QuadraticRule(base_period, alpha, warmup)
    return local(schedule, "Gu et al. 2024, arXiv 2310.14423")


def scaffold(period: PositiveInt, server_lr: Positive = 1.0) -> Algorithm:
    """Local SGD in which each worker corrects its gradients for the drift that its data cause.

    Take it when workers have different data and train with plain SGD. The correction is the
    difference between the mean gradient and the worker's own in the last round. `server_lr` scales
    the mean change of a round. With `participation`, the method sends and stores more.
    """
    return Algorithm(Scaffold(server_lr), Averaging.NOBODY, Every(period))


def proxskip(probability: Chance) -> Algorithm:
    """Like scaffold, but workers average at random: after each step, with this `probability`.

    Take it for convex problems with exact gradients, where it provably needs fewer averages.
    """
    return Algorithm(ProxSkip(probability), Averaging.NOBODY, AtRandom(probability))


def fedprox(period: PositiveInt, mu: NonNegative = 0.01) -> Algorithm:
    """Local SGD with a penalty of strength `mu` on the distance from the last global average.

    Take it when workers with different data drift too far apart in long rounds.
    """
    return Algorithm(FedProx(mu), Averaging.NOBODY, Every(period))


def slowmo(period: PositiveInt, beta: Fraction = 0.5, alpha: Positive = 1.0) -> Algorithm:
    """Local SGD with momentum on the global averages.

    Take it when local SGD with a long period loses accuracy.
    """
    return local(Every(period), "Wang et al. 2020, arXiv 1910.00643", SlowMo(beta, alpha))


def diloco(
    period: PositiveInt = PERIODS["diloco"], lr: Positive = 0.7, momentum: Fraction | None = None
) -> Algorithm:
    """Workers train alone for hundreds of steps, and then take an outer step together.

    Take it for large models on slow networks. The local optimizer is usually AdamW. The outer
    optimizer is SGD with Nesterov momentum on the mean pseudo-gradient. The default `momentum` is
    lower than the paper's, and grows with the number of workers and rounds.
    """
    outer = diloco_step(lr, momentum)
    return local(Every(period), "Douillard et al. 2023, arXiv 2311.08105", outer)


def isoloco(
    period: PositiveInt = PERIODS["isoloco"], lr: Positive = 0.7, momentum: Fraction | None = None
) -> Algorithm:
    """DiLoCo whose outer step equalizes the singular values of each matrix's pseudo-gradient.

    Take it instead of DiLoCo when you train matrices with Muon.
    """
    return local(Every(period), "IsoLoCo 2026, arXiv 2607.03011", IsoLoCo(lr, momentum))


def streaming_diloco(
    period: PositiveInt = PERIODS["streaming_diloco"],
    fragments: PositiveInt = 4,
    delay: Count = 5,
    keep: Fraction = 0.5,
    wire: dict[str, Any] | None = None,
    outer: dict[str, Any] | None = None,
) -> Algorithm:
    """DiLoCo that sends one fragment of the model at a time, while training continues.

    Take it when the network is too slow for DiLoCo, with `wire: {name: int4}`. A fragment's
    average is applied `delay` steps after it was sent. The default outer momentum is 0.9. With
    `keep=0`, it is the default of `diloco`.
    """
    codec = None if wire is None else call_chosen(COMPRESSORS, wire, "algorithm.wire", "wire")
    step = choose_outer({"name": "diloco"} if outer is None else outer, "algorithm.outer")
    rule = OuterSteps(step, period, fragments, delay, keep, codec)
    return Algorithm(rule, Averaging.NOBODY)


def sparseloco(
    period: PositiveInt = 30,
    density: Share = 0.03,
    decay: Fraction = 0.95,
    lr: Positive = 1.0,
    fragments: PositiveInt = 1,
    delay: Count = 0,
    keep: Fraction | None = None,
) -> Algorithm:
    """DiLoCo that sends only the largest few percent of the pseudo-gradient, with two bits each.

    Take it on the slowest networks. The unsent remainder accumulates, and replaces outer momentum.
    A short run ends before much of that remainder is sent. The default `keep` is 0.5 with a
    `delay`, and otherwise 0.
    """
    keep = default_keep(delay) if keep is None else keep
    step = diloco_step(lr, momentum=0.0)
    rule = OuterSteps(step, period, fragments, delay, keep, TopKTwoBits(density), decay)
    rule.equation = "e <- decay e + phi - theta;  phi <- phi - lr mean Q(e);  e <- e - Q(e)"
    rule.sends = "density D / fragments numbers of 14 bits to all, every period / fragments steps"
    source = "Sarfi et al. 2025, arXiv 2508.15706"
    return Algorithm(rule, Averaging.NOBODY, source=source)
