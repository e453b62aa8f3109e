"""The loop behind `AveragingOptimizer.batches`.

The run assigns the site's batches, sets its learning rate, and ends its training.
"""

from collections.abc import Iterator
from typing import Any

from decentral.errors import UserError
from decentral.wrapper.core.loaders import MAX_IDLE_BATCHES, Data, Source, epoch_order
from decentral.wrapper.core.mean import Mean
from decentral.wrapper.site.schedule import Follower, Scheduler
from decentral.wrapper.site.site import SiteStrategy


def samples_of_batches(site: SiteStrategy, data: Data, same_batch: bool) -> Iterator[list[int]]:
    """Yield the dataset indices of each of this process's batches, without end.

    The site claims blocks of samples in the bucket, so that sites train on different data. If
    `same_batch` is True, all processes of the site receive the same batches.
    """
    groups = site.replica_groups
    processes, process = (1, 0) if same_batch else (len(groups.local_ranks), groups.process)
    size = data.batch_size
    places: list[int] = []
    order, known = None, 0  # the sample order of one epoch, and that epoch
    seed = None
    while True:
        while len(places) < processes * size:
            block, seed = site.claim(data, processes * size)
            places += block
        batch = places[process * size : (process + 1) * size]
        del places[: processes * size]
        for number, place in enumerate(batch if data.samples else ()):
            assert data.samples is not None, "checked"
            epoch, place = divmod(place, data.samples)
            if order is None or epoch != known:
                order, known = epoch_order(data.samples, seed, epoch).numpy(), epoch
            batch[number] = int(order[place])
        yield batch


def batches(
    site: SiteStrategy, source: Source, scheduler: Scheduler | None, same_batch: bool
) -> Iterator[Any]:
    """Validate the arguments of `AveragingOptimizer.batches`, and return its iterator."""
    if not site.has_end:
        raise UserError(
            "optimizer.batches needs a run with an end; begin one with"
            " over=decentral.Bucket(URL, total_steps=...)"
        )
    follower = None if scheduler is None else Follower(scheduler, site.optimizers.param_groups)
    return _batches(site, Data.of(source, "optimizer.batches"), follower, same_batch)


def _batches(
    site: SiteStrategy, data: Data, follower: Follower | None, same_batch: bool
) -> Iterator[Any]:
    """Yield batches until the run ends, then leave the run and load the sites' common model.

    `follower` sets the learning rate before each batch. If `same_batch` is True, all processes of
    the site receive the same batches.
    """
    drawn = None
    idle = 0  # batches since the last step
    while (status := site.next_step()) is not None:
        if follower is not None:
            follower.check_untouched()
            follower.move(int(status.steps), status.share)
        if drawn is None:  # a run that is over needs no data
            drawn = data.batches(samples_of_batches(site, data, same_batch))
        steps = site.steps
        yield next(drawn)
        idle = 0 if site.steps > steps else idle + 1
        if idle > MAX_IDLE_BATCHES:
            raise UserError(
                f"no step in {MAX_IDLE_BATCHES} batches; call optimizer.step() in the loop",
            )
    site.close()
    Mean(site)
