"""A hostile run directory: nothing in it is executed, followed, or read without end."""

import inspect
import io
import json
import os
import re
import shutil
import socket
import sys
import zipfile
from contextlib import suppress
from types import SimpleNamespace
from typing import get_args, get_origin

import pytest
import torch
import yaml
from pydantic import BaseModel
from rich.table import Table

import decentral
from decentral.algorithms import PRESETS, typical
from decentral.analysis.results import curves
from decentral.cli.tools.watch import watch
from decentral.config.reading import load
from decentral.config.schema import Config
from decentral.engines.experiment import build
from decentral.errors import UserError
from decentral.records.loggers import read_or_create
from decentral.records.progress import SafeConsole
from decentral.tasks import TASKS
from decentral.topology import GENERATORS
from decentral.utils.states import load_safely
from tests.helpers.pages import ROOT
from tests.helpers.runs import command, contents, sign

pytestmark = pytest.mark.slow


def change_config(run, **changes):
    config = yaml.safe_load((run / "config.yaml").read_text())
    (run / "config.yaml").write_text(yaml.safe_dump(config | changes))


def test_a_module_in_the_run_directory_is_not_imported(crashed, tmp_path):
    (crashed / "trap.py").write_text(f"open({str(tmp_path / 'mark')!r}, 'w')\n")
    change_config(crashed, task={"name": "trap:task"})
    code, said = command("run", "--resume", crashed)
    assert code == 2, said
    assert not (tmp_path / "mark").exists()
    assert "trap" not in sys.modules


@pytest.mark.parametrize("line", ["{}", "[]", "3", '{"step": "x"}', "\udcff"])
def test_an_invalid_line_of_metrics_is_dropped(crashed, line):
    metrics = crashed / "metrics.jsonl"
    before = metrics.read_bytes().splitlines(keepends=True)
    metrics.write_bytes(b"".join(before[:2]) + line.encode(errors="surrogateescape") + b"\n")
    code, said = command("run", "--resume", crashed)
    assert code == 0, said
    assert metrics.read_bytes().splitlines(keepends=True)[:2] == before[:2]
    assert json.loads(metrics.read_text().splitlines()[-1])["step"] == 20


# Files that never end, or take more memory than they have bytes


def device(path):
    path.symlink_to("/dev/zero")


def holes(path):
    with open(path, "wb") as file:
        file.truncate(2**40)


@pytest.mark.timeout(60)
@pytest.mark.parametrize("put", [os.mkfifo, device, holes])
@pytest.mark.parametrize("name", ["config.yaml", "metrics.jsonl", "summary.json", "split.npz"])
def test_a_file_that_never_ends_is_refused(crashed, name, put):
    (crashed / name).unlink()
    put(crashed / name)
    # A resumed run writes these anew. Whoever watches a run only asks whether it has a summary.
    anew = name in ("summary.json", "split.npz")
    for words, reads in (
        (["watch"], not anew),
        (["report", "--no-figures"], True),
        (["run", "--resume"], not anew),
    ):
        if words != ["watch"] or name != "split.npz":  # it would wait for the run
            code, said = command(*words, crashed)
            assert code == (2 if reads else 0), said


@pytest.mark.parametrize(
    ("name", "told"),
    [
        ("config.yaml", "no config.yaml"),
        ("metrics.jsonl", "Is a directory"),
        ("summary.json", None),
    ],
)
def test_a_folder_in_place_of_a_file_is_reported(crashed, name, told):
    (crashed / name).unlink()
    (crashed / name).mkdir()
    code, said = command("watch", crashed)
    assert code == (2 if told else 0)
    assert (told or "Is a directory") in said


def deflated(path, state):
    """As torch.save, but the file is compressed."""
    plain = io.BytesIO()
    torch.save(state, plain)
    with zipfile.ZipFile(plain) as old, zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as new:
        for entry in old.infolist():
            new.writestr(entry.filename, old.read(entry))


def nested(depth):
    """10^depth values. Each list is stored only once."""
    value = 0
    for _ in range(depth):
        value = [value] * 10
    return value


@pytest.mark.parametrize(
    "write",
    [
        lambda path: deflated(path, {"x": torch.zeros(10**7)}),
        lambda path: torch.save({"x": torch.zeros(1).expand(10**12)}, path),
        lambda path: torch.save({"x": nested(12)}, path),
    ],
    ids=["compressed", "repeated", "nested"],
)
def test_a_state_that_expands_in_memory_is_refused(tmp_path, write):
    write(tmp_path / "state.pt")
    with (
        open(tmp_path / "state.pt", "rb") as file,
        pytest.raises(ValueError, match=r"its \d+ bytes"),
    ):
        load_safely(file)


