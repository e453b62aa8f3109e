"""Copies of the user's own code, and whether it has changed in a way that matters."""

import hashlib
import importlib
import json
import subprocess
import sys

import pytest

import decentral
from decentral.analysis.sweeps import driver
from decentral.analysis.sweeps.job import Outcome, run
from decentral.config import own_code
from decentral.config.reading import load
from decentral.records.run_directory import changed_code

RULES = '''
"""Rules."""
import json
import own_helpers.scales as scales
from own_helpers import factor

LIMIT = 3

class Base:
    """A base."""
    size = LIMIT

class Ours(Base):
    scale = scales.of(2)

def ours():
    return Ours()  # mine

def theirs():
    return factor() + OTHER

OTHER = 1

if __name__ == "__main__":
    print("try it")
'''
FILES = {
    "own_rules.py": RULES,
    "own_helpers/__init__.py": "def factor():\n    return 1\n",
    "own_helpers/scales.py": "from . import deeper\n\ndef of(x):\n    return deeper.twice(x)\n",
    "own_helpers/deeper.py": "def twice(x):\n    return 2 * x\n",
}
OURS = ["own_rules:ours"]


@pytest.fixture
def folder(tmp_path, monkeypatch):
    """The files above and others, in the working directory."""
    for name, text in {**FILES, "unrelated.py": "x = 1\n"}.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("own_")]:
        del sys.modules[name]


def changed(before, now):
    return own_code.changed(own_code.hashes(OURS, before), own_code.hashes(OURS, now))


def test_own_code_is_the_module_and_its_imports_from_the_same_folder(folder):
    assert own_code.read(OURS) == FILES
    assert own_code.read(["nowhere:f", "decentral.tasks:Task"]) == {}
    assert {path.split("/")[0] for path in own_code.read(["json:loads"])} == {"json"}


def test_functions_are_found_at_any_depth_of_a_config(quick):
    model = {"name": "mlp", "layers": [{"kind": "mine.models:layer"}]}
    changes = {"task.model": model, "algorithm": "rule:ours", "ray.address": "10.0.0.1:6379"}
    assert own_code.functions(load(quick, changes)) == ["mine.models:layer", "rule:ours"]


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("own_rules.py", "return Ours()", "return Base()"),
        ("own_rules.py", "size = LIMIT", "size = 2 * LIMIT"),
        ("own_rules.py", "LIMIT = 3", "LIMIT = 4"),
        ("own_rules.py", "OTHER = 1", "OTHER = 1\nBase.size = 8"),
        ("own_helpers/deeper.py", "2 * x", "3 * x"),
    ],
)
def test_a_change_of_what_the_function_uses_counts(path, old, new):
    now = FILES | {path: FILES[path].replace(old, new)}
    assert now != FILES
    assert changed(FILES, now) == OURS


@pytest.mark.parametrize(
    ("path", "old", "new"),
    [
        ("own_rules.py", "# mine", "# still mine"),
        ("own_rules.py", '"""A base."""', ""),
        ("own_rules.py", "OTHER = 1", "OTHER = 2"),
        ("own_rules.py", "def theirs():", "def new():\n    pass\n\ndef theirs():"),
        ("own_rules.py", '"try it"', '"try it again"'),
        ("own_helpers/__init__.py", "return 1", "return 2"),
    ],
)
def test_other_changes_do_not_count(path, old, new):
    now = FILES | {path: FILES[path].replace(old, new)}
    assert now != FILES
    assert changed(FILES, now) == []


def test_text_that_is_no_python_has_changed():
    broken = FILES | {"own_rules.py": RULES + "def :"}
    assert changed(FILES, broken) == OURS
    assert changed(broken, dict(broken)) == []


def test_the_code_of_a_process_is_what_it_has_imported(folder):
    module = importlib.import_module("own_rules")
    assert own_code.read(OURS, as_imported=True) == FILES
    text = RULES.replace("LIMIT = 3", "LIMIT = 4000")
    (folder / "own_rules.py").write_text(text)
    assert own_code.read(OURS)["own_rules.py"] == text
    assert own_code.read(OURS, as_imported=True)["own_rules.py"] == RULES
    importlib.reload(module)
    assert own_code.read(OURS, as_imported=True)["own_rules.py"] == text


METHOD = """
from dataclasses import replace
from decentral.algorithms import PRESETS

def ours(period: int):
    return PRESETS["local_sgd"](period=period)

def theirs(period: int):
    return PRESETS["local_sgd"](period=period)
"""


