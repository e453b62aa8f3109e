"""Decides whether a run sends during the backward pass. Workers and the simulated clock agree."""

from typing import Literal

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


def why_not_early(config: Config, algorithm: Algorithm) -> str | None:
    """Return why messages cannot leave during the backward pass, or None if they can."""
    ray, message = config.ray, early_message(algorithm.rule)
    sends_models = message == "model"
    optimizers = [each.name for each in config.optimizer.each.values() if sends_models]
    clips_own = config.gradient.clip_before_average or message != "gradient"
    whole = sends_models and " and ".join(needs_whole_parameters(config.optimizer).values())
    obstacles = {
        "ray.send_early is false": not ray.send_early,
        "algorithm.overlap sends during the next step": algorithm.overlap,
        "algorithm.wire encodes whole messages": algorithm.wire,
        f"{algorithm.name} has its own step rule": message is None,
        "gradient.clip_norm needs the whole gradient": config.gradient.clip_norm and clips_own,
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