def test_a_model_that_expands_in_memory_is_refused(crashed, tmp_path):
    deflated(crashed / "model.pt", {"x": torch.zeros(10**7)})
    code, said = command("connectivity", crashed, shutil.copytree(crashed, tmp_path / "other"))
    assert code == 2
    assert "model.pt holds no model that is safe to load" in said


# Links, which lead to files of the user who looks at the directory, or goes on with the run


@pytest.fixture
def mine(tmp_path):
    """A folder of the user, with a file that must not change."""
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "file").write_text("mine")
    yield folder
    assert contents(folder) == {folder / "file": b"mine"}


@pytest.mark.parametrize("steps", [(5, 20), (10, 15)])
def test_a_checkpoint_that_is_a_link_to_a_folder_is_not_followed(crashed, mine, steps):
    """Steps 5 and 10 are there, and the run writes 15 and 20."""
    checkpoints = [crashed / f"checkpoints/step-{step:08d}" for step in steps]
    for checkpoint in checkpoints:
        shutil.rmtree(checkpoint, ignore_errors=True)
        checkpoint.symlink_to(mine)
    code, said = command("run", "--resume", crashed)
    assert code == 0, said
    assert json.loads((crashed / "summary.json").read_text())["final"]["step"] == 20
    assert not any(checkpoint.is_symlink() for checkpoint in checkpoints)


def test_checkpoints_that_are_a_link_to_those_of_another_run_are_refused(crashed, tmp_path):
    run = shutil.copytree(crashed, tmp_path / "run")
    shutil.rmtree(run / "checkpoints")
    (run / "checkpoints").symlink_to(crashed / "checkpoints")
    before = contents(crashed)
    code, said = command("run", "--resume", run)
    assert code == 2
    assert "checkpoints is a link; name the folder that it leads to" in said
    assert contents(crashed) == before


def links_everywhere(directory, names, target):
    """Put a link to `target` under each name, and under the name of its temporary file."""
    for name in names:
        for link in (directory / name, directory / f".{name}.partial"):
            link.unlink(missing_ok=True)
            link.symlink_to(target)


def test_a_resumed_run_does_not_write_through_links(crashed, mine):
    config = (crashed / "config.yaml").read_bytes()
    written = ["split.npz", "metrics.jsonl", "summary.json", "model.pt", "timeline.json"]
    links_everywhere(crashed, ["config.yaml", *written], mine / "file")
    (crashed / "config.yaml").unlink()
    (crashed / "config.yaml").write_bytes(config)
    code, said = command("run", "--resume", crashed)
    assert code == 0, said


@pytest.mark.system
def test_a_report_does_not_write_through_links(crashed, mine, monkeypatch):
    pytest.importorskip("matplotlib")
    axes = curves.axes
    monkeypatch.setattr(curves, "axes", lambda groups: axes(groups)[:1])  # each figure takes time
    report = crashed / "report"
    code, said = command("report", crashed)
    assert code == 0, said
    for folder in (report, report / "figures"):
        names = [path.name for path in folder.iterdir() if path.is_file()]
        assert names
        links_everywhere(folder, names, mine / "file")
    code, said = command("report", crashed)
    assert code == 0, said
    for folder in (report / "figures", report):
        shutil.rmtree(folder)
        folder.symlink_to(mine)
        code, said = command("report", crashed)
        assert code == 2
        assert "is a link" in said


def test_a_loggers_id_is_not_read_through_a_link(tmp_path, mine):
    (tmp_path / "wandb.id").symlink_to(mine / "file")
    for _ in range(2):
        assert read_or_create(tmp_path / "wandb.id", lambda: "new") == "new"


# Text that steers a terminal

EVIL = "\x1b]0;owned\x07 \x9b31m [red]"  # renames the window, colours, and is no markup of Rich's


