"""Reads, overrides, validates and writes configs. Start at `load`.

The options of a task, a topology or a method are validated later, when resolving.py builds them.
"""

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from enum import Enum
from pathlib import Path, PurePath
from typing import Any

import yaml

from decentral.compat.module_paths import with_current_paths
from decentral.config.decoding import decode
from decentral.config.epochs import INTERVALS, in_steps
from decentral.config.given import (
    FUNCTION_SECTIONS,
    ConfigObject,
    TextKey,
    as_config,
    is_user_defined,
    key_in,
)
from decentral.config.limits import MAX_BYTES, MAX_VALUES, check_size
from decentral.config.objects import is_object, name_of
from decentral.config.paths import VARIABLE, expand_home, expand_variables
from decentral.config.scaling import has_scaled_lr, scale_learning_rate
from decentral.config.schema import CHOSEN_BY_KIND, Config
from decentral.config.shipped import shipped_config, shipped_graph
from decentral.config.storing import with_names
from decentral.config.types import EPOCH, OneEpoch
from decentral.errors import UserError
from decentral.utils.masking import masked
from decentral.utils.messages import warn
from decentral.utils.signatures import signature

IPV6 = re.compile(r"\[[0-9a-fA-F:.]+\]:\d+")  # [address]:port, which is a malformed list in YAML
INTEGER, FLOAT = "tag:yaml.org,2002:int", "tag:yaml.org,2002:float"
ZERO_PADDED = re.compile(r"[-+]?0[0-9_]+")  # in YAML 1.1 octal, or a text if it has an 8 or a 9

# Text that is copied from a page has non-breaking spaces. They count as spaces where YAML needs or
# allows one, but not inside names and quotes.
_BLANKS = "[ \u00a0\u2007\u202f]+"
SPACES = re.compile(
    rf"""(?<![\w'"])(?P<quoted>"[^"\n]*"|'[^'\n]*')|^(?:{_BLANKS})?(?:-{_BLANKS})+|^{_BLANKS}"""
    rf"|(?<=[:,{{\[]){_BLANKS}|{_BLANKS}(?=[:,#}}\]]|$)",
    re.MULTILINE,
)
REMOVE: Any = object()  # as the value of an override: removes even a user's option

type Source = str | Path | Mapping[str, Any] | Config


def load(source: Source, overrides: Mapping[str, Any] | None = None) -> Config:
    """Load a config, apply overrides, and validate it.

    Paths are made absolute, because a run may be resumed from another directory. `scale_lr` is
    applied, so the result has the optimizer options that the run uses with all its workers.

    Args:
        source: the path of a YAML file, the name of a config that ships with decentral, a mapping,
            or a Config.
        overrides: dotted keys and their values, such as {"task.batch_size": 8}. The value None
            removes a key, so that its default applies. Only a user's function gets it as a value.

    Returns:
        The validated config.

    Raises:
        UserError: if the config is unreadable or invalid. The message names each invalid key, its
            value, and what is allowed.
    """
    raw, folder = open_config(source)
    raw = override(raw, overrides or {})
    if raw.get("compare") is not None:
        raise UserError(
            "makes this a sweep; run it with decentral compare. To train the rest of the config"
            " once, add compare=null",
            "compare",
        )
    find_files(raw, folder)
    _make_checkpoint_path_absolute(raw)
    config = in_steps(Config(**raw), source if isinstance(source, Config) else None)
    if config.scale_lr is not None:
        return scale_learning_rate(config)
    if isinstance(source, Config) and has_scaled_lr(source):
        return config.model_copy(update={"scale_lr": None})  # keeps `has_scaled_lr` true
    return config


def dump(config: Config) -> str:
    """Serialize the config as YAML, including defaults. Raise UserError if it is too large.

    `load` reads it back to an equal config, except for Python objects and secrets.
    """
    raw = with_names(config).known()
    for section, key in INTERVALS:
        # With `steps`, a number would count steps, and `epoch` follows the samples.
        if config.epochs is None and isinstance(getattr(getattr(config, section), key), OneEpoch):
            raw[section][key] = EPOCH
    check_size(raw)
    text = to_yaml(raw)
    if len(text) > MAX_BYTES:
        raise UserError(
            f"a stored config has at most {MAX_BYTES} bytes, but this one needs {len(text)}; put"
            " large options in a file, and pass its path"
        )
    return text


# Overrides


