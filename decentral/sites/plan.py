"""A method with outer steps, as sites take them."""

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
    """The method, for one model.

    places: where each fragment is in the flat model.
    keep: the share of theta that stays in an outer step. decay: of the error feedback.
    """

    outer: Outer
    period: int
    places: list[slice]
    keep: float = 0.0
    wire: Compressor | None = None
    decay: float = 1.0
    clips: Clipping | None = None

    def turns(self) -> list["Turn"]:
        """The turn of each fragment at the start of a run."""
        every = self.period // len(self.places)
        return [Turn(self.period - (n + 1) * every) for n in range(len(self.places))]

    def message_size(self, like: Tensor) -> int:
        """Bytes of the message for a pseudo-gradient like this."""
        return like.nbytes if self.wire is None else self.wire.size(like)


def plan_of(
    algorithm: Algorithm, layout: Layout, matrices: Sequence[tuple[slice, torch.Size]]
) -> Plan:
    """The plan for a model with this flat layout and these hidden matrices. The method has passed
    `site_errors`."""
    rule, limit = algorithm.rule, algorithm.clip_changes
    clips = None if limit is None else Clipping(limit, layout)
    period = rule.period or algorithm.schedule.period
    assert period is not None, "checked before"
    sizes = layout.sizes(0, layout.size)
    if isinstance(rule, OuterSteps):
        places = cut_between_tensors(sizes, rule.fragments)
        return Plan(rule.outer, period, places, rule.keep, rule.wire, rule.decay, clips)
    outer = (algorithm.outer or diloco(lr=1.0, momentum=0.0)).for_matrices(matrices)
    return Plan(outer, period, cut_between_tensors(sizes, 1), clips=clips)


@dataclass
class Turn:
    """When a site sends a fragment of the model, and when it waits for the round.

    steps: since it was last sent.
    """

    steps: int
    is_sent: bool = False

    def is_due(self, period: int, others_are_ready: bool) -> bool:
        return not self.is_sent and (self.steps >= period or others_are_ready)

    def must_wait(self, delay: int | None) -> bool:
        return self.is_sent and delay is not None and self.steps >= delay
