"""Presets of the methods that average with neighbours, and of the gradient-free methods.

The docstrings are shown to users: see with_everyone.py.
"""

from dataclasses import replace
from typing import Annotated, Any

from pydantic import Field

from decentral.algorithms.algorithm import Algorithm, gossip, with_ddp_recipe
from decentral.algorithms.outer import GASLoC
from decentral.algorithms.outer import diloco as diloco_step
from decentral.algorithms.outer_advice import default_keep
from decentral.algorithms.rules.a2cid2 import A2CiD2
from decentral.algorithms.rules.ad_psgd import ADPSGD
from decentral.algorithms.rules.choco import Choco
from decentral.algorithms.rules.combine_then_adapt import CombineThenAdapt
from decentral.algorithms.rules.consensus_based import ConsensusBased
from decentral.algorithms.rules.d2 import D2
from decentral.algorithms.rules.decentlam import DecentLaM
from decentral.algorithms.rules.extra import Extra
from decentral.algorithms.rules.global_update_tracking import (
    GlobalUpdateTracking,
    QuasiGlobalUpdateTracking,
)
from decentral.algorithms.rules.gradient_tracking import GradientTracking
from decentral.algorithms.rules.momentum_tracking import MomentumTracking
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.algorithms.rules.primal_averaging import PrimalAveraging
from decentral.algorithms.rules.push_sum import PushSum
from decentral.algorithms.rules.quasi_global_momentum import QuasiGlobalMomentum
from decentral.algorithms.rules.relay import Relay
from decentral.algorithms.rules.zeroth_order import ZerothOrder
from decentral.algorithms.schedules import Adaptive, ConsensusControl
from decentral.config.options import call_chosen
from decentral.config.types import StepsOrShare
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.comm import Averaging
from decentral.core.schedules import Every
from decentral.network.codecs.compression import COMPRESSORS, WIRE
from decentral.training.interfaces import Outer
from decentral.utils.numbers import Count, Fraction, NonNegative, Positive, PositiveInt, Share


def gossip_sgd(ddp_recipe: bool | None = None, ddp_warmup: StepsOrShare | None = None) -> Algorithm:
    """Each worker averages its model with its neighbours at every step.

    Take it when an all-reduce is slow but messages to a few neighbours are cheap.
    """
    method = replace(gossip(AdaptThenCombine()), source="Lian et al. 2017, arXiv 1705.09056")
    return with_ddp_recipe(method, ddp_recipe, ddp_warmup)


def gossip_pga(
    period: PositiveInt, ddp_recipe: bool | None = None, ddp_warmup: StepsOrShare | None = None
) -> Algorithm:
    """Gossip with a global average every `period` steps.

    Take it when gossip alone lets the models drift apart, as on large sparse topologies.
    """
    return with_ddp_recipe(gossip(AdaptThenCombine(), Every(period)), ddp_recipe, ddp_warmup)


def gossip_aga(
    initial_period: PositiveInt = 4,
    warmup: Count = 100,
    max_period: PositiveInt | None = None,
    ddp_recipe: bool | None = None,
    ddp_warmup: StepsOrShare | None = None,
) -> Algorithm:
    """Gossip-PGA whose period grows as the loss falls, after the first `warmup` steps.

    Take it when you do not know which period to choose.
    """
    method = gossip(AdaptThenCombine(), Adaptive(initial_period, warmup, max_period))
    return with_ddp_recipe(method, ddp_recipe, ddp_warmup)


def consensus_control(fraction: Positive = 1.0, every: PositiveInt = 4) -> Algorithm:
    """Gossip with a global average whenever the models have drifted too far apart.

    Take it when a fixed period would average too often or too rarely.
    """
    algorithm = gossip(AdaptThenCombine(), ConsensusControl(fraction, every))
    return replace(algorithm, source="Kong et al. 2021, arXiv 2102.04828")


def gossip_cta() -> Algorithm:
    """Gossip that averages before the local step, so communication overlaps with computation.

    Take it when an exchange takes about as long as a gradient.
    """
    return gossip(CombineThenAdapt())


def gradient_tracking() -> Algorithm:
    """Gossip in which each worker steps along an estimate of the mean gradient of all workers.

    Take it when workers have different data and you can afford to send twice as much.
    """
    return gossip(GradientTracking())


