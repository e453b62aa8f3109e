"""What the site has beside the pages in docs/, made while `mkdocs build` runs.

- the topologies, with metrics and pictures, from the table of generators
- a picture of how fast topologies mix
- the keys of a config, from its schema, and the names that it chooses from
- the pages and files of launch/ and benchmarks/, and the graphs in topologies/
- formulas as MathML, so that the site loads nothing from elsewhere; a page that would is a warning
"""

import ast
import html
import inspect
import itertools
import json
import logging
import math
import os
import posixpath
import re
import tempfile
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

import matplotlib
import numpy as np
from latex2mathml.converter import convert
from matplotlib.figure import Figure
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from pydantic import BaseModel
from pydantic.fields import FieldInfo

from decentral import topology as topologies
from decentral.algorithms import OUTER, SCHEDULES
from decentral.algorithms.compression import COMPRESSORS, WIRE
from decentral.clock.jitter import JITTERS
from decentral.config.faults import Fault
from decentral.config.keys import section_of
from decentral.config.schema import Config
from decentral.config.types import Component
from decentral.optim.lr_schedules import LR_SCHEDULES
from decentral.tasks import MODELS, PARTITIONS, TASKS
from decentral.tasks.image_data import IMAGES
from decentral.tasks.table import TABLE_MODELS
from decentral.tasks.text import MODELS as TEXT_MODELS
from decentral.tasks.text import TEXTS
from decentral.tools.compare.spec import CompareConfig
from decentral.topology import GENERATORS
from decentral.topology.weights import WEIGHTS
from decentral.training import rule as rules

log = logging.getLogger("mkdocs.hooks")

ROOT = Path(__file__).parents[1]
BESIDE = ("launch", "benchmarks", "topologies")  # folders of the repository that are on the site
SMALL, LARGE = 16, 64  # workers, for the metrics of a topology
SIZES = (8, 16, 32, 64, 128, 256)  # workers, for the picture of the spectral gap
SHOWN = {
    "ring": "ring",
    "torus": "torus",
    "exponential": "static exponential",
    "random_regular": "random regular, degree 4",
}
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
# Drawn the same at every build, on no ground, so that both colour schemes can have them.
STYLE = {"svg.hashsalt": "decentral", "savefig.transparent": True}


@event_priority(100)  # before the plugin that checks where redirects lead
def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the pictures, and the folders beside docs/."""
    pictures = {f"pictures/{name}.svg": topology_picture(name) for name in GENERATORS}
    pictures["pictures/gap.svg"] = gap_picture()
    for path, content in pictures.items():
        files.append(File.generated(config, path, content=content))
    for folder in BESIDE:
        for source in sorted((ROOT / folder).rglob("*")):
            # docs/topology.md says more than the note beside the graph files.
            is_note = source == ROOT / "topologies/README.md"
            if source.is_file() and "__pycache__" not in source.parts and not is_note:
                path = source.relative_to(ROOT).as_posix()
                files.append(File.generated(config, path, abs_src_path=str(source)))
    # launch.md and launch/README.md would both be written to launch/index.html, without a warning.
    files.src_uris["launch.md"].dest_uri = "fault_tolerance/index.html"
    return files


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Put in what a comment in a page stands for, and mend links."""
    for what, make in MADE.items():
        comment = f"<!-- made: {what}, by docs/hooks.py -->"
        if comment in markdown:
            markdown = markdown.replace(comment, make())
    return site_links(markdown, page.file.src_uri)


def on_page_content(content: str, **_: Any) -> str:
    """Formulas, which arithmatex has marked, as MathML."""

    def mathml(match: re.Match[str]) -> str:
        display = "block" if match["block"] else "inline"
        latex = html.unescape(match["block"] or match["inline"]).strip()
        return convert(latex, display=display)

    marked = (
        r'<div class="arithmatex">\\\[(?P<block>.*?)\\\]</div>'
        r'|<span class="arithmatex">\\\((?P<inline>.*?)\\\)</span>'
    )
    return re.sub(marked, mathml, content, flags=re.DOTALL)


def on_post_page(output: str, page: Page, **_: Any) -> str:
    """Warn, which --strict makes an error, where a reader's browser would ask another host."""
    loads = r"<(?:script|link|img|iframe)\b[^>]*\b(?:src|href)=\"?http[^\s>]*"
    for loaded in re.findall(loads, output):
        log.warning("%s loads from elsewhere: %s", page.file.src_uri, loaded)
    return output


