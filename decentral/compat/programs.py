"""Keeps programs working that were written for an earlier release."""

import copy
from argparse import ArgumentParser
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any


def old_title(title: str, column: str) -> str:
    """Return the former title of `column` in figures, which `--label` still accepts."""
    if title == "workers' loss on their own batches":
        return "training loss"
    suffix = next((s for s in (", before averaging", ", best model") if title.endswith(s)), "")
    name = column.removesuffix("_before_average").removeprefix("best_")
    return name.replace("_", " ") + suffix


def arguments(given: Sequence[str]) -> list[str]:
    """Return the command-line arguments with `run --engine sim` rewritten to `run engine=sim`."""
    if given[:1] != ["run"]:
        return [*given]
    parser = ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--engine")
    known, words = parser.parse_known_args(given)
    return words if known.engine is None else [*words, f"engine={known.engine}"]


def make_step_rule(rule: Any, base: type) -> None:
    """Make a user's step rule an instance of `base`, by changing its class in place.

    Earlier releases did not require this base class. Objects without a `step` attribute are
    unchanged.
    """
    rule_class = type(rule)
    if hasattr(rule, "step") and not isinstance(rule, base):
        texts = {name: "" for name in ("equation", "source", "sends") if not hasattr(rule, name)}
        object.__setattr__(rule, "__class__", type(rule_class.__name__, (rule_class, base), texts))


def given_replica(average: Any, replica: Any) -> Any:
    """Let the methods of a user's `custom_gossip` get the replica itself, as in version 0.5."""
    if type(average).__module__.startswith("decentral."):
        return average

    def exchange(_: Any, messages: list[Any]) -> Any:
        stages = average.exchange(replica, messages)
        for name in {"start", "reduce"} & {*dir(average)}:
            setattr(stages, name, partial(getattr(average, name), replica))
        return stages

    bound = copy.copy(average)
    bound.encode, bound.exchange = lambda _: average.encode(replica), exchange
    bound.apply = lambda _, *results: average.apply(replica, *results)
    return bound


def steps_of(experiment: Any) -> int:
    """Return the run's number of steps as an int that also has the attributes of `experiment`.

    The result is passed to `Watcher.begin`. Current watchers expect the number of steps there,
    whereas watchers written for earlier releases expect the experiment.
    """

    class Steps(int):
        pass

    steps = Steps(experiment.config.steps)
    vars(steps).update(vars(experiment))
    return steps


def showing_wait(watcher: Any, activity: str) -> AbstractContextManager[Any]:
    """Call `watcher.showing_wait`, or show nothing for older watchers that lack the method."""
    return getattr(watcher, "showing_wait", nullcontext)(activity)


def resize(watcher: Any, steps: int) -> None:
    """Call `watcher.resize`, unless it is an older watcher that lacks the method."""
    if hasattr(watcher, "resize"):
        watcher.resize(steps)


def evaluate_of(watcher: Any) -> Callable[[], None]:
    """Return `watcher.evaluate`, or a no-op for older watchers that lack the method."""
    return getattr(watcher, "evaluate", lambda: None)


def step_cost_s(
    d: int, degree: int, n: int, theta: float, alpha: float, period: int | None
) -> dict[str, float]:
    """Return the costs of a step after Chen et al. 2021, section 3. Only the clock predicts time.

    The model has `d` scalars, each of which takes `theta` seconds; `alpha` is the latency.
    """
    all_reduce = 2 * (n - 1) * (theta * d / n + alpha)
    gossip = degree * theta * d + alpha if degree else 0.0
    share = 0.0 if period is None else 1 / period
    return {
        "parallel_sgd": all_reduce,
        "gossip_sgd": gossip,
        "local_sgd": share * all_reduce,
        "gossip_pga": (1 - share) * gossip + share * all_reduce,
    }
