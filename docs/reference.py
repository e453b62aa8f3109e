"""Generates the lists of keys, names, topologies and commands in the pages, and the reference.

Run `python docs/reference.py` after changing them. A test checks that the pages are current.
"""

import ast
import importlib
import inspect
import itertools
import json
import re
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from types import UnionType
from typing import Annotated, Any, Literal, Union, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from typer.main import get_command

from decentral import topology as topologies
from decentral.algorithms import OUTER, SCHEDULES
from decentral.analysis.results.sweep_config import CompareConfig
from decentral.cli import app
from decentral.config.faults import Fault
from decentral.config.keys import section_of
from decentral.config.schema import Config, OptimizerPart
from decentral.config.types import Component
from decentral.engines.clock.jitter import JITTERS
from decentral.network.codecs.compression import COMPRESSORS
from decentral.tasks import MODELS, PARTITIONS, TASKS
from decentral.tasks.image_data import IMAGES
from decentral.tasks.table import TABLE_MODELS
from decentral.tasks.text import MODELS as TEXT_MODELS
from decentral.tasks.text import TEXTS
from decentral.topology import GENERATORS
from decentral.topology.weights import WEIGHTS
from decentral.training.optim.lr_schedules import LR_SCHEDULES
from decentral.utils.signatures import signature

ROOT = Path(__file__).parents[1]
SMALL, LARGE = 16, 64  # workers, for the metrics of a topology
KEYS_HEAD = ["| key | type | default | |", "|---|---|---|---|"]
# Tables of names that a config chooses from: the key, the table, parameters that are no options.
CHOICES: dict[str, tuple[str, Mapping[str, Callable[..., Any]], Collection[str]]] = {
    "Tasks": ("task.name", TASKS, ("workers", "seed", "reading")),
    "Images by name": ("task.data.name", IMAGES, ()),
    "Texts by name": ("task.data.name", TEXTS, ()),
    "Models": ("task.model.name", {**MODELS, **TEXT_MODELS}, ("shape", "classes")),
    "Models of tables": ("task.model.name", TABLE_MODELS, ()),
    "Splits of the data": ("task.partition.kind", PARTITIONS, ("labels", "workers", "seed")),
    "Mixing weights": ("topology.weights", WEIGHTS, ("graph",)),
    "Schedules of global averages": ("algorithm.schedule.name", SCHEDULES, ()),
    "Outer optimizers": ("algorithm.outer.name", OUTER, ()),
    "Codecs of CHOCO-SGD and of pseudo-gradients": ("algorithm.compression.name", COMPRESSORS, ()),
    "Variation of compute times": ("network.jitter.kind", JITTERS, ()),
}
# Users do not set these keys. config.md lists them in a section of their own.
SET_BY_DECENTRAL = (
    "lr_schedule.stretched_from",
    "over.format",
    "ray.fragments_per_shard",
    "task.reading",
)
# The public functions and classes, with the public members of each class. An entry is a promise to
# users that cannot be withdrawn: see "Releases" in CONTRIBUTING.md.
PUBLIC: dict[str, dict[str, str]] = {
    "the Python reference": {
        "decentral.Config": "",
        "decentral.run": "",
        "decentral.resume": "",
        "decentral.Result": """
            config metrics model summary directory workers best_model loss_module ema_model""",
        "decentral.Progress": "step metrics model ema_model stop",
        "decentral.Watcher": """
            begin advance evaluate end say showing_wait wants_stop""",
        "decentral.Task": "",
        "decentral.Now": "step steps epoch values",
        "decentral.Stream": "",
        "decentral.mean_over_targets": "",
        "decentral.compare": "",
        "decentral.Comparison": "sweep directory table picked best failed",
        "decentral.figure": "",
        "decentral.write_report": "",
        "decentral.compress_gradients": "",
        "decentral.wrap": "",
        "decentral.wrapper.optimizer.AveragingOptimizer": """
            step average averaged no_sync average_gradients consensus_distance rests join restart
            train eval add_param_group state_dict load_state_dict steps period bytes_sent
            batches close is_finished""",
        "decentral.Bucket": """
            url quorum grace_s patience_s delay site total_steps total_tokens outlier_factor""",
        "decentral.save": "",
        "decentral.load": "",
        "decentral.launch": "",
        "decentral.Worker": """
            number workers process processes device is_first steps log""",
        "decentral.hf.Average": "",
        "decentral.lightning.Average": "optimizer",
        "decentral.topology.build": "",
        "decentral.topology.describe": "",
        "decentral.UserError": "",
        "decentral.RunError": "",
        "decentral.WorkerError": "",
        "decentral.StepError": "",
        "decentral.PeerError": "",
    },
    "the reference for methods": {
        "decentral.training.replica.Replica": """
            x state step lr gradient descend local_step average mix_ mean_ comm averaging buffers
            shared_buffers shapes common_lr in_flight outer_device outer_threads activity
            average_buffers averaging_buffers buffer_message clip_ common_anchor count key
            shared_key losses mean_gradient mixing models record start_average start_change
            start_exact start_local_step weigh_""",
        "decentral.network.comm.Comm": "n mix minimum swap",
        "decentral.training.rule.Rule": """
            requires equation source sends keeps asynchronous plain_sgd uses_lr evaluations
            needs_precise_losses averages_gradients one_model plain_average takes_weights may_idle
            exact_when_idle overlaps custom_gossip every_step sends_models sends_changes survives
            has_schedule keeps_schedule period delay remembers_averages moves_before_gradient
            mixing_momentum""",
        "decentral.algorithms.RuleState": """
            remembers model_copies holds common starts_anew of_place""",
        "decentral.algorithms.Algorithm": """
            rule between schedule outer wire gossip_period source name clip_changes bits overlap""",
    },
}

