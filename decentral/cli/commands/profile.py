"""The `profile` command, which measures an unchanged script. It is implemented in tools/profile."""

import json
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from decentral.cli.commands.shared import console, expanded, find_user_code, print_to_stderr
from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.records.progress import print_line


def profile(
    words: Annotated[
        list[str],
        Argument(
            metavar="SCRIPT [ARGUMENT ...]",
            help="Your training script. All later arguments, including --help, are passed to it.",
        ),
    ],
    steps: Annotated[
        int | None,
        Option(
            min=1,
            help="Total number of optimizer steps in the training. Detected automatically with the"
            " Trainers of transformers and Lightning.",
        ),
    ] = None,
    is_module: Annotated[
        bool, Option("--module", "-m", help="SCRIPT is a module, as with python -m.")
    ] = False,
    out: Annotated[
        Path | None, Option(callback=expanded, help="File to write the result to, as JSON.")
    ] = None,
) -> None:
    """Measure how long your DDP script waits for the network, and suggest changes that speed it up.

    Start it on each machine like the training itself, with -m decentral profile before the script:
    torchrun --nnodes 2 ... -m decentral profile train.py

    It times some steps with and without gradient averaging, measures the codec and the network,
    and stops the script. That takes about a minute. It then compares DDP, quantized gradients,
    DiLoCo and a single machine by their time to reach the same loss.
    """
    if out is not None:
        out = out.absolute()  # the script may change the working directory
        if out.is_dir() or not out.parent.is_dir():
            raise UserError(f"must be a file in a folder that exists; got {out}", "--out")
    from decentral.cli.tools.profile import script, show
    from decentral.cli.tools.profile.verdict import decide

    if is_module:
        find_user_code()
    elif words[0].startswith("~"):
        words[0] = str(expand_home(words[0]))
    measured = script.profile(words[0], words[1:], is_module, steps, print_to_stderr)
    script.close_group()
    if script.is_first_of_machine():
        verdict = decide(measured)
        print_line(console, f"\n{show.report(measured, verdict)}")
        if out is not None:
            out.write_text(json.dumps(show.as_json(measured, verdict), indent=2) + "\n")
