"""Which module may import which: pyproject.toml holds the rules."""

import pytest
from importlinter.cli import lint_imports

from tests.helpers.runs import python


def test_imports_run_downwards_and_never_in_a_circle(monkeypatch):
    # The linter configures logging. That would disable all loggers that exist, and later tests read
    # what they say.
    monkeypatch.setattr("logging.config.dictConfig", lambda config: None)
    assert lint_imports() == 0


@pytest.mark.slow
def test_modules_are_imported_only_when_a_run_needs_them():
    program = """
import sys, decentral.tasks
print({"sklearn", "ray", "networkx", "matplotlib"} & {*sys.modules})
import decentral.engines.runner
loggers = {name for name in sys.modules if name.startswith("decentral.records.loggers.")}
print({"tensorboard", "wandb", "mlflow", "ray"} & {*sys.modules} | loggers)
import decentral.cli, decentral.engines.cluster.engine
for keys in {}, {"over": {}, "algorithm": {"name": "diloco", "period": 2}, "topology": None}:
    decentral.run("quickstart", engine="sim", steps=2, **keys)
    print("decentral.sites" in sys.modules)
"""
    assert python("-c", program).split() == ["set()", "set()", "False", "True"]


@pytest.mark.nightly
def test_the_run_command_does_not_import_pandas(tmp_path):
    program = f"""
import sys
from decentral.cli import app
words = ["run", "quickstart", "engine=sim", "steps=1", "--out", {str(tmp_path / "run")!r}]
app(words, standalone_mode=False)
print("imported:", *{{"pandas"}} & {{*sys.modules}})
"""
    assert python("-c", program).split()[-1] == "imported:"


@pytest.mark.slow
def test_the_topology_command_does_not_import_torch():
    program = """
import sys
from decentral.cli import app
for words in ["topology", "-n", "9"], ["topology", "ring", "-n", "9"]:
    app(words, standalone_mode=False)
print("imported:", *{"torch"} & {*sys.modules})
"""
    assert python("-c", program).split()[-1] == "imported:"
