"""Each name in the manual works after a bare `import decentral`, which stays quick."""

import ast
import re
from pathlib import Path

import pytest

import decentral
from tests.helpers.runs import python

ROOT = Path(__file__).parents[1]
DOTTED = re.compile(r"(?<![\w./-])decentral(?:\.[A-Za-z_]\w*)+")


@pytest.mark.slow
def test_each_name_in_the_manual_is_an_attribute():
    pytest.importorskip("lightning")
    pytest.importorskip("transformers")
    pages = [ROOT / "README.md", *ROOT.glob("docs/*.md")]
    names = {name for page in pages for name in DOTTED.findall(page.read_text())}
    assert "decentral.topology.describe" in names
    # An import sets the attribute of its package, so the lowest packages come first.
    first = "decentral.topology", "decentral.network", "decentral.training"
    ordered = [name for start in first for name in names if name.startswith(start)]
    python("-c", "\n".join(["import decentral", *ordered, *sorted(names)]))


@pytest.mark.slow
def test_a_bare_import_loads_no_large_library():
    program = "import decentral, sys; print({'torch', 'numpy', 'pydantic'} & sys.modules.keys())"
    assert python("-c", program).split() == ["set()"]


def test_type_checkers_see_every_public_name():
    tree = ast.parse(Path(decentral.__file__).read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    names = {alias.asname or alias.name for node in imports for alias in node.names}
    assert {*decentral.__all__} <= names
