"""The loop over the steps of a replica: all that happens before and after its step rule.

Engines run whole segments, and a training loop of the user's own runs one step at a time.
"""

from typing import TYPE_CHECKING, NamedTuple

import torch

from decentral.errors import UserError
from decentral.training.measurements import CHECK_EVERY, per_worker
from decentral.training.segment import Averaging, Report, Segment

if TYPE_CHECKING:
    from decentral.training.replica import Replica

REBOUND = (
    "a step rule must change replica.x in place, and this one gives it another tensor; write"
    " replica.x.copy_(new), and clone what you need of the old value before"
)


class Periods(NamedTuple):
    """How often workers average between two global averages.

    gossip: neighbours average in every so many steps.
    group: groups average in every so many steps; None if there are no groups.
    """

    gossip: int = 1
    group: int | None = None

    def averaging_at(self, step: int, segment: Segment) -> Averaging:
        """With whom to average at a step of `segment`."""
        if step == segment.stop - 1 and segment.global_average:
            return Averaging.EVERYONE
        if self.group is not None and (step + 1) % self.group == 0:
            return Averaging.GROUP
        if segment.between is Averaging.NEIGHBOURS and (step + 1) % self.gossip:
            return Averaging.NOBODY
        return segment.between


def run_segment(replica: "Replica", segment: Segment) -> Report:
    """Run the steps of `segment`. Stops after a step in which an exchange failed."""
    passes, comm = replica.passes, replica.comm
    passes.measured.reset()
    passes.load = segment.load
    if segment.batches is not None:
        passes.gradient.batches = segment.batches
    lr, stop = replica.lr, segment.start
    failed_before = comm.failure is not None
    with torch.no_grad():
        for step in range(segment.start, segment.stop):
            lr, stop = replica.lr, step + 1
            run_step(replica, segment, step)
            if (stop - segment.start) % CHECK_EVERY == 0:
                passes.measured.check_losses()
            if not failed_before and comm.has_failed(step):
                break
        if segment.start == segment.stop:
            _complete_step(replica, segment)
    return passes.measured.report(
        stop=stop,
        variance=per_worker(passes.gradient.variance if segment.measure else None),
        bytes_sent=comm.bytes_sent,
        events=comm.take_events(),
        lr=lr,
        next_lr=replica.lr,
    )


def run_step(replica: "Replica", segment: Segment, step: int) -> None:
    """Run one step of `segment`."""
    _prepare_step(replica, segment, step)
    passes, x, last = replica.passes, replica.x, step == segment.stop - 1
    if segment.measure:
        passes.gradient.measures = last
    passes.has_loss, memory = False, x.data_ptr()
    replica.rule.step(replica)
    if x.data_ptr() != memory:
        raise UserError(REBOUND, "algorithm")
    if not passes.has_loss:
        passes.measured.repeat_losses()
    if passes.measured.deviation is None:  # the rule has not averaged in this step
        replica.record(x)
    replica.repair(replica)
    if last and segment.global_average:
        replica.set_anchor()
    if replica.scheduler is not None:
        replica.scheduler.step()


def start_average_early(replica: "Replica", segment: Segment) -> None:
    """Start the average of the next step, the only one of `segment`, before its gradient.

    The rule gets this average from `start_average`. x may change in between.
    """
    _prepare_step(replica, segment, segment.start)
    replica.send_copy()


def _prepare_step(replica: "Replica", segment: Segment, step: int) -> None:
    replica.step, replica.averaging = step, replica.periods.averaging_at(step, segment)
    replica.passes.prepare(segment, step, replica.activity())


def _complete_step(replica: "Replica", segment: Segment) -> None:
    """Take the records and the global average of a step that was cut short.

    Some workers may have finished this average, so the state of the rule is averaged too.
    """
    replica.step = segment.stop - 1  # workers may have been cut short at different steps
    replica.passes.measured.choose(segment, last=True)
    replica.record(replica.x)
    if segment.global_average:
        replica.mean_(replica.x)
        replica.average_buffers(replica.mean_)
        for tensor in replica.state.values():
            replica.mean_(tensor)
        replica.set_anchor()