def test_a_terminal_shows_escape_codes_as_text(crashed, tmp_path):
    run = shutil.copytree(crashed, tmp_path / EVIL)
    summary = json.loads((run / "summary.json").read_text())
    (run / "summary.json").write_text(json.dumps(summary | {"status": "failed", "error": EVIL}))
    wrong, other = (shutil.copytree(run, tmp_path / name) for name in ("wrong", "other"))
    change_config(wrong, **{EVIL: EVIL})
    change_config(other, task={"name": "digits", EVIL: EVIL})
    for arguments in (
        ["watch", run, run],
        ["watch", wrong],
        ["report", tmp_path, "--out", tmp_path / "report", "--no-figures"],
        ["connectivity", run, other],
        ["run", "--resume", run],
        ["run", "--resume", wrong],
    ):
        _, said = command(*arguments)
        assert "owned" in said, arguments
        assert not {"\x1b", "\x07", "\x9b"} & set(said), arguments

    printed = io.StringIO()
    terminal = SafeConsole(file=printed, force_terminal=True, width=500)
    watch([run, run], terminal)
    table = Table(EVIL, title=EVIL)
    table.add_row(EVIL)
    terminal.print(table)
    shown = printed.getvalue()
    assert shown.count(r"\x1b]0;owned") >= 5
    assert "\x1b]0" not in shown
    assert not {"\x07", "\x9b"} & set(shown)


# A Ray cluster, which can run code in all that join it


@pytest.fixture
def address():
    """An address that refuses connections, so that a run which may join this cluster fails."""
    with socket.socket() as mine:
        mine.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{mine.getsockname()[1]}"


@pytest.mark.parametrize("sweep", [False, True])
def test_a_stored_config_cannot_choose_a_ray_cluster(alone, crashed, address, monkeypatch, sweep):
    if sweep:
        config = yaml.safe_load((crashed / "config.yaml").read_text())
        (crashed / "config.yaml").unlink()
        del config["seed"]
        config |= {"ray": {"address": address}, "compare": {"on": "ray"}}
        (crashed / "compare.yaml").write_text(yaml.safe_dump(config))
    else:
        change_config(crashed, ray={"address": address}, engine="ray")
        state = crashed / "checkpoints/step-00000010/coordinator.json"
        state.write_bytes(state.read_bytes().replace(b'"engine": "sim"', b'"engine": "ray"'))
        sign(state.parent)
    resume = ["compare" if sweep else "run", "--resume", crashed]
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    code, said = command(*resume)
    assert code == 2
    assert f"If you trust it, add ray.address={address}" in said
    for words, environment in (([f"ray.address={address}"], ""), ([], address)):
        monkeypatch.setenv("RAY_ADDRESS", environment)
        code, said = command(*resume, *words)
        assert code == 2
        assert f"cannot join a Ray cluster at '{address}'" in said


def keys_of(kind, section=""):
    """Yield the dotted keys of all schemas in a type."""
    for inner in get_args(kind):
        yield from keys_of(inner, section)
    if get_origin(kind) is None and isinstance(kind, type) and issubclass(kind, BaseModel):
        for key, field in kind.model_fields.items():
            yield section + key
            yield from keys_of(field.annotation, f"{section}{key}.")


def test_the_manual_lists_exactly_the_keys_that_run_code(small, monkeypatch):
    """Give each key, and each option of a method, graph or task, the name of a function."""
    asked = []

    def find_spec(name, *_):
        asked.append(name)

    monkeypatch.setattr(sys, "meta_path", [SimpleNamespace(find_spec=find_spec), *sys.meta_path])
    base = small | {"algorithm": {"name": "gossip_sgd"}, "topology": {"name": "ring"}}
    sgd = {"name": "sgd", "lr": 0.1}
    two = {"optimizer": {"matrices": sgd, "others": sgd}}
    cases = [(changes, key) for changes in ({}, two) for key in {*keys_of(Config)}]
    tables = {"algorithm": PRESETS, "topology": GENERATORS, "task": {"digits": TASKS["digits"]}}
    for section, table in tables.items():
        for name, make in table.items():
            chosen = {"name": name} | (typical(make) if table is PRESETS else {})
            options = inspect.signature(make).parameters.keys() - {"n"}  # the number of workers
            cases += [({section: chosen}, f"{section}.{option}") for option in options]
    found = set()
    for changes, key in cases:
        for value in "trap:code", {"name": "trap:code"}:
            asked.clear()
            with suppress(UserError):
                build(load(base | changes, {key: value}))
            found |= {key.removesuffix(".name") + ".name"} if "trap" in asked else set()
    page = (ROOT / "docs/security.md").read_text()
    (row,) = [line for line in page.splitlines() if "they run that code" in line]
    assert {*re.findall(r"`(\S+)`", row.split("|")[1])} == found


@pytest.mark.parametrize("key", ["optimizer", "lr_schedule"])
def test_connectivity_imports_no_code_that_only_training_needs(quick, tmp_path, key):
    decentral.run(quick, out=tmp_path, steps=3)
    change_config(tmp_path, **{key: {"name": "trap:code", "lr": 0.1}})
    code, said = command("connectivity", tmp_path, tmp_path, "--points", 2)
    assert code == 0, said
