"""`launch` runs a training loop of your own on a Ray cluster, and goes on when workers fail.

    request.py  the arguments, as the config of a run
    driver.py   lets workers run your function; cluster/worker_group.py starts them
    process.py  what runs in each process: your function
    worker.py   what your function gets: its batches, and where to log
    batches.py  which batches a process trains on
    records.py  the run directory, with what workers log

How workers go on after a failure is in wrapper/elastic.py and elastic/.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from decentral.errors import UserError
from decentral.launcher.driver import Driver
from decentral.launcher.request import Request, as_config
from decentral.records.progress import SafeConsole, Terminal
from decentral.records.run_directory import locked
from decentral.records.storage import Storage

if TYPE_CHECKING:
    from decentral.launcher.worker import Worker

__all__ = ["launch"]


def launch(
    train: "Callable[[Worker], Any]",
    workers: int,
    *,
    processes_per_worker: int | None = None,
    gpus_per_worker: float = 0,
    cpus_per_worker: float | None = None,
    resources: Mapping[str, float] | None = None,
    sizes: Sequence[int] = (),
    address: str | None = None,
    on_worker_failure: Literal["replace", "shrink", "stop"] = "replace",
    min_workers: int | None = None,
    out: str | Path | None = None,
    save_every: int | None = None,
    record_every: int = 10,
    resume: bool = False,
    seed: int = 0,
    loggers: Sequence[str | Mapping[str, Any]] = (),
) -> list[Any]:
    """Call `train(worker)` in each process of each worker. Returns what it returned, by worker.

    `train` builds a model, wraps its optimizer with `decentral.wrap`, and loops over
    `worker.steps(...)`. In each process, torch.distributed's default group has the processes of one
    worker, so FSDP and DDP work as on one machine.

    processes_per_worker: processes that train one model together; by default one for each GPU, or
        one.
    gpus_per_worker: GPUs of each worker; with 0.25, four workers share one.
    cpus_per_worker: CPUs that Ray reserves for each worker; by default one for each process.
    resources: Ray's custom resources that each worker needs, such as {"a100": 1}.
    sizes: how many times the processes, GPUs and CPUs above each worker has, such as 1,2 if the
        second of two has twice as many.
    address: of a Ray cluster, or auto; by default one is started on this machine.
    on_worker_failure: if a worker fails, start another in its place (replace), go on without it
        (shrink), or stop.
    min_workers: start with as many workers as fit, but at least so many; others join when there is
        room. With fewer the run stops.
    out: the run directory to create, on storage that all machines share.
    save_every: steps between checkpoints; by default one is written at the end.
    record_every: steps between records.
    resume: go on from the checkpoint in `out`. There may be other numbers of workers.
    seed: of the order of the data, and of each worker's random numbers.
    loggers: where records go too, as in a config, such as tensorboard.

    Ctrl-C, SIGTERM and SIGHUP stop the run after the next exchange of the workers, with a
    checkpoint if there is `out`. Then KeyboardInterrupt is raised. A second Ctrl-C stops at once.

    Raises UserError before anything starts if an argument is wrong, and WorkerError if the run
    cannot go on.
    """
    processes = processes_per_worker or max(1, int(gpus_per_worker))
    arguments: dict[str, Any] = {
        "workers": workers,
        "processes_per_worker": processes,
        "gpus_per_worker": gpus_per_worker,
        "cpus_per_worker": processes if cpus_per_worker is None else cpus_per_worker,
        "resources": resources and dict(resources),
        "sizes": [*sizes] or None,
        "address": address,
        "on_worker_failure": on_worker_failure,
        "min_workers": min_workers,
        "save_every": save_every,
        "record_every": record_every,
        "seed": seed,
        "loggers": [*loggers] or None,
    }
    folder = None if out is None else Path(out).absolute()
    request = Request(as_config(train, arguments), folder, resume)
    request.check()
    given = train if isinstance(train, partial) else partial(train)
    try:
        inspect.signature(given.func).bind(*given.args, None, **given.keywords)
    except TypeError as error:
        raise UserError(f"cannot be called with a worker: {error}", "train") from None
    with ExitStack() as stack:
        if folder is not None:
            stack.enter_context(locked(folder))
            request = request._replace(probe=stack.enter_context(Storage(folder, "out").probe()))
        terminal = stack.enter_context(Terminal(SafeConsole()))
        return stack.enter_context(Driver(train, request, terminal)).run()
