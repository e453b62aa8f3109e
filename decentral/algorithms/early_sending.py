"""Decides whether a run sends during the backward pass. Workers and the simulated clock agree."""

import sys
from dataclasses import replace
from typing import Literal

from decentral.algorithms import has_ddp_recipe
from decentral.algorithms.algorithm import Algorithm
from decentral.config.schema import Config
from decentral.training.optim.optimizers import needs_whole_parameters
from decentral.training.rule import Rule


def early_message(rule: Rule) -> Literal["model", "gradient"] | None:
    """Return the `early_message` of `rule`, unless it has replaced what that describes."""
    if rule.custom_gossip is not None:
        return None
    if rule.early_message == "gradient" and not rule.averages_gradients:
        return None
    for owner in (rule, *type(rule).__mro__):
        defined = getattr(owner, "__dict__", {})
        if "early_message" in defined:
            return rule.early_message
        if "step" in defined or "average_gradient_" in defined:
            break
    return None


def early_steps(config: Config, algorithm: Algorithm) -> range:
    """Return the steps in which messages leave during the backward pass."""
    warmup = algorithm.warmup_steps(config.steps)
    start = warmup if why_not_early(config, algorithm.warmup_method) else 0
    stop = warmup if why_not_early(config, algorithm) else sys.maxsize
    return range(start, stop)


def recipe_sends_early(config: Config, algorithm: Algorithm) -> bool:
    """Return whether only the clipping delays messages, and `ddp_recipe` would remove that."""
    if not has_ddp_recipe(algorithm.name) or why_not_early(config, algorithm) is None:
        return False
    return why_not_early(config, replace(algorithm, ddp_warmup=0)) is None


def why_not_early(config: Config, algorithm: Algorithm) -> str | None:
    """Return why messages after any warm-up cannot leave in the backward pass, or else None."""
    ray, message = config.ray, early_message(algorithm.rule)
    sends_models = message == "model"
    optimizers = [each.name for each in config.optimizer.each.values() if sends_models]
    clips_own = config.gradient.clip_before_average or message != "gradient"
    clips_whole = config.gradient.clip_norm and clips_own and algorithm.ddp_warmup is None
    whole = sends_models and " and ".join(needs_whole_parameters(config.optimizer).values())
    obstacles = {
        "ray.send_early is false": not ray.send_early,
        "algorithm.overlap sends during the next step": algorithm.overlap,
        "algorithm.wire encodes whole messages": algorithm.wire,
        f"{algorithm.name} has its own step rule": message is None,
        "gradient.clip_norm needs the whole gradient": clips_whole,
        "loss scaling needs the whole gradient": config.gradient.autocast == "float16",
        "norm_test needs the whole gradient": config.norm_test,
        "consensus control needs the whole gradient": algorithm.schedule.needs_plain_average,
        "algorithm.clip_changes compares whole models": algorithm.clip_changes,
        "a custom optimizer takes its step in one call": any(":" in name for name in optimizers),
        f"{whole} needs whole parameters": whole,
        "weighting=samples scales whole models": config.weighting == "samples",
        "workers may skip steps": config.participation < 1 or config.pace == "by_speed",
        "FSDP reduces the gradient (see ray.fsdp)": ray.uses_fsdp,
        "ray.compile computes all gradients in one operation": ray.compile,
    }
    return next((reason for reason, applies in obstacles.items() if applies), None)
