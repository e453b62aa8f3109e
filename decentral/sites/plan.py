"""The settings of a method with outer steps, in the form that sites use."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from decentral.algorithms import Algorithm
from decentral.algorithms.fragments import cut_between_tensors
from decentral.algorithms.outer import diloco
from decentral.algorithms.rules.outer_steps import OuterSteps
from decentral.training.clipping import Clipping
from decentral.training.flat_model import Layout
from decentral.training.interfaces import Compressor, Outer


class Plan(NamedTuple):
    """The settings of a method for one specific model.

    Attributes:
        outer: The outer optimizer.
        period: The local steps between two rounds of a fragment.
        places: The slice of the flat model for each fragment.
        keep: The fraction of the local model that is kept in an outer step.
        wire: The codec for pseudo-gradients, or None.
        decay: The decay factor of the error feedback.
        clips: The clipping of pseudo-gradients, or None.
    """

    outer: Outer
    period: int
    places: list[slice]
    keep: float = 0.0
    wire: Compressor | None = None
    decay: float = 1.0
    clips: Clipping | None = None

    def turns(self) -> list["Turn"]:
        """Return the initial `Turn` of each fragment, staggered evenly over the period."""
        every = self.period // len(self.places)
        return [Turn(self.period - (n + 1) * every) for n in range(len(self.places))]

    def message_size(self, like: Tensor) -> int:
        """Return the bytes of the message for a pseudo-gradient shaped as `like`."""
        return like.nbytes if self.wire is None else self.wire.size(like)


def plan_of(
    algorithm: Algorithm, layout: Layout, matrices: Sequence[tuple[slice, torch.Size]]
) -> Plan:
    """Return the `Plan` of `algorithm` for a model with this `layout` and these hidden `matrices`.

    The algorithm must have passed `site_errors`.
    """
    rule, limit = algorithm.rule, algorithm.clip_changes
    clips = None if limit is None else Clipping(limit, layout)
    period = rule.period or algorithm.schedule.period
    assert period is not None, "`site_errors` requires a period"
    sizes = layout.sizes(0, layout.size)
    if isinstance(rule, OuterSteps):
        places = cut_between_tensors(sizes, rule.fragments)
        return Plan(rule.outer, period, places, rule.keep, rule.wire, rule.decay, clips)
    outer = (algorithm.outer or diloco(lr=1.0, momentum=0.0)).for_matrices(matrices)
    return Plan(outer, period, cut_between_tensors(sizes, 1), clips=clips)


@dataclass
class Turn:
    """Tracks when a site sends a fragment of the model, and when it must wait for the round.

    Attributes:
        steps: The local steps since the fragment was last sent.
        is_sent: Whether the fragment has been sent and its round has not yet arrived.
    """

    steps: int
    is_sent: bool = False

    def is_due(self, period: int, others_are_ready: bool) -> bool:
        """Return whether to send the fragment: after `period` steps, or once other sites wait."""
        return not self.is_sent and (self.steps >= period or others_are_ready)

    def must_wait(self, delay: int | None) -> bool:
        """Return whether the site has trained `delay` steps since sending and must now wait."""
        return self.is_sent and delay is not None and self.steps >= delay
