"""Decides which messages leave during the backward pass.

The workers, the simulated clock and the printed reason all follow one `SendingPlan`.
"""

import sys
from dataclasses import replace
from typing import Literal

from decentral.algorithms import has_ddp_recipe
from decentral.algorithms.algorithm import Algorithm
from decentral.config.schema import Config
from decentral.core.comm import Averaging
from decentral.core.rule import Rule
from decentral.core.schedules import Schedule
from decentral.training.optim.optimizers import needs_whole_parameters

LEAVE_LATE = "messages leave only after the backward pass, because {}"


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


class SendingPlan:
    """How the workers of a run send their averages.

    In the methods, `is_distant` says whether the latency between workers is so high that gloo would
    use several connections.

    Args:
        config: The run's config.
        algorithm: Its method.
        buckets: The number of gradient buckets of the model, or None if that is not yet known.

    Attributes:
        sends_models: Whether `StepSender` can average the models, early or not. It has no
            weights, overlap, wire or clipping of changes.
    """

    def __init__(self, config: Config, algorithm: Algorithm, buckets: int | None = None):
        self._config = config
        self._algorithm = algorithm
        self._buckets = buckets
        has_weights = config.weighting == "samples" and algorithm.takes_weights
        extras = algorithm.overlap, algorithm.wire, algorithm.clip_changes
        self.sends_models = not (has_weights or config.has_rounds or any(extras))
        self._steps = {is_distant: self._early_steps(is_distant) for is_distant in (False, True)}

    @property
    def may_send_early(self) -> bool:
        """Whether any step sends early, if the workers are near each other."""
        return bool(self._steps[False])

    def sends_early(self, step: int, averaging: Averaging, is_distant: bool) -> bool:
        """Return whether the message of `step` leaves bucket by bucket."""
        return step in self._steps[is_distant] and averaging is not Averaging.GROUP

    def why_not_early(self, is_distant: bool = False) -> str | None:
        """Return why messages after any warm-up leave after the backward pass, or else None."""
        return self._obstacle(self._algorithm, is_distant)

    def _early_steps(self, is_distant: bool) -> range:
        warmup = self._algorithm.warmup_steps(self._config.steps)
        start = warmup if self._obstacle(self._algorithm.warmup_method, is_distant) else 0
        stop = warmup if self._obstacle(self._algorithm, is_distant) else sys.maxsize
        return range(start, stop)

    def _obstacle(self, algorithm: Algorithm, is_distant: bool) -> str | None:
        if (reason := why_not_early(self._config, algorithm)) is not None:
            return reason
        if self._buckets is not None and self._buckets < 2:
            return "the model has only one gradient bucket"
        if is_distant and self._config.ray.peer_backend == "gloo":
            return "distant workers split each message among several connections"
        return None


def recipe_sends_early(config: Config, algorithm: Algorithm) -> bool:
    """Return whether only the clipping delays messages, and `ddp_recipe` would remove that."""
    if not has_ddp_recipe(algorithm.name) or why_not_early(config, algorithm) is None:
        return False
    return why_not_early(config, replace(algorithm, ddp_warmup=0)) is None


def why_not_early(config: Config, algorithm: Algorithm) -> str | None:
    """Return the setting that delays messages after any warm-up, for any model and network."""
    ray, message = config.ray, early_message(algorithm.rule)
    sends_models = message == "model"
    has_own_optimizer = any(each.is_own for each in config.optimizer.each.values())
    clips_own = config.gradient.clip_before_average or message != "gradient"
    clips_whole = config.gradient.clip_norm and clips_own and algorithm.ddp_warmup is None
    whole = sends_models and " and ".join(needs_whole_parameters(config.optimizer).values())
    watches_gradient = type(algorithm.schedule).next_watch is not Schedule.next_watch
    obstacles = {
        "ray.send_early is false": not ray.send_early,
        "algorithm.overlap sends during the next step": algorithm.overlap,
        "algorithm.wire encodes whole messages": algorithm.wire,
        f"{algorithm.name} has its own step rule": message is None,
        "gradient.clip_norm needs the whole gradient": clips_whole,
        "loss scaling needs the whole gradient": config.gradient.autocast == "float16",
        "norm_test needs the whole gradient": config.norm_test,
        "consensus control needs the whole gradient": watches_gradient,
        "algorithm.clip_changes compares whole models": algorithm.clip_changes,
        "a custom optimizer takes its step in one call": sends_models and has_own_optimizer,
        f"{whole} needs whole parameters": whole,
        "weighting=samples scales whole models": config.weighting == "samples",
        "workers may skip steps": config.has_rounds or config.pace == "by_speed",
        "FSDP reduces the gradient (see ray.fsdp)": ray.uses_fsdp,
        "ray.compile computes all gradients in one operation": ray.compile,
    }
    return next((reason for reason, applies in obstacles.items() if applies), None)
