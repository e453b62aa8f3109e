"""Runs a script in this process, as Python would, until it has been measured."""

import importlib.util
import logging
import os
import runpy
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist

from decentral.errors import RunError, UserError
from decentral.tools.profile.files import Files
from decentral.tools.profile.hooks import Ended, Hooks
from decentral.tools.profile.measurements import Measurements
from decentral.tools.profile.show import left_behind
from decentral.tools.profile.timing import LONGEST, Timing

# How launchers tell the number of processes: torchrun, SLURM, Open MPI, MPICH.
WORLD_SIZES = ("WORLD_SIZE", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
LOCAL_RANKS = ("LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")


def is_first_of_machine() -> bool:
    """Whether this process is the one that prints on its machine."""
    return _of_launcher(LOCAL_RANKS, 0) == 0


def profile(
    script: str,
    arguments: Sequence[str],
    is_module: bool,
    steps: int | None,
    notify: Callable[[str], None],
) -> Measurements:
    """Run the script with its arguments, measure it, and end it. All processes must call this.

    steps: of the whole training, if the user knows them.

    Raises UserError if the script cannot be measured, and RunError if it fails. In any case,
    `notify`
    first gets the files that the script has left behind.
    """
    _check(script, is_module)
    timing = Timing(
        steps, lambda line: notify(f"profile: {line}") if is_first_of_machine() else None
    )
    hooks, files = Hooks(timing.begin_step), Files()
    failure = None
    try:
        with hooks.installed(), files.watching(), suppress(Ended):
            _run(script, arguments, is_module)
    except SystemExit as stop:
        failure = None if stop.code in (None, 0) else f"exit({stop.code!r})"
    except Exception as error:
        _print_traceback(error)
        failure = f"the {type(error).__name__} above"
    finally:
        if note := left_behind(files.created, files.changed, files.removed, timing.apart_from):
            notify(note)
    if timing.measured is not None:
        return timing.measured
    if hooks.refusal is not None:
        raise hooks.refusal
    if failure is not None:
        raise RunError(
            f"{script} has failed with {failure}, before it was measured. If it has lost a"
            " connection, look at the output of the other machines; otherwise let it run without"
            " profile first"
        )
    if hooks.ddp is None:
        raise UserError(
            "profile measures a script that trains with DistributedDataParallel, but"
            f" {script} has ended without a step of it"
        )
    raise UserError(
        f"profile needs {LONGEST} steps, or as many as its own --steps, but {script} has ended"
        f" after {hooks.steps + 1}; let it train longer. profile ends it in time"
    )


def close_group() -> None:
    """Do what a script has not come to, because it was ended."""
    if dist.is_initialized():
        dist.destroy_process_group()


def _check(script: str, is_module: bool) -> None:
    if is_module:
        if importlib.util.find_spec(script.partition(".")[0]) is None:
            raise UserError(f"there is no module {script}; start in the folder that has it")
    elif not Path(script).is_file():
        raise UserError(f"there is no file {script}; give the script's path, or -m for a module")
    if _of_launcher(WORLD_SIZES, 1) < 2:
        raise UserError(
            "profile measures how processes wait for each other, but this one is alone. Start it"
            " on each machine as you start the training, with `-m decentral profile` before the"
            f" script: torchrun --nnodes 2 ... -m decentral profile {'-m ' * is_module}{script}"
        )


def _run(script: str, arguments: Sequence[str], is_module: bool) -> None:
    logging.root.handlers.clear()  # of the command line: the script's basicConfig would do nothing
    sys.argv = [script, *arguments]
    if is_module:
        runpy.run_module(script, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = str(Path(script).resolve().parent)
        runpy.run_path(os.path.abspath(script), run_name="__main__")


def _print_traceback(error: Exception) -> None:
    """Print it from the script's first frame on."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__") in (__name__, "runpy"):
        trace = trace.tb_next
    traceback.print_exception(type(error), error, trace)


def _of_launcher(names: Sequence[str], default: int) -> int:
    return next((int(os.environ[name]) for name in names if name in os.environ), default)
