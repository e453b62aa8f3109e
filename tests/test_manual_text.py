"""The generated parts of the manual show code as it is, and keep internal keys apart."""

import re

import pytest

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
    assert "such as ours\\*." in reference.commands()


@pytest.mark.parametrize("key", reference.SET_BY_DECENTRAL)
def test_a_key_that_decentral_sets_is_listed_apart_from_the_others(key):
    above, _, rest = (DOCS / "config.md").read_text().partition("## Keys that decentral sets")
    section, _, below = rest.partition("\n## ")
    assert f"| `{key}` |" in section
    assert not re.search(rf"`({key}|{key.rpartition('.')[2]})[`=:]", above + below)