def gt_pga(period: PositiveInt) -> Algorithm:
    """Gradient tracking with a global average every `period` steps.

    Take it when workers have different data and the topology is sparse.
    """
    algorithm = gossip(GradientTracking(), Every(period))
    return replace(algorithm, source="Feng and Jiang 2024, arXiv 2403.11293")


def d2() -> Algorithm:
    """Gossip that corrects the bias caused by differences between the workers' data.

    Take it when workers have different data and the topology does not change.
    """
    return gossip(D2())


def extra() -> Algorithm:
    """Like d2, but based on gossip_cta, so communication overlaps with computation.

    Take it instead of d2 when an exchange takes about as long as a gradient.
    """
    return gossip(Extra())


def qg_dsgdm(beta: Fraction = 0.9, mu: Fraction = 0.9) -> Algorithm:
    """Gossip whose momentum follows the averaged model, not the worker's own gradients.

    Take it instead of ordinary momentum when workers have different data.
    """
    return gossip(QuasiGlobalMomentum(beta, mu))


def momentum_tracking(beta: Fraction = 0.9) -> Algorithm:
    """Gradient tracking with a momentum that is not biased by differences between workers' data.

    Take it instead of qg_dsgdm when you can afford to send twice as much.
    """
    return gossip(MomentumTracking(beta))


def gut(mu: Fraction = 0.9) -> Algorithm:
    """Gossip in which each worker corrects its gradient by the movement of the averaged model.

    Take it instead of gradient tracking when workers must not send more than with gossip.
    """
    return gossip(GlobalUpdateTracking(mu))


def qg_gutm(beta: Fraction = 0.9, mu: Fraction = 0.06) -> Algorithm:
    """GUT with momentum.

    Take it instead of qg_dsgdm when workers have very different data. `mu` must be below 1 -
    `beta`.
    """
    return gossip(QuasiGlobalUpdateTracking(beta, mu))


def dpa(
    steps: PositiveInt,
    beta: Fraction = 0.9,
    mu: Fraction = 0.2,
    a: Share = 0.005,
    a_last: Share = 0.0001,
    b: Share = 0.3,
    b_last: Share = 0.1,
    b_steps: PositiveInt | None = None,
) -> Algorithm:
    """Workers train a fast model with a high learning rate, and the result is its moving average.

    Take it when workers have very different data and few neighbours. Set `steps` to the length of
    the run. `a` decays to `a_last` over `steps` steps, and `b` to `b_last` over `b_steps`, by
    default 30% of `steps`. The average moves slowly, so the method does worse in short runs.
    """
    return gossip(PrimalAveraging(steps, beta, mu, (a, a_last), (b, b_last), b_steps))


def dpa_1g(
    steps: PositiveInt,
    pause: Annotated[int, Field(gt=1)] = 5,
    beta: Fraction = 0.9,
    mu: Fraction = 0.2,
    a: Share = 0.005,
    a_last: Share = 0.0001,
    b: Share = 0.3,
    b_last: Share = 0.1,
    b_steps: PositiveInt | None = None,
) -> Algorithm:
    """DPA that sends only as much as gossip.

    Take it instead of dpa when the network is the bottleneck. At every `pause`-th step, the workers
    exchange their moving averages and compute no gradient.
    """
    return gossip(PrimalAveraging(steps, beta, mu, (a, a_last), (b, b_last), b_steps, pause))


def decentlam(beta: Fraction = 0.9) -> Algorithm:
    """Gossip with a momentum that does not amplify the bias from different data.

    Take it instead of ordinary momentum when batches are large.
    """
    return gossip(DecentLaM(beta))


def sgp() -> Algorithm:
    """Gossip on directed graphs (push-sum).

    Take it when some links carry messages in only one direction.
    """
    return gossip(PushSum())


def relay_sgd() -> Algorithm:
    """Workers pass sums of models along a tree, so that each model reaches every worker.

    Take it when workers have different data and the network is a chain or a tree.
    """
    return gossip(Relay())


