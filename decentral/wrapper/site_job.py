"""The loop of a site that is part of a job: the run deals out its batches, sets its learning rate,
and ends it. See `AveragingOptimizer.batches`."""

import copy
import warnings
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import torch
from torch.optim.lr_scheduler import LambdaLR, LRScheduler, ReduceLROnPlateau

from decentral.errors import UserError
from decentral.wrapper.loaders import IDLE, Data, order_of_epoch
from decentral.wrapper.mean import Mean

if TYPE_CHECKING:
    from decentral.wrapper.site import SiteStrategy

Scheduler = LRScheduler | Callable[[float], float]


def samples_of_batches(site: "SiteStrategy", data: Data, same_batch: bool) -> Iterator[list[int]]:
    """The samples of this process's batches, for ever, from the blocks that the site claims."""
    own = site.replica_groups.own
    processes, process = (
        (1, 0) if same_batch else (len(own), own.index(torch.distributed.get_rank()))
    )
    size, places, known, order = data.batch_size, list[int](), 0, None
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
                order, known = order_of_epoch(data.samples, seed, epoch).numpy(), epoch
            batch[number] = int(order[place])
        yield batch


class Follower:
    """Keeps the learning rate where the run is, and not where this site's own steps would be.

    scheduler: one of torch, or a function from the share of the run to a factor of the rate.
    """

    def __init__(self, scheduler: Scheduler, groups: list[dict[str, Any]]):
        if isinstance(scheduler, ReduceLROnPlateau) or not (
            isinstance(scheduler, LRScheduler) or callable(scheduler)
        ):
            raise UserError(
                "must be a scheduler of torch that counts steps, or a function from the share of"
                f" the run that is done to a factor; got {type(scheduler).__name__}",
                "scheduler",
            )
        self._scheduler, self._groups = scheduler, groups
        self._rates = [float(group.setdefault("initial_lr", group["lr"])) for group in groups]
        if isinstance(scheduler, LRScheduler):
            self._first = copy.deepcopy(scheduler.state_dict()), [float(g["lr"]) for g in groups]
        self._share, self._taken = 0.0, 0
        # The first move goes back too: a scheduler from a checkpoint may be ahead of the run.
        self._rollbacks: int | None = None
        self._left_at = self._position

    @property
    def _position(self) -> int:
        """The steps that the scheduler has taken. A ChainedScheduler does not count them."""
        return getattr(self._scheduler, "last_epoch", self._taken)

    def check_untouched(self) -> None:
        if self._position != self._left_at:
            raise UserError(
                "optimizer.batches steps it, as all sites progress; remove scheduler.step() from"
                " the loop",
                "scheduler",
            )

    def move(self, step: int, share: float, rollbacks: int) -> None:
        """Go to a step and a share of the run. Only a rollback goes back: they are estimates."""
        scheduler, goes_back = self._scheduler, rollbacks != self._rollbacks
        self._share, self._rollbacks = share if goes_back else max(share, self._share), rollbacks
        if not isinstance(scheduler, LRScheduler):
            self._set_rates([rate * scheduler(self._share) for rate in self._rates])
            return
        if isinstance(scheduler, LambdaLR) and (goes_back or step > scheduler.last_epoch):
            scheduler.last_epoch = step - 1  # its rate depends on nothing else
        elif goes_back:
            scheduler.load_state_dict(copy.deepcopy(self._first[0]))
            self._set_rates(self._first[1])
            self._taken = 0
        with warnings.catch_warnings():  # a site that joins has taken no step yet
            warnings.filterwarnings("ignore", r".*`(lr_scheduler|optimizer)\.step\(\)`")
            for _ in range(self._position, step):
                scheduler.step()
                self._taken += 1
        self._left_at = self._position

    def _set_rates(self, rates: list[float]) -> None:
        for group, rate in zip(self._groups, rates, strict=True):
            if isinstance(group["lr"], torch.Tensor):
                group["lr"].fill_(rate)
            else:
                group["lr"] = rate


def batches(
    site: "SiteStrategy", data: Data, follower: Follower | None, same_batch: bool
) -> Iterator[Any]:
    drawn, idle = None, 0
    while (status := site.next_step()) is not None:
        if follower is not None:
            follower.check_untouched()
            follower.move(int(status.steps), status.share, int(status.rollbacks))
        if drawn is None:  # a run that is over needs no data
            drawn = data.batches(samples_of_batches(site, data, same_batch))
        steps = site.steps
        yield next(drawn)
        idle = 0 if site.steps > steps else idle + 1
        if idle > IDLE:
            raise UserError(f"no step in {IDLE} batches; call optimizer.step() in the loop")
    site.close()
    Mean(site)
