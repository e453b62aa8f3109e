"""Import paths of earlier releases work in programs, configs and pickles, and only there."""

import ast
import importlib
import importlib.util
import pickle
import re
from pathlib import Path

import pytest

import decentral
from decentral.compat.import_paths import MOVED_MODULES, MOVED_NAMES
from decentral.config.objects import name_of
from decentral.training.optim.lamb import Lamb
from tests.helpers.runs import python

ROOT = Path(__file__).parents[2]
# Paths from the manuals of earlier releases, with the public name of the same object.
DOCUMENTED = {
    "decentral.callbacks.Progress": "Progress",
    "decentral.comm_hook.compress_gradients": "compress_gradients",
    "decentral.launcher.launch": "launch",
    "decentral.launcher.worker.Worker": "Worker",
    "decentral.records.progress.Watcher": "Watcher",
    "decentral.report.write": "write_report",
    "decentral.runner.Result": "Result",
    "decentral.runner.resume": "resume",
    "decentral.runner.run": "run",
    "decentral.sites.Bucket": "Bucket",
    "decentral.tools.compare.driver.Comparison": "Comparison",
    "decentral.tools.compare.driver.compare": "compare",
    "decentral.tools.figure.figure": "figure",
    "decentral.tools.report.write": "write_report",
    "decentral.wrapper.wrap": "wrap",
}


@pytest.mark.slow
@pytest.mark.parametrize(("path", "name"), DOCUMENTED.items())
def test_a_documented_path_gives_the_same_object_however_it_is_used(path, name):
    public = getattr(decentral, name)
    expected = getattr(public, "__wrapped__", public)
    module, _, attribute = path.rpartition(".")
    assert importlib.util.find_spec(module) is not None
    for statement in f"from {module} import {attribute}", f"from {module} import *":
        exec(statement, names := {})
        assert names[attribute] is expected
    assert attribute in dir(importlib.import_module(module))
    assert pickle.loads(f"c{module}\n{attribute}\n.".encode()) is expected


@pytest.mark.slow
def test_old_paths_are_attributes_without_an_import_of_their_own():
    program = """
import decentral
assert decentral.tools.report.write is decentral.write_report
assert decentral.training.optimizers.OPTIMIZERS["sgd"]
assert decentral.wrapper.optimizer.AveragingOptimizer is decentral.wrapper.AveragingOptimizer
assert decentral.runner.Result is decentral.Result
assert decentral.sites.Bucket is decentral.Bucket
print(hasattr(decentral, "runners"), hasattr(decentral.tools, "reports"))
"""
    assert python("-c", program).split() == ["False", "False"]


@pytest.mark.slow
def test_every_row_of_the_tables_leads_to_something():
    pytest.importorskip("lightning")
    for old in MOVED_MODULES:
        importlib.import_module(old)
    for old in MOVED_NAMES:
        module, _, name = old.rpartition(".")
        getattr(importlib.import_module(module), name)
    assert decentral.lightning.callback.Average is decentral.lightning.Average
    with pytest.raises(ModuleNotFoundError, match=r"decentral\.sites\.missing"):
        importlib.import_module("decentral.sites.missing")


def test_a_config_stores_a_moved_class_under_the_name_that_it_always_had():
    assert name_of(Lamb) == "decentral.optim.lamb:Lamb"
    assert importlib.import_module("decentral.optim.lamb").Lamb is Lamb


@pytest.mark.slow
def test_only_the_tests_of_old_paths_use_them():
    """Editors do not see an old path, and a patch of one does not reach the code."""
    old = re.compile(rf"(?<![\w.])({'|'.join(map(re.escape, MOVED_MODULES))})\b")
    folders = "decentral", "docs", "examples", "benchmarks", "launch", "configs", "tests"
    files = [ROOT / "README.md", *(path for name in folders for path in (ROOT / name).rglob("*"))]
    found = {
        str(path.relative_to(ROOT))
        for path in files
        if path.suffix in (".py", ".md", ".yaml", ".ipynb")
        and path.parent.name != "compat"
        and old.search(path.read_text())
    }
    assert found == {"decentral/lightning.py"}


def test_type_checkers_see_every_public_name():
    tree = ast.parse(Path(decentral.__file__).read_text())
    imports = [node for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)]
    names = {alias.asname or alias.name for node in imports for alias in node.names}
    assert {*decentral.__all__} <= names
