"""The training methods. Each is a preset of a step rule, an averaging schedule and optional parts.

A step rule is a class in rules/. It is written against a `Replica`, so the same code runs on
stacked workers in the simulator and on one worker of a cluster. Built-in rules are stateless: they
keep their tensors in `replica.state`.
"""

import inspect
from collections.abc import Callable
from typing import Any

from decentral.algorithms import with_everyone, with_neighbours
from decentral.algorithms.algorithm import Algorithm
from decentral.algorithms.outer import OUTER
from decentral.algorithms.schedules import (
    Adaptive,
    AtRandom,
    ConsensusControl,
    Hierarchical,
    PostLocal,
    QuadraticRule,
)
from decentral.core.comm import Averaging
from decentral.core.rule import RuleState, StepRule
from decentral.core.schedules import Every, Never, Schedule
from decentral.network.codecs.compression import COMPRESSORS
from decentral.training.asynchronous import AsynchronousRule
from decentral.utils.signatures import signature

__all__ = [
    "COMPRESSORS",
    "OUTER",
    "PRESETS",
    "SCHEDULES",
    "Algorithm",
    "AsynchronousRule",
    "Averaging",
    "RuleState",
    "StepRule",
    "describe",
    "typical",
]


PRESETS: dict[str, Callable[..., Algorithm]] = {
    make.__name__: make
    for make in (
        with_everyone.parallel_sgd,
        with_everyone.local_sgd,
        with_everyone.post_local_sgd,
        with_everyone.qsr,
        with_everyone.hierarchical_sgd,
        with_everyone.scaffold,
        with_everyone.proxskip,
        with_everyone.fedprox,
        with_everyone.slowmo,
        with_everyone.diloco,
        with_everyone.streaming_diloco,
        with_everyone.sparseloco,
        with_everyone.isoloco,
        with_neighbours.gossip_sgd,
        with_neighbours.gossip_pga,
        with_neighbours.gossip_aga,
        with_neighbours.consensus_control,
        with_neighbours.gossip_cta,
        with_neighbours.gradient_tracking,
        with_neighbours.gt_pga,
        with_neighbours.d2,
        with_neighbours.extra,
        with_neighbours.qg_dsgdm,
        with_neighbours.momentum_tracking,
        with_neighbours.gut,
        with_neighbours.qg_gutm,
        with_neighbours.dpa,
        with_neighbours.dpa_1g,
        with_neighbours.decentlam,
        with_neighbours.sgp,
        with_neighbours.relay_sgd,
        with_neighbours.noloco,
        with_neighbours.gasloc,
        with_neighbours.choco_sgd,
        with_neighbours.zo_sgd,
        with_neighbours.cbo,
        with_neighbours.ad_psgd,
        with_neighbours.a2cid2,
    )
}

SCHEDULES: dict[str, Callable[..., Schedule]] = {
    "never": Never,
    "every": Every,
    "random": AtRandom,
    "post_local": PostLocal,
    "adaptive": Adaptive,
    "qsr": QuadraticRule,
    "hierarchical": Hierarchical,
    "consensus_control": ConsensusControl,
}

# Example values of required options, for describing or trying out a method or one of its parts.
_TYPICAL: dict[str, Any] = {
    "period": 8,
    "probability": 0.125,
    "group_period": 2,
    "groups": 2,
    "base_period": 4,
    "alpha": 0.0175,
    "compression": {"name": "top_k", "fraction": 0.1},
    "consensus_step": 0.4,
    "steps": 1000,
}


def typical(make: Callable[..., Any]) -> dict[str, Any]:
    """Return example values for the required options of a preset, schedule or codec `make`."""
    parameters = signature(make).parameters.values()
    return {p.name: _TYPICAL[p.name] for p in parameters if p.default is p.empty}


def describe() -> list[dict[str, str]]:
    """Return the table of methods that `decentral methods` shows.

    Returns:
        One row per preset, with the keys `name`, `summary`, `options`, `equation`, `source`,
        `sends` (floats sent per step), `requires` (the condition on the mixing matrix W) and
        `holds` (floats kept between steps, besides parameters, gradient and optimizer state).
    """
    rows = []
    for name, preset in PRESETS.items():
        parameters = signature(preset).parameters.values()
        algorithm = preset(**typical(preset))
        rule = algorithm.rule
        averages = algorithm.schedule.averages
        state_tensors = len((algorithm.outer or rule.keeps).remembers)
        sends = [rule.sends] if algorithm.needs_topology or not averages else []
        if algorithm.schedule.groups is not None:
            sends.append("all-reduce of D within a group")
        if averages:
            floats = rule.sends.removesuffix(" to each neighbour")
            sends.append(f"all-reduce of {floats} at a global average")
        rows.append(
            {
                "name": name,
                "summary": inspect.getdoc(preset) or "",
                "options": ", ".join(
                    p.name if p.default is p.empty else f"{p.name}={p.default}" for p in parameters
                ),
                "equation": _equation(algorithm),
                "source": algorithm.source or rule.source,
                "sends": "; ".join(sends),
                "requires": (rule.requires or "nothing") if algorithm.needs_topology else "nothing",
                "holds": rule.keeps.holds
                or {0: "nothing", 1: "D"}.get(state_tensors, f"{state_tensors} D"),
            }
        )
    return rows


def _equation(algorithm: Algorithm) -> str:
    rule = algorithm.rule
    if not (rule.plain_average and algorithm.schedule.averages):
        return rule.equation
    step = rule.equation if algorithm.needs_topology else "x <- x - gamma g(x)"
    after = algorithm.outer.equation if algorithm.outer is not None else "x <- xbar"
    return f"{step};  at a global average xbar: {after}"


def has_ddp_recipe(name: str) -> bool:
    """Return whether the built-in method `name` has the option `ddp_recipe`."""
    return name in PRESETS and "ddp_recipe" in signature(PRESETS[name]).parameters
