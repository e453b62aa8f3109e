"""Generates the lists of keys, names, topologies and commands in the pages, and the reference.

Run `python docs/reference.py` after changing them. A test checks that the pages are current.
"""

import ast
import importlib
import inspect
import itertools
import json
import re
import textwrap
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from pydantic import BaseModel
from pydantic.fields import FieldInfo
from typer.main import get_command

# Import these before Ray replaces `print`, which is the default of their argument `say`.
from decentral import figure, write_report  # noqa: F401
from decentral import topology as topologies
from decentral.algorithms import OUTER, SCHEDULES
from decentral.analysis.results.sweep_config import CompareConfig
from decentral.cli import app
from decentral.config.faults import Fault
from decentral.config.keys import section_of
from decentral.config.schema import Config, ParamGroup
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
WORKERS = 16  # for the metrics of a topology
KEYS_HEAD = ["| key | default | |", "|---|---|---|"]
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

# The members that most users need. The Python reference lists the other public members without a
# description, which `help` shows.
DESCRIBED = {
    "decentral.Result": """
        config metrics model summary directory workers best_model loss_module ema_model""",
    "decentral.Progress": "step metrics model stop",
    "decentral.Now": "step steps epoch values",
    "decentral.Comparison": "table picked best failed",
    "decentral.Bucket": """
        url quorum grace_s patience_s delay site total_steps total_tokens outlier_factor""",
    "decentral.training.replica.Replica": """
        x state step lr gradient descend local_step average mix_ mean_""",
    "decentral.training.rule.Rule": "requires keeps plain_sgd uses_lr plain_average",
    "decentral.algorithms.Algorithm": "rule between schedule",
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
    """The names that a config chooses from: a list for each key, with options and meaning."""
    parts = []
    for title, (key, table, given) in CHOICES.items():
        rows = []
        for name, made in table.items():
            summary = _summary(inspect.getdoc(made) or "")
            options = _options(made, given)
            label = f"`{name}` ({options})" if options else f"`{name}`"
            rows.append(f"- {label}: {summary}")
        parts.append("\n".join([f"### {title}", "", f"`{key}`:", "", *rows]))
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
        if name == "param_groups":  # the user names each group
            rows += _key_rows(ParamGroup, f"{prefix}{name}.NAME.")
        elif inner is not None and inner is not Component:
            rows += _key_rows(inner, f"{prefix}{name}.")
    return rows


def _fault_rows() -> list[str]:
    """The keys of each kind of fault, after a row that says what it does."""
    rows = []
    for fault in get_args(get_args(Fault)[0]):
        fields = dict(fault.model_fields)
        (kind,) = get_args(fields.pop("kind").annotation)
        rows.append(f"| **`kind: {kind}`** | | {_summary(inspect.getdoc(fault) or '')} |")
        own = [_key_row(name, field) for name, field in fields.items()]
        if shared := [row for row in own if row in rows and re.match(r"\| `(start|stop)`", row)]:
            rows.append("| `start`, `stop` | | As above. |")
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
    values = [f"`{value}`" for value in _literals(field.annotation)]
    if any(value not in f"{shown} {about}" for value in values):
        about += f" One of {', '.join(values)}."
    return f"| `{key}` | {shown} | {_in_cell(about)} |"


def _literals(annotation: Any) -> list[Any]:
    """The fixed values that a type allows."""
    if get_origin(annotation) is Literal:
        return [*get_args(annotation)]
    return [value for inner in get_args(annotation) for value in _literals(inner)]


def _in_cell(text: str) -> str:
    return text.replace("|", "\\|")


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
    """Text of the code as one line of Markdown. A page that it names becomes a link."""

    def link(match: re.Match[str]) -> str:
        title = (ROOT / "docs" / match[1]).read_text().split("# ", 1)[1].split("\n", 1)[0]
        return f"[{title}]({match[1]})"

    parts = " ".join(text.split()).split("`")
    # Code needs no escapes.
    parts[::2] = [prose.replace("*", "\\*").replace("<", "&lt;") for prose in parts[::2]]
    return re.sub(r"docs/(\w+\.md)", link, "`".join(parts))


def _wrapped(text: str) -> str:
    return textwrap.fill(text, 100, break_long_words=False, break_on_hyphens=False)


def topology_table() -> str:
    """A row for each generator, with its options, its summary, its neighbours and its beta."""
    rows = ["| topology | options | | neighbours | beta |", "|---|---|---|---|---|"]
    for name, generator in GENERATORS.items():
        facts = topologies.describe(topologies.build(WORKERS, name))
        cells = [
            f"`{name}`",
            _options(generator, given=("n",)),
            _in_cell(_summary(inspect.getdoc(generator) or "")),
            str(facts["degree"]["max"]),
            f"{facts['beta']:.4f}".replace("0.0000", "0"),
        ]
        rows.append(f"| {' | '.join(cells)} |")
    return "\n".join(rows)


def commands() -> str:
    """A section for each command, with its usage, its summary and the names of its options."""
    sections = []
    for name, command in get_command(app).commands.items():  # pyright: ignore
        arguments = [each for each in command.params if each.param_type_name == "argument"]
        options = [each for each in command.params if each not in arguments]
        usage = " ".join(["decentral", name, *(each.metavar for each in arguments)])
        sections += [f"## {name}", f"`{usage}`: {_summary(command.help)}"]
        if flags := ["/".join([*each.opts, *each.secondary_opts]) for each in options]:
            sections.append(_wrapped("Options: " + ", ".join(f"`{flag}`" for flag in flags)))
    return "\n\n".join(sections)


def public_names(names: Mapping[str, str], lists_all: bool = True) -> str:
    """A section for each name of a part of PUBLIC: its signature, summary and members.

    Without `lists_all`, only the DESCRIBED members are shown, but all must exist.
    """
    sections = []
    for path, members in names.items():
        module, _, name = path.rpartition(".")
        found = getattr(importlib.import_module(module), name)
        summary = _summary(inspect.getdoc(found) or "")
        # Users construct few of the classes that have members, and Config takes the config's keys.
        is_called = not members or name == "Average"
        shown = _signature(found) if is_called and found is not Config else ""
        labels = {member: _member_label(found, member) for member in members.split()}
        described = [member for member in labels if member in DESCRIBED.get(path, "").split()]
        if not (described or lists_all):
            continue
        sections += [f"### {path}", f"`{name}{shown}`: {summary}" if shown else summary]
        rows = [f"- `{labels[member]}`: {_member_summary(found, member)}" for member in described]
        sections.append("\n".join(rows))
        others = [f"`{label}`" for member, label in labels.items() if member not in described]
        if others and lists_all:
            sections.append(f"{'Other members' if described else 'Members'}: {', '.join(others)}.")
    return "\n\n".join(filter(None, sections))


def _member_label(owner: type, name: str) -> str:
    """A method with its signature, or an attribute with its default."""
    member = getattr(owner, name, None)
    if inspect.isfunction(member):
        return name + _signature(member)
    is_attribute = name in _attribute_texts(owner) or f"self.{name} = " in inspect.getsource(owner)
    if not (is_attribute or isinstance(member, property)):
        raise ValueError(f"{owner.__name__}.{name} is public, but is missing")
    return f"{name}={member}" if isinstance(member, int | float) else name


def _member_summary(owner: type, name: str) -> str:
    """The first sentence of a member's description."""
    text = _attribute_texts(owner).get(name) or getattr(owner, name).__doc__
    return re.split(r"(?<=[^.]\.) (?=[A-Z`])", _summary(text))[0]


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


def _summary(docstring: str) -> str:
    """The first paragraph of a docstring, as one line of Markdown."""
    return _sentence(docstring.partition("\n\n")[0])


# What a page's comments stand for.
MADE = {
    "the table of topologies": topology_table,
    "the keys of a config": config_keys,
    "the keys of a sweep": compare_keys,
    "the names that a config chooses from": choices,
    "the names of torch's schedulers": lr_schedules,
    "the commands": commands,
    "the Python reference": partial(public_names, PUBLIC["the Python reference"]),
    "the reference for methods": partial(
        public_names, PUBLIC["the reference for methods"], lists_all=False
    ),
}


def updated(markdown: str) -> str:
    """Return a page with the current text between each pair of marks."""
    marked = r"(<!-- made: ([^>]*), by docs/reference.py -->).*?(<!-- end of made -->)"
    return re.sub(
        marked, lambda m: f"{m[1]}\n\n{MADE[m[2]]()}\n\n{m[3]}", markdown, flags=re.DOTALL
    )


if __name__ == "__main__":
    for page in (ROOT / "docs").glob("*.md"):
        text = page.read_text(encoding="utf-8")
        if (current := updated(text)) != text:
            page.write_text(current, encoding="utf-8")
