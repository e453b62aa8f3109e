"""`launch` runs the user's training loop on a Ray cluster, and continues when workers fail.

    request.py  validates the arguments as the config of a run
    driver.py   runs the user's function on the workers; processes/worker_group.py starts them
    process.py  the entry point of each worker process
    worker.py   the `Worker` that the user's function receives, for batches and logging
    batches.py  assigns batches to processes
    records.py  writes the values that workers log to the run directory

Recovery from failures is in wrapper/elastic.py and network/rendezvous/.
"""

import inspect
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.launcher.driver import Driver
from decentral.launcher.request import Request, as_config
from decentral.records.progress import SafeConsole, Terminal
from decentral.records.run_directory import locked
from decentral.records.signals import Interruptible
from decentral.records.storage import Storage
from decentral.utils.messages import sent_to
from decentral.utils.signatures import signature
from decentral.wrapper.saving.folder import remove_incomplete

if TYPE_CHECKING:
    from decentral.launcher.worker import Worker

__all__ = ["launch"]


def launch(
    train: "Callable[[Worker], Any]",  # noqa: UP037 for `inspect.signature`
    workers: int,
    *,
    processes_per_worker: int | None = None,
    gpus_per_worker: float = 0,
    cpus_per_worker: float | None = None,
    resources: Mapping[str, float] | None = None,
    env: Sequence[str] = (),
    sizes: Sequence[int] = (),
    address: str | None = None,
    on_worker_failure: Literal["replace", "shrink", "stop"] = "replace",
    min_workers: int | None = None,
    out: str | Path | None = None,
    save_every: int | str | None = None,
    record_every: int = 10,
    resume: bool = False,
    seed: int = 0,
    loggers: str | Sequence[str | Mapping[str, Any]] = (),
) -> list[Any]:
    """Run `train(worker)` in each process of each worker on a Ray cluster.

    In each process, the default group of torch.distributed contains the processes of one worker,
    so FSDP and DDP work as on a single machine.

    Ctrl-C, SIGTERM and SIGHUP stop the run after the fastest worker's current step, and save a
    checkpoint if `out` is set. A second Ctrl-C stops the run immediately.

    Args:
        train: A function that builds a model, wraps its optimizer with `decentral.wrap`, and loops
            over `worker.steps(...)`.
        workers: The number of workers. Each trains its own copy of the model.
        processes_per_worker: The number of processes that train one model together. The default is
            one per GPU, or one without GPUs.
        gpus_per_worker: The number of GPUs per worker. With 0.25, four workers share one GPU.
        cpus_per_worker: The number of CPUs that Ray reserves per worker; by default one per
            process.
        resources: Custom Ray resources that each worker needs, such as `{"a100": 1}`.
        env: The names of environment variables that workers get from this process.
        sizes: For each worker, a multiplier of its processes, GPUs and CPUs. With `(1, 2)`, the
            second of two workers is twice as large.
        address: The address of a Ray cluster, or `"auto"`. By default a cluster is started on this
            machine.
        on_worker_failure: What to do if a worker fails: start a replacement (`"replace"`), continue
            without it (`"shrink"`), or `"stop"`.
        min_workers: The minimum number of workers. The run starts with as many as fit, and the rest
            join when resources become free. It stops if fewer remain.
        out: The run directory to create, on storage that all machines share.
        save_every: The steps between checkpoints, a duration such as `"5m"`, or `"never"`. By
            default, a run with `out` saves about every 10 minutes. It always saves at the end.
        record_every: The number of steps between records.
        resume: Whether to continue from the checkpoint in `out`. The number of workers may change.
        seed: The seed for each worker's random numbers in torch, NumPy and `random`, and for the
            order of a DataLoader that has no `generator`.
        loggers: Additional loggers, as in a config, such as `"tensorboard"`.

    Returns:
        The return value of `train` in each worker's first process, in the order of the workers.

    Raises:
        UserError: If an argument is invalid. This is checked before anything starts.
        WorkerError: If the run cannot continue after a failure.
        KeyboardInterrupt: If a signal, or the announced shutdown of this machine, has stopped the
            run.

    Examples:
        >>> import decentral, torch
        >>> def train(worker):
        ...     model = torch.nn.Linear(20, 1)
        ...     optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        ...     optimizer = decentral.wrap(model, optimizer, "local_sgd", period=8)
        ...     for step, x in worker.steps(lambda number: torch.randn(32, 20), 20):
        ...         optimizer.zero_grad()
        ...         model(x).square().mean().backward()
        ...         optimizer.step()
        ...     optimizer.average()
        ...     return model.bias.item()
        >>> first, second = decentral.launch(train, workers=2)
        step 10/20
        step 20/20
        >>> first == second
        True
    """
    processes = processes_per_worker or max(1, int(gpus_per_worker))
    arguments: dict[str, Any] = {
        "workers": workers,
        "processes_per_worker": processes,
        "gpus_per_worker": gpus_per_worker,
        "cpus_per_worker": processes if cpus_per_worker is None else cpus_per_worker,
        "resources": resources and dict(resources),
        "env": ([*env] if isinstance(env, tuple) else env) or None,
        "sizes": [*sizes] or None,
        "address": address,
        "on_worker_failure": on_worker_failure,
        "min_workers": min_workers,
        "save_every": save_every,
        "record_every": record_every,
        "seed": seed,
        "loggers": [loggers] if isinstance(loggers, str) else [*loggers] or None,
    }
    folder = None if out is None else expand_home(out).absolute()
    request = Request(as_config(train, arguments), folder, resume)
    request.check()
    bound = train if isinstance(train, partial) else partial(train)
    try:
        signature(bound.func).bind(*bound.args, None, **bound.keywords)
    except TypeError as error:
        raise UserError(f"cannot be called with a worker: {error}", "train") from None
    with ExitStack() as stack:
        if folder is not None:
            stack.enter_context(locked(folder))
            remove_incomplete(request.checkpoint)
            request = request._replace(probe=stack.enter_context(Storage(folder, "out").probe()))
        terminal = stack.enter_context(Interruptible(Terminal(SafeConsole())))
        stack.enter_context(sent_to(terminal.say))
        return stack.enter_context(Driver(train, request, terminal)).run()
