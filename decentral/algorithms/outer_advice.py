"""The default settings of outer steps, which depend on the number of rounds and workers.

The settings of DiLoCo's paper move the model up to lr / (1 - momentum) = 7 times as far as the
workers did. That overshoots with the inner learning rate of DDP.
benchmarks/methods/outer_settings.py has the measurements, which cover only `diloco`.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from decentral.algorithms.algorithm import Algorithm
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.config.defaults import outer_options

PERIODS = {"diloco": 500, "isoloco": 30, "streaming_diloco": 100}  # the defaults


class OuterSettings(NamedTuple):
    """The learning rate and the Nesterov momentum of DiLoCo's outer optimizer."""

    lr: float
    momentum: float


def outer_settings(rounds: float | None, workers: int) -> OuterSettings:
    """Return the recommended outer learning rate and momentum for a DiLoCo run.

    `rounds` is None if unknown. With many workers and rounds the momentum is higher, because
    averaging over more workers shrinks the mean update. The thresholds lie between the measured
    cases: 2 and 8 workers, and 10, 30, 100 and 300 rounds.
    """
    if workers <= 4 or (rounds is not None and rounds < 20):
        return OuterSettings(0.7, 0.5)
    return OuterSettings(0.7, 0.7 if rounds is None or rounds < 60 else 0.8)


def default_keep(delay: int) -> float:
    """Return the default share of the local model that an outer step keeps.

    With a `delay`, 0 would discard the steps that workers take during the exchange.
    """
    return 0.5 if delay else 0.0


def method_defaults(
    name: str, options: Mapping[str, Any], steps: int | None, workers: int
) -> dict[str, Any]:
    """Return the settings of outer steps that the `options` of the method `name` omit.

    `steps` is the length of the run, or None if it is unknown.
    """
    period = options.get("period", PERIODS.get(name))
    is_valid = isinstance(period, int) and period > 0  # the options are validated later
    rounds = steps / period if steps and is_valid and "schedule" not in options else None
    momentum = outer_settings(rounds, workers).momentum
    if name == "streaming_diloco" and options.get("keep") != 0:
        momentum = 0.9  # `keep` damps the outer step, and less momentum was worse on a small GPT
    return outer_options(name, options, momentum, default_keep(options.get("delay", 0)))


def discarded_steps(algorithm: Algorithm) -> str | None:
    """Return a warning if a delayed outer step overwrites the steps taken meanwhile, or None."""
    rule = algorithm.rule
    if not isinstance(rule, OuterSteps) or not rule.delay or rule.keep:
        return None
    return (
        f"with delay={rule.delay} and keep=0, {algorithm.name} discards the steps that workers take"
        f" during an exchange, {rule.delay} of every {rule.period}; set keep=0.5, or delay=0"
    )
