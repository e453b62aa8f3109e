"""Generates the lists of keys, names and topologies in the pages from the code.

Run `python docs/reference.py` after changing them. A test checks that the pages are current.
"""

import inspect
import json
import re
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo

from decentral import topology as topologies
from decentral.algorithms import OUTER, SCHEDULES
from decentral.clock.jitter import JITTERS
from decentral.codecs.compression import COMPRESSORS, WIRE
from decentral.config.faults import Fault
from decentral.config.keys import section_of
from decentral.config.schema import Config, OptimizerPart
from decentral.config.types import Component
from decentral.optim.lr_schedules import LR_SCHEDULES
from decentral.tasks import MODELS, PARTITIONS, TASKS
from decentral.tasks.image_data import IMAGES
from decentral.tasks.table import TABLE_MODELS
from decentral.tasks.text import MODELS as TEXT_MODELS
from decentral.tasks.text import TEXTS
from decentral.tools.compare.schema import CompareConfig
from decentral.topology import GENERATORS
from decentral.topology.weights import WEIGHTS

ROOT = Path(__file__).parents[1]
SMALL, LARGE = 16, 64  # workers, for the metrics of a topology
KEYS_HEAD = ["| key | type | default | |", "|---|---|---|---|"]
# Tables of names that a config chooses from: the key, the table, parameters that are no options.
CHOICES: dict[str, tuple[str, Mapping[str, Callable[..., Any]], Collection[str]]] = {
    "Tasks": ("task.name", TASKS, ("workers", "seed")),
    "Images by name": ("task.data.name", IMAGES, ()),
    "Texts by name": ("task.data.name", TEXTS, ()),
    "Models": ("task.model.name", {**MODELS, **TEXT_MODELS}, ("shape", "classes")),
    "Models of tables": ("task.model.name", TABLE_MODELS, ()),
    "Splits of the data": ("task.partition.kind", PARTITIONS, ("labels", "workers", "seed")),
    "Mixing weights": ("topology.weights", WEIGHTS, ("graph",)),
    "Schedules of global averages": ("algorithm.schedule.name", SCHEDULES, ()),
    "Outer optimizers": ("algorithm.outer.name", OUTER, ()),
    "Codecs": ("algorithm.wire.name", WIRE, ()),
    "Codecs of CHOCO-SGD and of pseudo-gradients": ("algorithm.compression.name", COMPRESSORS, ()),
    "Variation of compute times": ("network.jitter.kind", JITTERS, ()),
}


def config_keys() -> str:
    """A table of keys for each section of a run's config, from the schema."""
    overview, parts = [*KEYS_HEAD], []
    for name, field in Config.model_fields.items():
        section = section_of(field.annotation)
        row = _key_row(name, field)
        rows = _fault_rows() if name == "faults" else []
        if section is not None and section is not Component:
            rows = _key_rows(section, f"{name}.")
        if rows:
            parts.append("\n".join([f"### {name}", "", *KEYS_HEAD, *rows]))
            row = row.replace(f"`{name}`", f"[`{name}`](#{name})", 1)
        overview.append(row)
    return "\n\n".join(["\n".join(overview), *parts])


def compare_keys() -> str:
    """The keys of the section `compare`, which makes a config a sweep."""
    return "\n".join([*KEYS_HEAD, *_key_rows(CompareConfig, "")])


def choices() -> str:
    """The names that a config chooses from: a table for each key, with options and meaning."""
    parts = []
    for title, (key, table, given) in CHOICES.items():
        rows = ["| name | options | |", "|---|---|---|"]
        for name, made in table.items():
            summary = _sentence((inspect.getdoc(made) or "").split("\n\n")[0])
            rows.append(f"| `{name}` | {_options(made, given)} | {summary} |")
        parts.append("\n".join([f"### {title}", "", f"`{key}`", "", *rows]))
    return "\n\n".join(parts)


def lr_schedules() -> str:
    """The names of torch's schedulers."""
    at = "https://docs.pytorch.org/docs/stable/generated/torch.optim.lr_scheduler"
    return ", ".join(
        f"`{name}` ([{kind.__name__}]({at}.{kind.__name__}.html))"
        for name, kind in LR_SCHEDULES.items()
        if kind.__module__.startswith("torch.")
    )


def _key_rows(section: type[BaseModel], prefix: str) -> list[str]:
    """A row for each key, and for the keys of the sections inside, named as on the command line."""
    rows = []
    for name, field in section.model_fields.items():
        rows.append(_key_row(prefix + name, field))
        inner = section_of(field.annotation)
        if inner is not None and inner not in (Component, OptimizerPart):
            rows += _key_rows(inner, f"{prefix}{name}.")
    return rows


def _fault_rows() -> list[str]:
    """The keys of each kind of fault, after a row that says what it does."""
    rows = []
    for fault in get_args(get_args(Fault)[0]):
        fields = dict(fault.model_fields)
        (kind,) = get_args(fields.pop("kind").annotation)
        rows.append(f"| **`kind: {kind}`** | | | {_sentence(inspect.getdoc(fault) or '')} |")
        rows += [_key_row(name, field) for name, field in fields.items()]
    return rows