# Names whose arguments the reference describes. Other pages explain those of the other names.
WITH_ARGUMENTS = ("decentral.Task",)
# The members that most step rules need. The other public members of these classes are listed
# without a description.
COMMON = {
    "decentral.training.replica.Replica": """
        x state step lr gradient descend local_step average mix_ mean_ comm key shared_key""",
    "decentral.training.rule.Rule": """
        requires equation source sends keeps plain_sgd uses_lr plain_average""",
    "decentral.algorithms.RuleState": "remembers model_copies",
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
        if len(rows) > 1:  # a section with only `name` is described in the overview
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
        if prefix + name in SET_BY_DECENTRAL:
            continue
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
        own = [_key_row(name, field) for name, field in fields.items()]
        if shared := [row for row in own if row in rows and re.match(r"\| `(start|stop)`", row)]:
            rows.append("| `start`, `stop` | | | As above. |")
        rows += [row for row in own if row not in shared]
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
    kind = _kind(field.annotation)
    if key in ("record.evaluate_every", "checkpoint.every"):  # validators accept the words
        kind += " or text"
    return f"| `{key}` | {kind} | {shown} | {about} |"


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
    for option in signature(made).parameters.values():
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

    parts = " ".join(text.split()).replace("|", "\\|").split("`")
    parts[::2] = [prose.replace("*", "\\*") for prose in parts[::2]]  # code needs no escapes
    return re.sub(r"docs/(\w+\.md)", link, "`".join(parts))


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
    """A section for each generator: its docstring without the section `Note`, and its options."""
    sections = []
    for name, generator in GENERATORS.items():
        options = list(signature(generator).parameters.values())[1:]  # all but n
        listed = ", ".join(f"{option.name}={option.default}" for option in options)
        about = (inspect.getdoc(generator) or "").partition("\nNote:\n")[0]
        sections += [f"### {name}", plain_to_markdown(about)]
        sections += [f"Options: `{listed}`"] if listed else []
    return "\n\n".join(sections)


def plain_to_markdown(text: str) -> str:
    """A docstring of this project: a list where a line begins with a name and what it means."""
    text = re.sub(r"(?<![`*])\*(?=\w)", r"\*", text)  # f(*inputs) is no emphasis
    text = re.sub(r"^(\w+(?:, \w+)*)(?:: |  +)(?=\S)", r"- `\1`: ", text, flags=re.MULTILINE)
    return re.sub(r"((?:^- .*\n?(?:^ +.*\n?)*)+)", r"\n\1\n", text, flags=re.MULTILINE).strip()


def commands() -> str:
    """A section for each command, with its arguments and options as `--help` describes them."""
    sections, described = [], set()
    for name, command in get_command(app).commands.items():  # pyright: ignore
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        options = [each for each in command.params if each not in arguments]
        usage = " ".join(["decentral", name, *(each.metavar for each in arguments)])
        # Several commands take the same argument, which only the first one describes.
        notes = [each.help for each in arguments if each.help not in described]
        described.update(notes)
        rows = [f"- Arguments: {_sentence(note)}" for note in notes]
        rows += [_option_row(option) for option in options]
        sections += [f"## {name}", f"`{usage}`: {_summary(command.help)}", "\n".join(rows)]
    return "\n\n".join(filter(None, sections))


def _option_row(option: Any) -> str:
    """An option with its default, if it has one, and its help text."""
    flag = "/".join([*option.opts, *option.secondary_opts])
    if option.secondary_opts and option.default is not None:
        flag = "/".join([*option.opts, *option.secondary_opts][:: 1 if option.default else -1])
    elif option.multiple:
        flag += "=" + (",".join(map(str, option.default or ())) or "VALUE")
    elif option.nargs > 1:
        flag += " VALUE" * option.nargs
    elif not option.is_flag:
        flag += f"={(option.metavar or 'VALUE') if option.default is None else option.default}"
    text = re.sub(r" May be repeated\.$", "", option.help)
    required = " Required." if option.required else ""
    return f"- `{flag}{'...' if option.multiple else ''}`: {_sentence(text)}{required}"


def public_names(names: Mapping[str, str]) -> str:
    """A section for each name of a part of PUBLIC: its signature, summary and members."""
    sections = []
    for path, members in names.items():
        module, _, name = path.rpartition(".")
        found = getattr(importlib.import_module(module), name)
        summary = _summary(inspect.getdoc(found) or "")
        # Users construct few of the classes that have members, and Config takes the config's keys.
        is_called = not members or name == "Average"
        shown = _signature(found) if is_called and found is not Config else ""
        sections += [f"### {path}", f"`{name}{shown}`: {summary}" if shown else summary]
        is_brief = name not in ("Bucket", "Comparison", "RuleState")  # no page adds to these
        common = COMMON.get(path, members).split()
        sections += ["\n".join(_member_row(found, member, is_brief) for member in common)]
        if rare := [member for member in members.split() if member not in common]:
            labels = ", ".join(f"`{_member_label(found, member)}`" for member in rare)
            sections += [f"Members for special cases, which the source describes: {labels}."]
        if path in WITH_ARGUMENTS:
            sections += [_argument_rows(found)]
    return "\n\n".join(filter(None, sections))


def _argument_rows(function: Callable[..., Any]) -> str:
    """A row for each argument, with the first sentence of its description in the docstring."""
    texts = _entries(function, "Args")
    names = [name for name in signature(function).parameters if name[0] != "_"]
    return "\n".join(f"- `{name}`: {_summary(texts[name], is_brief=True)}" for name in names)


def _member_label(owner: type, name: str) -> str:
    """A method with its signature, or an attribute with its default."""
    member = getattr(owner, name, None)
    if inspect.isfunction(member):
        return name + _signature(member)
    is_attribute = name in _attribute_texts(owner) or f"self.{name} = " in inspect.getsource(owner)
    if not (is_attribute or isinstance(member, property)):
        raise ValueError(f"{owner.__name__}.{name} is public, but is missing")
    return f"{name}={member}" if isinstance(member, int | float) else name


def _member_row(owner: type, name: str, is_brief: bool) -> str:
    """A member's label and description."""
    label, member = _member_label(owner, name), getattr(owner, name, None)
    is_code = inspect.isfunction(member) or isinstance(member, property)
    text = member.__doc__ if is_code else None  # not a docstring that torch's class has
    text = _attribute_texts(owner).get(name, text)
    return f"- `{label}`: {_summary(text, is_brief)}" if text else f"- `{label}`"


def _entries(owner: Callable[..., Any], title: str) -> dict[str, str]:
    """The descriptions in a section of a docstring, such as `Args`, by name."""
    section = (inspect.getdoc(owner) or "").partition(f"{title}:\n")[2].partition("\n\n")[0]
    return dict(re.findall(r"^    \**(\w+): (.*(?:\n {5,}.*)*)", section, flags=re.MULTILINE))


def _attribute_texts(owner: type) -> dict[str, str]:
    """The descriptions in the section `Attributes` of a class, and those below its assignments."""
    texts = _entries(owner, "Attributes")
    (definition,) = ast.parse(inspect.getsource(owner)).body
    assert isinstance(definition, ast.ClassDef)
    for statement, following in itertools.pairwise(definition.body):
        match statement, following:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(text))),
            ):
                texts[name] = text
    return texts