def noloco(
    period: PositiveInt = 50,
    lr: Positive = 0.7,
    momentum: Fraction = 0.5,
    fragments: PositiveInt = 1,
    delay: Count = 0,
    keep: Fraction | None = None,
    wire: dict[str, Any] | None = None,
) -> Algorithm:
    """Workers train alone, and every `period` steps take an outer step with a neighbour.

    Take it when all-reduces are too slow even for DiLoCo, with the topology random_matchings. The
    default `keep` is 0.5 with a `delay`, and otherwise 0.
    """
    outer = diloco_step(lr, momentum, nesterov=False)
    outer.equation = "m <- beta m + lr (W theta - phi);  phi <- phi + m;  theta <- phi"
    source = "Kolehmainen et al. 2025, arXiv 2506.10911"
    return _between_neighbours(outer, (lr, momentum), period, fragments, delay, keep, wire, source)


def gasloc(
    period: PositiveInt = 50,
    lr: Positive = 1.0,
    momentum: Fraction = 0.3,
    fragments: PositiveInt = 1,
    delay: Count = 0,
    keep: Fraction | None = None,
    wire: dict[str, Any] | None = None,
) -> Algorithm:
    """Like noloco, with a momentum that spreads updates faster through the topology.

    Take it when workers must keep the same few neighbours. The default `keep` is 0.5 with a
    `delay`, and otherwise 0.
    """
    outer = GASLoC(lr, momentum)
    source = "Cagnasso et al. 2026, arXiv 2606.11081"
    return _between_neighbours(outer, (1.0, momentum), period, fragments, delay, keep, wire, source)


def _between_neighbours(
    outer: Outer,
    mixing: tuple[float, float],
    period: int,
    fragments: int,
    delay: int,
    keep: float | None,
    wire: dict[str, Any] | None,
    source: str,
) -> Algorithm:
    """Build a method in which workers take outer steps with their neighbours, as in NoLoCo.

    `mixing` is the (learning rate, momentum) that `outer` applies to the neighbours' average. It is
    only used to check that the workers reach consensus. `wire` is the config of the codec, and
    `source` cites the paper. The other arguments are passed to `OuterSteps`.
    """
    keep = default_keep(delay) if keep is None else keep
    codec = None if wire is None else call_chosen(WIRE, wire, "algorithm.wire", "wire")
    rule = OuterSteps(outer, period, fragments, delay, keep, codec, neighbours=True)
    rule.mixing_momentum = (*mixing, keep)
    return replace(gossip(rule), gossip_period=period // fragments, source=source)


def ad_psgd(exchanges: Positive = 1.0) -> Algorithm:
    """Pairs of neighbours average their models while they compute, and no worker waits.

    Take it when some workers are slower than others.
    """
    return gossip(ADPSGD(exchanges))


def a2cid2(
    exchanges: Positive = 1.0, eta: Positive | None = None, alpha: Positive | None = None
) -> Algorithm:
    """AD-PSGD with a momentum that speeds up consensus.

    Take it instead of AD-PSGD when the topology is sparse, such as a ring.
    """
    return gossip(A2CiD2(exchanges, eta, alpha))


def choco_sgd(compression: dict[str, Any], consensus_step: Positive) -> Algorithm:
    """Workers send their neighbours only compressed changes of their models.

    Take it when bandwidth is the bottleneck.
    """
    codec = call_chosen(COMPRESSORS, compression, "algorithm.compression", "compressor")
    return gossip(Choco(codec, consensus_step))


def zo_sgd(directions: PositiveInt = 10, mu: Positive = 1e-3) -> Algorithm:
    """Workers estimate the gradient from differences of losses, and send a few numbers per step.

    Take it when the model has no gradient, or almost nothing can be sent.
    """
    return Algorithm(ZerothOrder(directions, mu), Averaging.NOBODY)


def cbo(
    alpha: Positive = 30.0,
    drift: Positive = 1.0,
    noise: NonNegative = 1.0,
    anisotropic: bool = True,
    spread: NonNegative = 1.0,
    neighbours: bool = False,
) -> Algorithm:
    """Workers search at random, and drift towards the models with the lowest losses.

    Take it for models with few parameters and losses with many minima.
    """
    rule = ConsensusBased(alpha, drift, noise, anisotropic, spread, neighbours)
    return Algorithm(rule, Averaging.NEIGHBOURS if neighbours else Averaging.NOBODY)
