"""Runs the user's script in this process, as `python` would, until it has been measured."""

import importlib.util
import os
import runpy
import sys
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

import torch.distributed as dist

from decentral.cli.tools.profile.files import Files
from decentral.cli.tools.profile.hooks import Ended, Hooks
from decentral.cli.tools.profile.measurements import Measurements
from decentral.cli.tools.profile.show import left_behind
from decentral.cli.tools.profile.timing import MAX_SCRIPT_STEPS, Timing
from decentral.errors import RunError, UserError
from decentral.utils.quoting import shell_words

# The environment variables of torchrun, SLURM, Open MPI and MPICH.
WORLD_SIZES = ("WORLD_SIZE", "SLURM_NTASKS", "OMPI_COMM_WORLD_SIZE", "PMI_SIZE")
LOCAL_RANKS = ("LOCAL_RANK", "SLURM_LOCALID", "OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID")


def is_first_of_machine() -> bool:
    """Return whether this process has local rank 0, and so prints for its machine."""
    return _int_from_env(LOCAL_RANKS, 0) == 0


def profile(
    script: str,
    arguments: Sequence[str],
    is_module: bool,
    steps: int | None,
    notify: Callable[[str], None],
) -> Measurements:
    """Run a script, measure it, and stop it. All processes must call this function.

    Args:
        script: The path of the script, or the name of a module.
        arguments: The script's command-line arguments.
        is_module: Whether `script` is a module, as with `python -m`.
        steps: The number of steps of the whole training, if known.
        notify: Receives progress messages, and a list of the files that the script has touched,
            even if the measurement fails.

    Raises:
        UserError: If the script cannot be measured.
        RunError: If the script fails.
    """
    _check(script, is_module)
    timing = Timing(
        steps, lambda line: notify(f"profile: {line}") if is_first_of_machine() else None
    )
    hooks = Hooks(timing.begin_step)
    files = Files()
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
        if note := left_behind(files, timing.unsynced_from):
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
            f" {script} has ended without a DDP step"
        )
    raise UserError(
        f"profile needs {MAX_SCRIPT_STEPS} steps, or as many as its own --steps, but {script} has"
        f" ended after {hooks.steps + 1}; let it train longer. profile stops it once it is measured"
    )


def close_group() -> None:
    """Destroy the process group, which the script could not do because it was stopped."""
    if dist.is_initialized():
        dist.destroy_process_group()


def _check(script: str, is_module: bool) -> None:
    """Raise UserError if the script does not exist, or if there is only one process."""
    if is_module:
        if importlib.util.find_spec(script.partition(".")[0]) is None:
            raise UserError(f"there is no module {script}; start in the folder that has it")
    elif not Path(script).is_file():
        raise UserError(f"there is no file {script}; give the script's path, or -m for a module")
    if _int_from_env(WORLD_SIZES, 1) < 2:
        raise UserError(
            "profile measures how processes wait for each other, but found only one. Start it"
            " on each machine as you start the training, with `-m decentral profile` before the"
            f" script: torchrun --nnodes 2 ... -m decentral profile {'-m ' * is_module}"
            f"{shell_words(script)}"
        )


def _run(script: str, arguments: Sequence[str], is_module: bool) -> None:
    """Execute the script as `__main__`."""
    sys.argv = [script, *arguments]
    if is_module:
        runpy.run_module(script, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = str(Path(script).resolve().parent)
        runpy.run_path(os.path.abspath(script), run_name="__main__")


def _print_traceback(error: Exception) -> None:
    """Print the traceback of `error`, starting at the script's first frame."""
    trace = error.__traceback__
    while trace is not None and trace.tb_frame.f_globals.get("__name__") in (__name__, "runpy"):
        trace = trace.tb_next
    traceback.print_exception(type(error), error, trace)


def _int_from_env(names: Sequence[str], default: int) -> int:
    """Return the integer in the first of the environment variables `names` that is set."""
    return next((int(os.environ[name]) for name in names if name in os.environ), default)