def _signature(function: Callable[..., Any]) -> str:
    """The parameters with their defaults, without `self` and without annotations."""
    if isinstance(function, type) and not inspect.isfunction(function.__init__):
        return ""  # an exception that takes only a message
    parameters = [
        each.replace(annotation=each.empty)
        for each in signature(function).parameters.values()
        if each.name != "self" and each.name[0] != "_"
    ]
    text = str(inspect.Signature(parameters)).replace("<factory>", "...")
    return re.sub(r"<(?:built-in )?function (\w+)[^>]*>", r"\1", text)


def _summary(docstring: str, is_brief: bool = False) -> str:
    """The first paragraph of a docstring on one line, or if `is_brief`, its first sentence."""
    text = " ".join(docstring.partition("\n\n")[0].split())
    parts = (re.split(r"(?<=[^.]\.) (?=[A-Z`])", text)[0] if is_brief else text).split("`")
    parts[::2] = [part.replace("*", "\\*").replace("<", "&lt;") for part in parts[::2]]
    return "`".join(parts)


# What a page's comments stand for.
MADE = {
    "the table of topologies": topology_table,
    "a section for each topology": topology_sections,
    "the keys of a config": config_keys,
    "the keys of a sweep": compare_keys,
    "the names that a config chooses from": choices,
    "the names of torch's schedulers": lr_schedules,
    "the commands": commands,
    **{title: partial(public_names, names) for title, names in PUBLIC.items()},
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
