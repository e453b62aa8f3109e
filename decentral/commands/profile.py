"""The command `profile`, which measures an unchanged script. tools/profile has what it does."""

import json
from pathlib import Path
from typing import Annotated

from typer import Argument, Option

from decentral.commands.shared import console, find_user_code, print_to_stderr
from decentral.errors import UserError
from decentral.records.progress import print_line


def profile(
    words: Annotated[
        list[str],
        Argument(
            metavar="SCRIPT [ARGUMENT ...]",
            help="Your training script. All that follows is for the script, also --help.",
        ),
    ],
    steps: Annotated[
        int | None,
        Option(
            min=1,
            help="Steps of the optimizer in the whole training. The Trainers of transformers and"
            " Lightning know them.",
        ),
    ] = None,
    is_module: Annotated[
        bool, Option("--module", "-m", help="SCRIPT is a module, as with python -m.")
    ] = False,
    out: Annotated[Path | None, Option(help="File to write the result to, as JSON.")] = None,
) -> None:
    """Find out how long your DDP script waits for the network, and which lines make it faster.

    Start it on each machine as you start the training, with -m decentral profile before the script:
    torchrun --nnodes 2 ... -m decentral profile train.py

    It times some steps with and without the averaging of gradients, measures the codec and the
    network, and ends the script. That takes about a minute. It then compares DDP, quantized
    gradients, DiLoCo and one machine by their time to the same loss.
    """
    if out is not None:
        out = out.absolute()  # the script may change the working directory
        if out.is_dir() or not out.parent.is_dir():
            raise UserError(f"must be a file in a folder that exists; got {out}", "--out")
    from decentral.tools.profile import script, show
    from decentral.tools.profile.verdict import decide

    if is_module:
        find_user_code()
    measured = script.profile(words[0], words[1:], is_module, steps, print_to_stderr)
    script.close_group()
    if script.is_first_of_machine():
        verdict = decide(measured)
        print_line(console, f"\n{show.report(measured, verdict)}")
        if out is not None:
            out.write_text(json.dumps(show.as_json(measured, verdict), indent=2) + "\n")
