"""Decides whether a run sends during the backward pass. Workers and the simulated clock agree."""

from decentral.algorithms.algorithm import Algorithm
from decentral.algorithms.rules.adapt_then_combine import AdaptThenCombine
from decentral.algorithms.rules.parallel import Parallel, QuantizedParallel
from decentral.codecs.quantization import Bits
from decentral.config.schema import Config
from decentral.optim.optimizers import needs_whole_parameters
from decentral.training.rule import StepRule


def why_not_early(config: Config, algorithm: Algorithm) -> str | None:
    """Return why messages cannot leave during the backward pass, or None if they can."""
    rule, ray = algorithm.rule, config.ray
    # A subclass inherits the declared properties, but its step may change x after the local step.
    step = _function_of(rule, "step")
    has_plain_mean = _function_of(rule, "average_gradient_") is StepRule.average_gradient_
    sends_models = step is AdaptThenCombine.step and rule.custom_gossip is None
    sends_gradients = step is Parallel.step and (has_plain_mean or bool(gradient_bits(rule)))
    optimizers = [each.name for each in config.optimizer.each.values() if sends_models]
    clips_mean = sends_gradients and rule.averages_gradients
    clips_own = config.gradient.clip_before_average or not clips_mean
    whole = sends_models and " and ".join(needs_whole_parameters(config.optimizer).values())
    obstacles = {
        "ray.send_early is false": not ray.send_early,
        "algorithm.overlap sends during the next step": algorithm.overlap,
        "algorithm.wire encodes whole messages": algorithm.wire,
        f"{algorithm.name} has its own step rule": not (sends_models or sends_gradients),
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


def gradient_bits(rule: object) -> Bits | None:
    """Return the bits of a rule that averages gradients as `QuantizedParallel` does, or None."""
    is_inherited = _function_of(rule, "average_gradient_") is QuantizedParallel.average_gradient_
    return rule.bits if isinstance(rule, QuantizedParallel) and is_inherited else None


def _function_of(rule: object, method: str) -> object:
    """Return the function that implements a method of `rule`, or None."""
    return getattr(getattr(rule, method, None), "__func__", None)