class InProcess:
    """Runs the points of a sweep in this process, and keeps their labels."""

    slots = 1

    def __init__(self):
        self.labels = []

    def start(self, job):
        self.job = job
        self.labels.append(job.point.label)
        sys.modules.pop("own_method", None)  # a new process imports it anew

    def wait(self, timeout_s):
        return [Outcome(self.job, run(self.job, threads=1))]

    def close(self):
        pass


@pytest.mark.slow
def test_a_sweep_stops_if_its_code_has_changed(folder, quick, monkeypatch, caplog):
    (folder / "own_method.py").write_text(METHOD)
    methods = {
        name: {"algorithm": {"name": f"own_method:{name}", "period": 2}}
        for name in ("ours", "theirs")
    }
    sweep = quick | {"steps": 2, "compare": {"methods": methods, "seeds": 1}}
    runner = InProcess()
    monkeypatch.setattr(driver, "_runner", lambda sweep: runner)

    def labels():
        runner.labels, before = [], len(caplog.messages)
        assert not len(decentral.compare(sweep, out="out", resume=(folder / "out").exists()).failed)
        return runner.labels, caplog.messages[before:]

    assert labels() == (["ours seed=0", "theirs seed=0"], [])
    assert labels() == ([], [])
    changed = METHOD.replace('"](period=period)', '"](period=2 * period)', 1)
    (folder / "own_method.py").write_text(changed)
    with pytest.raises(decentral.UserError, match=r"own_method:ours has .* made 1 of") as caught:
        labels()
    subprocess.run(caught.value.message.splitlines()[-1], shell=True, check=True)
    assert len([*folder.glob("out/.outdated/*/ours*/summary.json")]) == 1
    assert labels() == (["ours seed=0"], [])
    (saved,) = folder.glob("out/points/ours*/code.json")
    assert labels() == ([], [])
    saved.unlink()
    assert labels()[0] == []
    assert "1 finished runs have no record of your code" in caplog.messages[-1]


@pytest.mark.slow
def test_a_resumed_run_warns_of_changed_code(folder, quick):
    (folder / "own_method.py").write_text(METHOD)
    method = {"name": "own_method:ours", "period": 2}
    changes = {"steps": 4, "algorithm": method, "checkpoint.every": 2}
    decentral.run(quick, out="out", **changes)
    changed = METHOD.replace('"](period=period)', '"](period=2 * period)', 1)
    (folder / "own_method.py").write_text(changed)
    del sys.modules["own_method"]
    (warning,) = decentral.resume("out", steps=6).summary["warnings"]
    assert "the code of own_method:ours has changed since this run began" in warning
    assert changed_code(folder / "out", load(quick, changes)) == []
    assert json.loads((folder / "out/summary.json").read_text())["status"] == "done"


@pytest.mark.slow
def test_a_run_records_the_git_commit_of_its_code(folder, quick):
    (folder / "own_method.py").write_text(METHOD)
    git = ["git", "-c", "user.name=me", "-c", "user.email=me@example.org"]
    for words in "init", "commit --allow-empty -m first":
        subprocess.run([*git, *words.split()], check=True, capture_output=True)
    decentral.run(quick, out="out", steps=2, algorithm={"name": "own_method:ours", "period": 2})
    commit = subprocess.check_output([*git, "rev-parse", "HEAD"], text=True).strip()
    assert json.loads((folder / "out/code.json").read_text())["git_commit"] == commit


@pytest.mark.slow
def test_the_masked_copy_of_an_earlier_release_is_compared_and_stays(folder, quick):
    source = METHOD + "print(end='', file=dict(token='{}').get('file'))\n"
    (folder / "own_method.py").write_text(source.format("made-up-token-of-24-bytes"))
    config = load(quick, {"steps": 2, "algorithm": {"name": "own_method:ours", "period": 2}})
    decentral.run(config, out="out", checkpoint={"every": 2})
    (folder / "out/code.json").unlink()
    (copy := folder / "out/code/own_method.py").parent.mkdir()
    copy.write_text(source.format("***").replace("local_sgd", "slowmo"))
    assert changed_code(folder / "out", config) == ["own_method:ours"]
    copy.write_text(source.format("***"))
    assert not decentral.resume("out", steps=4).summary.get("warnings")
    assert copy.read_text() == source.format("***")


def test_a_hash_stays_the_same_in_later_releases():
    hashes = own_code.hashes(["a:f"], {"a.py": "import os\ndef f(x=1):  return os.sep"})
    statements = [("a", "def f(x=1):\n    return os.sep"), ("a", "import os")]
    assert hashes == {"a:f": hashlib.sha256(repr(statements).encode()).hexdigest()}