def site_links(markdown: str, page: str) -> str:
    """Links that leave a page's folder, as they are on the site: there docs/ is the root.

    `page` is its path on the site. A README of the repository links to ../docs/plan.md, a page in
    docs/ to ../benchmarks/README.md.
    """
    folder = posixpath.dirname(page)
    here = folder if page.split("/")[0] in BESIDE else posixpath.join("docs", folder)

    def moved(match: re.Match[str]) -> str:
        target = posixpath.normpath(posixpath.join(here, match[1]))
        return "](" + posixpath.relpath(target.removeprefix("docs/"), folder or ".")

    return re.sub(r"\]\((\.\./[^)\s#:]*)", moved, markdown)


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


def rule_attributes() -> str:
    """A table of what a step rule can say about itself, from the source of `Rule`."""
    (rule,) = (
        node
        for node in ast.parse(inspect.getsource(rules)).body
        if isinstance(node, ast.ClassDef) and node.name == "Rule"
    )
    rows = ["| attribute | by default | |", "|---|---|---|"]
    for attribute, about in itertools.pairwise(rule.body):
        if isinstance(attribute, ast.Assign | ast.AnnAssign):
            assert isinstance(about, ast.Expr), "each attribute has a text"
            target = attribute.targets[0] if isinstance(attribute, ast.Assign) else attribute.target
            name, text = ast.unparse(target), _sentence(ast.literal_eval(about.value))
            default = "must be set" if attribute.value is None else ast.unparse(attribute.value)
            if name == "requires":
                text += f" {', '.join(f'`{one}`' for one in get_args(rules.Requirement))}"
            rows.append(f"| `{name}` | `{default}` | {text} |")
    return "\n".join(rows)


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
        if inner is not None and inner is not Component:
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
    elif default is None or isinstance(default, BaseModel):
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
        return "name, options" if annotation is Component else "section"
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
        sections += [f"![{name} of {SMALL} workers](pictures/{name}.svg){{ width=360 }}"]
    return "\n\n".join(sections)


def plain_to_markdown(text: str) -> str:
    """A docstring of this project: a list where a line begins with a name and what it means."""
    text = re.sub(r"(?<![`*])\*(?=\w)", r"\*", text)  # f(*inputs) is no emphasis
    text = re.sub(r"^(\w+(?:, \w+)*)(?:: |  +)(?=\S)", r"- `\1`: ", text, flags=re.MULTILINE)
    return re.sub(r"((?:^- .*\n?(?:^ +.*\n?)*)+)", r"\n\1\n", text, flags=re.MULTILINE).strip()


def topology_picture(name: str) -> bytes:
    """The SVG that `decentral topology NAME -n 16 --plot` draws."""
    return _drawn(lambda path: topologies.plot(topologies.build(SMALL, name), path))


def gap_picture() -> bytes:
    """1 - beta against the number of workers."""
    figure = Figure(figsize=(6.4, 3.6), layout="constrained")
    axes = figure.add_subplot()
    for name, label in SHOWN.items():
        gaps = [1 - topologies.beta(topologies.build(n, name)) for n in SIZES]
        axes.plot(SIZES, gaps, marker="o", ms=4, label=label)
    asymptote = 4 * math.pi**2 / 3 / np.array(SIZES, dtype=float) ** 2  # of the ring
    axes.plot(SIZES, asymptote, ls=":", color="grey", label=r"$4\pi^2/3n^2$")
    axes.set_xscale("log", base=2)
    axes.set_yscale("log")
    axes.set_xticks(SIZES, [str(size) for size in SIZES])
    axes.set_xlabel("workers n")
    axes.set_title("spectral gap 1 - β")
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False, fontsize=8)
    return _drawn(figure.savefig)


def _drawn(draw: Callable[[Path], Any]) -> bytes:
    """The SVG that `draw` makes at a path, the same at every build."""
    with tempfile.TemporaryDirectory() as folder, matplotlib.rc_context(STYLE):
        path = Path(folder) / "picture.svg"
        draw(path)
        return path.read_bytes()


# What a page's comments stand for.
MADE = {
    "the table of topologies": topology_table,
    "a section for each topology": topology_sections,
    "the keys of a config": config_keys,
    "the keys of a sweep": compare_keys,
    "the names that a config chooses from": choices,
    "the names of torch's schedulers": lr_schedules,
    "the attributes of a step rule": rule_attributes,
}

# Without a date in the pictures a build is the same as the one before.
os.environ.setdefault("SOURCE_DATE_EPOCH", "0")
