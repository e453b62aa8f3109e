"""The manual lists every key and public name, shows code as it is, and sets internal keys apart."""

import re
from collections.abc import Iterator
from typing import Any, get_args, get_origin

import pytest
from pydantic import BaseModel

from decentral.analysis.results.sweep_config import CompareConfig
from decentral.config.faults import Fault
from decentral.config.schema import Config
from docs import reference
from tests.helpers.pages import ROOT

DOCS = ROOT / "docs"


@pytest.mark.parametrize("page", sorted(DOCS.glob("*.md")), ids=lambda page: page.stem)
def test_no_code_span_has_an_escaped_asterisk(page):
    """Markdown shows a backslash in code as it is."""
    prose = re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)
    assert [span for span in prose.split("`")[1::2] if "\\*" in span] == []


def test_the_reference_escapes_asterisks_only_outside_code():
    assert "which may contain `*`." in reference.config_keys()
    assert reference._sentence("`a*` matches ours*.") == "`a*` matches ours\\*."


@pytest.mark.parametrize("key", reference.SET_BY_DECENTRAL)
def test_a_key_that_decentral_sets_is_listed_apart_from_the_others(key):
    above, _, rest = (DOCS / "config.md").read_text().partition("## Keys that decentral sets")
    section, _, below = rest.partition("\n## ")
    assert f"`{key}`" in section
    assert not re.search(rf"`({key}|{key.rpartition('.')[2]})[`=:]", above + below)


def dotted_keys(annotation: Any, prefix: str = "") -> Iterator[str]:
    """Yield the keys of all sections in a type, as the command line names them."""
    if get_origin(annotation) is list:  # faults and loggers have no dotted names
        return
    if get_origin(annotation) is dict:
        prefix += "NAME."
    for inner in get_args(annotation):
        yield from dotted_keys(inner, prefix)
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        for name, field in annotation.model_fields.items():
            yield prefix + name
            yield from dotted_keys(field.annotation, f"{prefix}{name}.")


@pytest.mark.parametrize(
    ("schema", "page", "nested_key"),
    [
        (Config, "config.md", "optimizer.param_groups.NAME.lr"),
        (CompareConfig, "compare.md", "pick.by"),
    ],
)
def test_every_key_of_the_schema_is_in_the_manual(schema, page, nested_key):
    keys, text = [*dotted_keys(schema)], (DOCS / page).read_text()
    assert nested_key in keys
    assert [key for key in keys if f"`{key}`" not in text] == []


@pytest.mark.parametrize("fault", get_args(get_args(Fault)[0]))
def test_every_key_of_a_fault_is_in_the_manual(fault):
    (kind,) = get_args(fault.model_fields["kind"].annotation)
    below = (DOCS / "config.md").read_text().partition(f"| **`kind: {kind}`** |")[2]
    rows = re.split(r"\n\| \*\*|\n\n", below)[0]
    assert [key for key in fault.model_fields if f"`{key}`" not in rows] == ["kind"]


def test_every_public_name_and_member_is_in_the_manual():
    manual = "\n".join(page.read_text() for page in DOCS.glob("*.md"))
    sections = dict(re.findall(r"^### (\S+)\n(.*?)(?=^#|^<!--)", manual, re.MULTILINE | re.DOTALL))
    # The page on own methods shows only the names that a rule needs.
    shown = reference.DESCRIBED | reference.PUBLIC["the Python reference"]
    for path, members in shown.items():
        listed = re.findall(r"(?:^- |[:,] )`(\w+)", sections[path], re.MULTILINE)
        assert {*members.split()} <= {*listed}, path
    assert all(path in manual for names in reference.PUBLIC.values() for path in names)
