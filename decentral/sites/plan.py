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
from decentral.core.layout import Layout
from decentral.network.codecs.encoding import Compressor
from decentral.training.clipping import Clipping
from decentral.training.interfaces import Outer


class RoundPlan(NamedTuple):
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

    def turns(self) -> list[Turn]:
        """Create a step counter for each model fragment, which determines when it is sent.

        The counters start at different values, so that the sends are spread evenly over the period.
        """
        every = self.period // len(self.places)
        return [Turn(self.period - (n + 1) * every) for n in range(len(self.places))]

    def message_size(self, like: Tensor) -> int:
        """Return the bytes of the message for a pseudo-gradient shaped as `like`."""
        return like.nbytes if self.wire is None else self.wire.size(like)


def round_plan_of(
    algorithm: Algorithm, layout: Layout, matrices: Sequence[tuple[slice, torch.Size]]
) -> RoundPlan:
    """Extract the settings that sites need from `algorithm`: outer optimizer, fragments, codec.

    `site_errors` must have found no error in `algorithm`. `matrices` holds the flat slice and the
    shape of each weight matrix of a hidden layer.
    """
    rule, limit = algorithm.rule, algorithm.clip_changes
    clips = None if limit is None else Clipping(limit, layout)
    period = rule.period or algorithm.schedule.period
    assert period is not None, "`site_errors` requires a period"
    sizes = layout.sizes(0, layout.size)
    if isinstance(rule, OuterSteps):
        places = cut_between_tensors(sizes, rule.fragments)
        return RoundPlan(rule.outer, period, places, rule.keep, rule.wire, rule.decay, clips)
    outer = (algorithm.outer or diloco(lr=1.0, momentum=0.0)).for_matrices(matrices)
    return RoundPlan(outer, period, cut_between_tensors(sizes, 1), clips=clips)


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
        """Return whether to send the model fragment now.

        It is due after `period` steps, or earlier if the round has its quorum (`others_are_ready`).
        It is never due while its previous contribution is in flight.
        """
        return not self.is_sent and (self.steps >= period or others_are_ready)

    def must_wait(self, delay: int | None) -> bool:
        """Return whether the site must pause training until the result of the round arrives.

        `delay` is the number of steps allowed after sending the fragment, or None for no limit.
        """
        return self.is_sent and delay is not None and self.steps >= delay