def _key_row(key: str, field: FieldInfo) -> str:
    default = field.get_default()
    if field.is_required():
        shown = "required"
    elif default is None or key == "steps" or isinstance(default, BaseModel):
        shown = ""
    else:
        shown = f"`{_yaml(default)}`"
    about = _sentence(field.description or "")
    return f"| `{key}` | {_kind(field.annotation)} | {shown} | {about} |"


def _kind(annotation: Any) -> str:
    """What a value of this type looks like in YAML."""
    origin, arguments = get_origin(annotation), get_args(annotation)
    if origin is Annotated:
        return _kind(arguments[0])
    if origin is Literal:
        return ", ".join(f"`{value}`" for value in arguments)
    if origin in (Union, UnionType):
        return " or ".join(_kind(kind) for kind in arguments if kind is not type(None))
    if section_of(annotation) is not None:
        return "name, options" if annotation in (Component, OptimizerPart) else "section"
    names = {int: "integer", float: "number", str: "text", bool: "`true`, `false`", dict: "section"}
    return names.get(origin or annotation, "list")


def _options(made: Callable[..., Any], given: Collection[str]) -> str:
    """The options of something that a config names, with their defaults."""
    shown = []
    for option in inspect.signature(made).parameters.values():
        if option.name not in given:
            has_default = option.default not in (option.empty, None)
            default = f"={_yaml(option.default)}" if has_default else ""
            shown.append(f"`{option.name}{default}`")
    return ", ".join(shown)


def _yaml(value: Any) -> str:
    """A default as a config would say it."""
    return json.dumps(dict(value) if isinstance(value, Mapping) else value).replace('"', "")


def _sentence(text: str) -> str:
    """Text of the code in a cell of a table; a page that it names is a link with its title."""

    def link(match: re.Match[str]) -> str:
        title = (ROOT / match[0]).read_text().split("# ", 1)[1].split("\n", 1)[0]
        return f"[{title}]({match[1]})"

    text = " ".join(text.split()).replace("|", "\\|").replace("*", "\\*")
    return re.sub(r"docs/(\w+\.md)", link, text)


def topology_table() -> str:
    """A row for each generator: what it is worth."""
    rows = [
        "| topology | neighbours | graphs |"
        f" beta, {SMALL} workers | beta, {LARGE} workers | effective neighbours |",
        "|---|---|---|---|---|---|",
    ]
    for name in GENERATORS:
        small, large = (topologies.describe(topologies.build(n, name)) for n in (SMALL, LARGE))
        degree = small["degree"]
        neighbours = f"{degree['mean']:.3g}"
        if degree["min"] != degree["max"]:
            neighbours += f", at most {degree['max']}"
        graphs = small["graphs"] if small["graphs"] > 1 else ""
        beta = " | ".join(f"{facts['beta']:.4f}".replace("0.0000", "0") for facts in (small, large))
        effective = small["effective_neighbours"]["gamma_0.9"]
        rows.append(f"| [{name}](#{name}) | {neighbours} | {graphs} | {beta} | {effective:.3g} |")
    return "\n".join(rows)


def topology_sections() -> str:
    """A section for each generator: what it says of itself, its options, its picture."""
    sections = []
    for name, generator in GENERATORS.items():
        options = list(inspect.signature(generator).parameters.values())[1:]  # all but n
        listed = ", ".join(f"{option.name}={option.default}" for option in options)
        sections += [f"### {name}", plain_to_markdown(inspect.getdoc(generator) or "")]
        sections += [f"Options: `{listed}`"] if listed else []
        sections += [f"<!-- picture: {name} -->"]  # hooks.py draws it for the site
    return "\n\n".join(sections)


def plain_to_markdown(text: str) -> str:
    """A docstring of this project: a list where a line begins with a name and what it means."""
    text = re.sub(r"(?<![`*])\*(?=\w)", r"\*", text)  # f(*inputs) is no emphasis
    text = re.sub(r"^(\w+(?:, \w+)*)(?:: |  +)(?=\S)", r"- `\1`: ", text, flags=re.MULTILINE)
    return re.sub(r"((?:^- .*\n?(?:^ +.*\n?)*)+)", r"\n\1\n", text, flags=re.MULTILINE).strip()


# What a page's comments stand for.
MADE = {
    "the table of topologies": topology_table,
    "a section for each topology": topology_sections,
    "the keys of a config": config_keys,
    "the keys of a sweep": compare_keys,
    "the names that a config chooses from": choices,
    "the names of torch's schedulers": lr_schedules,
}


def updated(markdown: str) -> str:
    """Return a page with the current text between each pair of marks."""
    marked = r"(<!-- made: ([^>]*), by docs/reference.py -->).*?(<!-- end of made -->)"
    return re.sub(
        marked, lambda m: f"{m[1]}\n\n{MADE[m[2]]()}\n\n{m[3]}", markdown, flags=re.DOTALL
    )


if __name__ == "__main__":
    for page in (ROOT / "docs").glob("*.md"):
        page.write_text(updated(page.read_text(encoding="utf-8")), encoding="utf-8")
