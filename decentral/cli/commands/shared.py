"""Consoles, argument types and helpers that several commands share."""

import copy
import json
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from rich.console import Console, RenderableType
from rich.table import Table
from typer import Argument, Context, Option

from decentral.config.paths import expand_home
from decentral.records.progress import SafeConsole, print_line, print_message
from decentral.utils.messages import sent_to
from decentral.utils.widths import fit_columns, longest_line

UNLIMITED_WIDTH = 10**6
console = SafeConsole()
errors = SafeConsole(stderr=True)
print_to_stderr = partial(print_message, errors)  # with --json, standard output must be JSON only
to_stdout = partial(sent_to, partial(print_line, console))

Words = Annotated[
    list[str] | None,
    Argument(
        metavar="CONFIG [KEY=VALUE ...]",
        help="A YAML file, followed by overrides such as steps=100; KEY=null removes a key."
        " docs/config.md lists all keys. With --resume, omit CONFIG.",
    ),
]
AsJson = Annotated[bool, Option("--json", help="Print the complete result as JSON.")]


def expanded(path: Path | None) -> Path | None:
    """Expand `~` in the value of an option, as its callback. Shells do not expand `--out=~/x`."""
    return None if path is None else expand_home(path)


def given_options(context: Context, values: dict[str, Any], *others: str) -> dict[str, Any]:
    """Return a command's `values` that the user has typed, without the parameters `others`."""
    sources = {name: context.get_parameter_source(name) for name in values if name not in others}
    return {
        name: values[name]
        for name, source in sources.items()
        if source and source.name == "COMMANDLINE"
    }


def print_result(as_json: bool, content: Any, *tables: RenderableType) -> None:
    """Print `content` as JSON if `as_json` is set, and `tables` otherwise."""
    if as_json:
        print(json.dumps(content, indent=2))
    else:
        parts = (part for each in tables for part in fitted(each, console))
        console.print(*parts, sep="\n", highlight=False)


def fitted(table: RenderableType, console: Console) -> Iterator[RenderableType]:
    """Yield `table` in parts that fit the console. Rich would cut off words, such as host names."""
    unlimited = console.options.update_width(UNLIMITED_WIDTH)
    excess = console.measure(table, options=unlimited).maximum - console.width
    if not isinstance(table, Table) or excess <= 0:
        yield table
        return
    columns = [[*map(str, (column.header, *column.cells))] for column in table.columns]
    words = [index for index, column in enumerate(table.columns) if column.justify == "left"]
    _, right, _, left = table.padding
    gap = right + 1 + left
    width = sum(map(longest_line, columns)) + gap * (len(columns) - 1) - excess
    parts = fit_columns(dict(enumerate(columns)), words, width, gap)
    for widths in parts:
        part = copy.copy(table)
        part.columns, part.rows = [], []
        part.title = table.title if widths is parts[0] else None
        part.caption = table.caption if widths is parts[-1] else None
        kept = [table.columns[index] for index in widths]
        for column, size in zip(kept, widths.values(), strict=True):
            part.add_column(column.header, justify=column.justify, width=size, overflow="fold")
        for row in zip(*(column.cells for column in kept), strict=True):
            part.add_row(*row)
        yield part


def parse(words: list[str]) -> tuple[str | None, dict[str, Any]]:
    """Split command-line arguments into the config's path (None if absent) and its overrides."""
    from decentral.config.reading import parse_overrides

    find_user_code()
    # The paths of a sweep's configs contain a "=".
    config = (
        words[0] if words and ("=" not in words[0] or expand_home(words[0]).is_file()) else None
    )
    return config, parse_overrides(words if config is None else words[1:])


def find_user_code() -> None:
    """Add the working directory to `sys.path`, so that configs can name the user's own code."""
    sys.path.insert(0, "")
