"""The package has the tree that docs/design.md shows, and texts name only files that exist."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "decentral"
MAX_MODULES = 25


def folders_of(parent):
    return {path.parent.name for path in parent.glob("*/__init__.py")}


def test_the_design_begins_with_all_folders_in_the_order_of_their_imports():
    tree = (ROOT / "docs/design.md").read_text().split("```")[1]
    top = re.findall(r"^  (\w+)/ ", tree, re.MULTILINE)
    assert {*top} == folders_of(PACKAGE)
    assert {*re.findall(r"^    (\w+)/ ", tree, re.MULTILINE)} == folders_of(PACKAGE / "engines")
    contract = (ROOT / "pyproject.toml").read_text().partition("\nlayers = [")[2].partition("]")[0]
    assert top == [layer for layer in re.findall(r'"(\w+)"', contract) if layer in top]


@pytest.mark.slow
def test_each_folder_is_small_and_says_what_belongs_in_it():
    for folder in {path.parent for path in PACKAGE.rglob("*.py")}:
        assert ast.get_docstring(ast.parse((folder / "__init__.py").read_text())), folder
        assert len([*folder.glob("*.py")]) <= MAX_MODULES, folder


@pytest.mark.slow
def test_the_folders_of_tests_mirror_the_package():
    tests = ROOT / "tests"
    folders = {path.parent.relative_to(tests) for path in tests.rglob("test_*.py")}
    assert {folder for folder in folders if not (PACKAGE / folder).is_dir()} == {Path("benchmarks")}


@pytest.mark.slow
def test_docstrings_comments_and_pages_name_only_modules_that_exist():
    """A path may omit its first folders. Names without a folder may be files of users."""
    folders = "decentral", "tests", "benchmarks", "docs", "examples", "launch"
    files = [path for name in folders for path in (ROOT / name).rglob("*.py")]
    existing = [f"/{path.relative_to(ROOT)}" for path in files]
    texts = [*PACKAGE.rglob("*.py"), *ROOT.glob("docs/*.md"), ROOT / "CONTRIBUTING.md"]
    missing = {
        f"{text.name}: {path}"
        for text in texts
        for path in re.findall(r"(?<![\w/.-])(?:\w+/)+\w+\.py\b", text.read_text())
        if not any(each.endswith(f"/{path}") for each in existing)
    }
    assert missing == set()
