"""What several commands have in common."""

import json
import sys
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from rich.console import RenderableType
from typer import Argument, Option

from decentral.records.progress import SafeConsole, print_line

console = SafeConsole()
errors = SafeConsole(stderr=True)
print_to_stderr = partial(print_line, errors)  # with --json, standard output must be JSON only

Words = Annotated[
    list[str] | None,
    Argument(
        metavar="CONFIG [KEY=VALUE ...]",
        help="A YAML file, then keys to change, such as steps=100; KEY=null removes a key."
        " docs/config.md lists all keys. With --resume, leave CONFIG out.",
    ),
]
AsJson = Annotated[bool, Option("--json", help="Print JSON, with everything.")]


def print_result(as_json: bool, content: Any, *tables: RenderableType) -> None:
    """Print the content as JSON, or the tables."""
    if as_json:
        print(json.dumps(content, indent=2))
    else:
        console.print(*tables, sep="\n", highlight=False)


def parse(words: list[str]) -> tuple[str | None, dict[str, Any]]:
    """The config's name, if it is there, and the keys to change."""
    from decentral.config.reading import parse_overrides

    find_user_code()
    # The configs of a sweep have a = in their paths.
    config = words[0] if words and ("=" not in words[0] or Path(words[0]).is_file()) else None
    return config, parse_overrides(words if config is None else words[1:])


def find_user_code() -> None:
    """Let configs name tasks and methods of the user in the working directory."""
    sys.path.insert(0, "")
