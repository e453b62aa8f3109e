"""The output of `decentral methods`, from the rows of `algorithms.describe`.

`markdown` is for the terminal, with all facts of a method in one place. `page` is docs/methods.md.
"""

import re
from textwrap import fill

from decentral.algorithms import PRESETS, typical
from decentral.algorithms.other_names import OTHER_NAMES
from decentral.algorithms.selection import CODEC_OPTIONS, choose_algorithm
from decentral.algorithms.validation import method_errors
from decentral.config.choices import choices_of

LABELS = {
    "options": "options",
    "equation": "equation",
    "source": "source",
    "sends": "sends in a step",
    "requires": "topology must be",
    "holds": "extra memory",
}

HEAD = """# Methods

Select a method with `algorithm.name`, and set its options beside the name, as in
`algorithm: {name: gossip_pga, period: 8}`. Many methods accept [further
options](config.md#methods-optimizers-and-learning-rates). To choose a method, see [where to
start](plan.md#where-to-start). For FedAvg or D-PSGD, see [names in other
papers](#names-in-other-papers). `decentral methods NAME` also says what a method is designed for.

In the equations, x is a worker's model with D parameters, g is its gradient, and gamma is the
learning rate. W is the [mixing matrix](paper.md#one-equation-for-all-methods), H is the period, and
Q is a codec. The tables count floats per worker. *Extra memory* excludes the parameters, the
gradient and the local optimizer's state.
"""
WITH_ALL = """## All workers average

These methods need no topology. Most communicate only at global averages.

| method | all-reduce of | extra memory |
|---|---|---|"""
WITH_NEIGHBOURS = """## Neighbours average

These methods need a [topology](topology.md) with a doubly stochastic W, unless stated otherwise.

| method | sends to each neighbour | extra memory |
|---|---|---|"""

IN_OTHER_PAPERS = """## Names in other papers

The numbers are examples.

| in papers | config keys | note |
|---|---|---|"""

_PURPOSE = re.compile(r"\s*\bTake\s+it\s.*?\.(?=\s|$)", re.DOTALL)


def markdown(rows: list[dict[str, str]]) -> str:
    """Format the methods as Markdown for the terminal, with one section per method."""
    lines = []
    for row in map(_with_sending_options, rows):
        lines += [f"## {row['name']}", "", row["summary"], ""]
        for key, label in LABELS.items():
            value = f"`{row[key]}`" if key in ("options", "equation") else row[key]
            if row[key] not in ("", "nothing"):
                lines.append(f"- {label}: {value}")
        lines.append("")
    return "\n".join(lines)


def page(rows: list[dict[str, str]]) -> str:
    """Generate docs/methods.md: overview tables, and a short section for each method."""
    with_all = [row for row in rows if row["requires"] == "nothing"]
    with_neighbours = [row for row in rows if row["requires"] != "nothing"]
    shown: set[str] = set()  # each equation is shown only for the first method that has it
    lines = [HEAD]
    for head, group in ((WITH_ALL, with_all), (WITH_NEIGHBOURS, with_neighbours)):
        lines += [head, *map(_table_row, group)] if group else []
        for row in map(_with_sending_options, group):
            about = _wrapped(_PURPOSE.sub("", row["summary"]))
            lines += ["", f"### {row['name']}", "", about, ""]
            # Facts are not wrapped: Markdown reads a line that begins with a minus as a new bullet.
            lines += [f"- {fact}" for fact in _facts(row, shown)]
        lines.append("")
    lines.append(IN_OTHER_PAPERS)
    for other in OTHER_NAMES:
        names, keys = (", ".join(f"`{word}`" for word in part) for part in other[:2])
        lines.append(f"| {names} | {keys} | {other.note} |")
    return "\n".join(lines)


def _with_sending_options(row: dict[str, str]) -> dict[str, str]:
    """Return `row` with `bits` and `overlap` among its options, if the method accepts them."""
    name, options = row["name"], [row["options"]]
    for option, value, default in ("bits", 2, None), ("overlap", True, False):
        method = {"name": name, **typical(PRESETS[name]), option: value}
        if option == "bits" and name in CODEC_OPTIONS:
            method.pop(CODEC_OPTIONS[name], None)
        choices = choices_of(workers=4, optimizer={"name": "sgd", "lr": 0.1}, algorithm=method)
        errors = method_errors(choices, choose_algorithm(choices))
        is_refused = any(error.startswith(f"algorithm.{option}:") for error in errors)
        if not is_refused and f"{option}=" not in row["options"]:
            options.append(f"{option}={default}")
    return row | {"options": ", ".join(filter(None, options))}


def _table_row(row: dict[str, str]) -> str:
    """Format a method's Markdown table row: its name, traffic and extra memory."""
    sends = re.sub(r"all-reduce of | to each neighbour| at a global average", "", row["sends"])
    sends = sends.replace("within a group; D", "within a group or among all workers")
    if row["requires"] != "nothing":
        sends = sends.partition(";")[0]
    holds = row["holds"].replace("nothing", "")
    name = row["name"]
    return f"| [{name}](#{name}) | {sends} | {holds} |"


def _facts(row: dict[str, str], shown: set[str]) -> list[str]:
    """Return a method's bullet points: equation, options, required topology and source.

    `shown` holds the equations that are already on the page. The method's equation is omitted if it
    is in `shown`, and added to `shown` otherwise.
    """
    facts = [] if row["equation"] in shown else [f"`{row['equation']}`"]
    shown.add(row["equation"])
    if row["options"]:
        facts.append(f"options: `{row['options']}`")
    if row["requires"] not in ("nothing", "doubly stochastic"):
        facts.append(f"topology must be: {row['requires']}")
    link = r"[\1](https://arxiv.org/abs/\2)"
    return [*facts, re.sub(r"(\w[^;:,]*), arXiv ([\d.]+)", link, row["source"])]


def _wrapped(text: str) -> str:
    """Wrap `text` to 100 columns, but never inside a code span."""
    parts = " ".join(text.split()).split("`")
    parts[1::2] = [code.replace(" ", "\N{NO-BREAK SPACE}") for code in parts[1::2]]
    wrapped = fill("`".join(parts), 100, break_long_words=False, break_on_hyphens=False)
    return wrapped.replace("\N{NO-BREAK SPACE}", " ")