def parse_overrides(words: list[str]) -> dict[str, Any]:
    """Parse command-line overrides: `["a.b=1", "c=null"]` becomes `{"a.b": 1, "c": None}`."""
    overrides = {}
    for word in words:
        key, equals, value = word.partition("=")
        if not equals or not key:
            raise UserError(f"an override is key=value, for example steps=100; got {word!r}")
        try:
            overrides[key] = value if IPV6.fullmatch(value) else _parse(value)
        except ValueError:
            raise UserError(f"the value is not YAML; got {value!r:.80}", key) from None
    return overrides


def override(raw: Mapping[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of `raw` with the dotted keys in `overrides` set, creating missing sections.

    `steps` and `epochs` replace each other, as do `record.evaluate_every` and `record.evaluations`.
    A bare kind, as in `task.partition=dirichlet`, keeps the options of a section of that kind.

    Raises:
        UserError: if the path of a key passes through a value that is not a section.
    """
    check_size(raw)
    changed = dict(as_config(raw))
    for key, other in ("steps", "epochs"), ("epochs", "steps"):
        if overrides.get(key) is not None:
            changed.pop(other, None)
    if overrides.get("steps_per_epoch") is not None and changed.get("epochs") is not None:
        changed.pop("steps", None)  # a stored config has derived it from the previous value
    for key, other in ("evaluate_every", "evaluations"), ("evaluations", "evaluate_every"):
        if overrides.get(f"record.{key}") is not None and isinstance(changed.get("record"), dict):
            changed["record"].pop(other, None)
    for key, value in overrides.items():
        _set_key(changed, key, None if value is REMOVE else value)
    for key, value in overrides.items():  # only now is the section's function known
        place, _, option = key.partition(".")
        if value is None and place in FUNCTION_SECTIONS and _takes(changed.get(place), option):
            changed[place][option] = None
    return changed


def _set_key(raw: dict[str, Any], key: str, value: Any) -> None:
    """Set the dotted `key` in `raw`, in place, creating missing sections."""
    check_size(value, key)
    *parents, last = key.split(".")
    is_within_option = len(parents) > 1 and parents[0] in FUNCTION_SECTIONS
    objects: dict[int, ConfigObject] = {}  # those that the key passes through, by depth
    section = raw
    for depth, parent in enumerate(parents, 1):
        if section.get(parent) is None:
            section[key_in(section, parent)] = {}
        elif parents == ["ema"] and not isinstance(section[parent], dict):
            section[parent] = {"decay": section[parent]}
        elif isinstance(section[parent], str) or is_object(section[parent]):
            # Expand a bare name or object to a section, so that it can take options.
            has_kind = ".".join(parents[:depth]) in CHOSEN_BY_KIND
            section[parent] = {"kind" if has_kind else "name": section[parent]}
        section = section[parent]
        if not isinstance(section, dict):
            path = ".".join(parents[:depth])
            raise UserError(f"cannot be set: {path} is {section!r}, not a section", key)
        if is_within_option and depth > 1 and isinstance(section, ConfigObject):
            objects[depth] = section
    before = section.get(last)
    is_bare_kind = key in CHOSEN_BY_KIND and isinstance(value, str)
    if is_bare_kind and isinstance(before, dict) and before.get("kind") in (None, value):
        value = before | {"kind": value}
    if value is None and parents and parents[0] in FUNCTION_SECTIONS:  # None is a value there
        section.pop(last, None)
    else:
        section[key_in(section, last)] = as_config(value)
    for depth, each in reversed(objects.items()):
        each.apply_override([*parents[depth:], last], value, key)


def _takes(section: Any, option: str) -> bool:
    """Return whether a config's `section` names a user's function with the parameter `option`."""
    if isinstance(section, dict) and is_user_defined(name := section.get("name", "")):
        from decentral.config.user_code import named_object  # imports torch

        with suppress(UserError, TypeError, ValueError):  # building the run reports a wrong name
            function = name if is_object(name) else named_object(name, "name")
            return option in signature(function).parameters
    return False


# Paths


def find_files(raw: dict[str, Any], folder: Path) -> None:
    """Make the paths of graph files and of a built-in task's data in `raw` absolute, in place.

    A relative path is looked up in the working directory first, then in `folder`.
    """
    task, network = raw.get("task"), raw.get("network")
    data = task.get("data") if isinstance(task, dict) else None
    for section, key in (
        (raw.get("topology"), "file"),
        (network, "file"),
        (task, "file"),
        (task, "test_file"),
        (data, "path"),  # or a name on Hugging Face
    ):
        if not isinstance(section, dict) or is_user_defined(section.get("name")):
            continue
        name = section.get(key)
        if isinstance(name, str):
            if name.startswith("~"):
                name = section[key] = str(expand_home(name))
            beside = not os.path.exists(name) and os.path.exists(folder / name)
            if section is network and (graph := shipped_graph(name)) is not None:
                section[key] = str(graph)
            elif key != "path" or beside or os.path.exists(name):
                section[key] = str((folder / name if beside else Path(name)).absolute())


def _make_checkpoint_path_absolute(raw: dict[str, Any]) -> None:
    """Make `checkpoint.path` in the config `raw` absolute, in place.

    URLs and paths with variables stay as they are; see `with_expanded_path`.
    """
    section = raw.get("checkpoint")
    if not isinstance(section, dict):
        return
    path = section.get("path")
    if isinstance(path, str) and path and "://" not in path and not VARIABLE.search(path):
        section["path"] = str(expand_home(path).absolute())


def with_expanded_path(config: Config, source: Source, overrides: Mapping[str, Any]) -> Config:
    """Expand the environment variables in `checkpoint.path`, for a run that is about to start.

    `config` was loaded from `source` and `overrides`. A path from a run directory is not expanded,
    because an untrusted run must not be able to read the environment.
    """
    key = "checkpoint.path"
    path = config.checkpoint.path
    if path is None or not VARIABLE.search(path):
        return config
    is_overridden = {key, "checkpoint"} & overrides.keys()
    if (
        isinstance(source, str | Path)
        and not is_overridden
        and is_config_of_run(expand_home(source))
    ):
        return config
    return load(config, {key: expand_variables(path, key)})


def is_config_of_run(file: Path) -> bool:
    """Return whether `file` is the config that a run has stored in its directory."""
    return file.name == "config.yaml" and file.with_name("metrics.jsonl").exists()


def overridden_address(overrides: Mapping[str, Any]) -> str | None:
    """Return the `ray.address` that `overrides` set, or None."""
    section = as_config(overrides.get("ray"))
    in_section = section.get("address") if isinstance(section, dict) else None
    return overrides.get("ray.address", in_section)


def check_cluster(stored: str | None, overrides: Mapping[str, Any]) -> None:
    """Raise UserError if a stored config would join a Ray cluster that the user has not named.

    A Ray cluster can run code in every process that joins it, so an untrusted run directory must
    not be able to choose the cluster.

    `stored` is that config's `ray.address`. `overrides` or RAY_ADDRESS must name the same address.
    """
    named = [overridden_address(overrides)]
    if environment := os.environ.get("RAY_ADDRESS"):
        named += [environment, "auto"]  # auto then stands for that address
    if stored is not None and stored not in named:
        raise UserError(
            f"the stored config joins the Ray cluster {stored!r}, which can then run code here. If"
            f" you trust it, add ray.address={stored}. Otherwise add ray.address=null to start a"
            " cluster on this machine",
            "ray.address",
        )


# YAML


def open_config(source: Source) -> tuple[dict[str, Any], Path]:
    """Read a config without validating it.

    Returns its keys as a mapping, and the folder in which to look up its relative paths.
    """
    if isinstance(source, Config | Mapping):
        return dict(as_config(source)), Path()
    if not isinstance(source, str | Path):
        raise UserError(
            "a config is the path of a YAML file, a mapping, or a decentral.Config; got"
            f" {type(source).__name__}"
        )
    path = expand_home(source)
    if not path.exists():
        path = shipped_config(source) or path
    return read(path), path.parent


def read(path: Path) -> dict[str, Any]:
    """Read a YAML file as an unvalidated mapping. Raise UserError if that is not possible."""
    try:
        with open(path, "rb") as file:
            content = file.read(MAX_BYTES + 1)
    except (OSError, ValueError) as error:  # ValueError: a path with a null character
        reason = getattr(error, "strerror", None) or error
        raise UserError(f"cannot read the config {path}: {reason}") from None
    if len(content) > MAX_BYTES:
        raise UserError(f"{path} is not a config: it has more than {MAX_BYTES} bytes")
    try:
        raw = _parse(decode(content, str(path)))
    except ValueError as error:
        raise UserError(f"{path} is not YAML: {' '.join(str(error).split())}") from None
    check_size(raw)
    if not isinstance(raw, dict):
        raise UserError(f"{path} must hold a mapping of keys such as workers: 8; got {raw!r:.80}")
    return with_current_paths(raw)


def to_yaml(raw: Mapping[str, Any]) -> str:
    """Serialize plain data as YAML, with masks in place of secrets."""
    return yaml.dump(masked(raw), Dumper=_Dumper, sort_keys=False)


class _Loader(yaml.SafeLoader):
    """A SafeLoader that reads 1e-3 and 030 as YAML 1.2 does, and rejects duplicate keys."""

    _entries = 0  # of all mappings so far, which merge keys can multiply
    _nodes = 0

    def compose_node(self, parent: Any, index: Any) -> yaml.Node | None:
        """Compose a value, within the limit on the size of a config."""
        self._nodes += 1
        if self._nodes > MAX_VALUES:
            raise yaml.YAMLError(f"it has more than {MAX_VALUES} values")
        return super().compose_node(parent, index)

    def compose_sequence_node(self, anchor: Any) -> yaml.SequenceNode:
        """Compose a YAML list. In a list of numbers such as [030, 060, 090], 090 is a number too.

        Elsewhere 090 remains a text: stored configs, which have no lists in brackets, contain such
        texts without quotes.
        """
        node = super().compose_sequence_node(anchor)
        others = [item for item in node.value if item.tag not in (INTEGER, FLOAT)]
        are_padded = all(
            isinstance(item, yaml.ScalarNode)
            and not item.style
            and ZERO_PADDED.fullmatch(item.value)
            for item in others
        )
        if node.flow_style and are_padded and len(others) < len(node.value):
            for item in others:
                item.tag = INTEGER
        return node

    def construct_number(self, node: yaml.ScalarNode) -> int | float:
        """Construct a number, with a warning if YAML reads it in base 60."""
        text = node.value
        if node.tag == INTEGER and ZERO_PADDED.fullmatch(text):
            return int(text.replace("_", ""))
        number = (self.construct_yaml_int if node.tag == INTEGER else self.construct_yaml_float)(
            node
        )
        if ":" in text:
            message = "YAML reads %s in base 60, as %s; write that number, or %r for a text"
            warn(message, text, number, text)
        return number

    def compose_mapping_node(self, anchor: Any) -> yaml.MappingNode:
        node = super().compose_mapping_node(anchor)
        lines: dict[str, int] = {}
        for key, _ in node.value:
            line = key.start_mark.line + 1
            if isinstance(key, yaml.ScalarNode) and key.value in lines:
                places = f"line {lines[key.value]} and in line {line}"
                raise yaml.YAMLError(f"it sets {key.value} in {places}; remove one")
            lines[str(key.value)] = line
            if key.value == "on":  # of `compare`; YAML 1.1 reads it as true
                key.tag = self.DEFAULT_SCALAR_TAG
        return node

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Expand merge keys (<<), within the limit on the size of a config."""
        super().flatten_mapping(node)
        self._entries += len(node.value)
        if self._entries > MAX_VALUES:
            raise yaml.YAMLError(f"its mappings have more than {MAX_VALUES} keys")


class _Dumper(yaml.SafeDumper):
    """A SafeDumper that quotes strings such as "1e-3", and writes objects by their name."""

    def represent_key(self, key: TextKey) -> yaml.Node:
        """Write a key as it was given if it is a scalar, and otherwise as a text."""
        is_scalar = type(key.original) in (int, float, bool, type(None))
        return self.represent_data(key.original if is_scalar else str(key))


_Dumper.add_multi_representer(
    object, lambda dumper, value: dumper.represent_str(str(name_of(value)))
)

_Dumper.add_multi_representer(PurePath, lambda dumper, path: dumper.represent_str(str(path)))
_Dumper.add_multi_representer(Enum, lambda dumper, member: dumper.represent_data(member.value))
_Dumper.add_representer(TextKey, _Dumper.represent_key)
_Dumper.add_representer(ConfigObject, _Dumper.represent_dict)

for _tag in (INTEGER, FLOAT):
    _Loader.add_constructor(_tag, _Loader.construct_number)

for _kind in (_Loader, _Dumper):
    _kind.add_implicit_resolver(
        FLOAT,
        re.compile(r"^[-+]?(\d[\d_]*)(\.[\d_]*)?[eE][-+]?\d+$"),
        list("-+0123456789"),
    )


def _parse(text: str) -> Any:
    """Parse YAML into plain data, never Python objects. Raise ValueError if it is invalid."""
    if not text.isascii():
        text = SPACES.sub(lambda match: match["quoted"] or re.sub(r"\s", " ", match[0]), text)
    try:
        return yaml.load(text, Loader=_Loader)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    except Exception as error:  # the parser raises many types, for example for the date 2026-99-99
        raise ValueError(str(error) or type(error).__name__) from None
