"""Output fits a terminal of 80 columns, and a wait is never silent."""

import io
import re
from itertools import pairwise

import pytest
from rich.table import Table
from typer.main import get_command

import decentral
from decentral.analysis.reports import tables
from decentral.analysis.reports.text import text_lines
from decentral.cli import app
from decentral.cli.commands.shared import fitted
from decentral.records import run_directory
from decentral.records.progress import Bars, RunDisplay, SafeConsole, Terminal, wrapped
from tests.helpers.runs import command, small_config


def console_of(is_terminal=False):
    return SafeConsole(file=io.StringIO(), width=80, force_terminal=is_terminal, color_system=None)


def test_the_version_is_printed():
    assert command("--version") == (0, f"decentral {decentral.__version__}\n")


@pytest.mark.slow
@pytest.mark.parametrize("name", get_command(app).commands)
def test_help_has_whole_words_and_full_lines(name, monkeypatch):
    monkeypatch.setattr("typer.rich_utils.MAX_WIDTH", 80)
    described = get_command(app).commands[name]
    text = re.sub(r"\x1b\[[\d;]*m", "", command(name, "--help")[1])
    helps = [described.help, *(each.help or "" for each in described.params)]
    assert {*" ".join(helps).split()} - {*text.split()} == set()
    lines = [line.strip() for line in text.partition("╭")[0].splitlines()]
    for line, following in pairwise(lines):
        if line and following and not following.startswith(("decentral", "torchrun")):
            assert len(f"{line} {following.split()[0]}") > 78


@pytest.mark.parametrize("loss", [0.5, 1e300])
def test_a_progress_line_breaks_between_metrics_and_only_on_a_terminal(loss):
    names = "loss", "consensus_distance", "eval_loss", "eval_accuracy", "eval_accuracy_workers"
    record = dict.fromkeys([*names, "eval_[/] of a class", "sim_time_s"], loss)

    def printed(is_terminal):
        bars = Bars(console := console_of(is_terminal))
        bars.disable = True
        display = RunDisplay(bars)
        display.begin(100_000, 0)
        display.advance(10, {"step": 10, **record})
        return console.file.getvalue().splitlines()

    (in_a_pipe,), (first, *others) = printed(False), printed(True)
    assert in_a_pipe.split() == " ".join([first, *others]).split()
    assert re.fullmatch(r"step +10/100000  loss \S+  consensus \S+", first)
    assert others[0].startswith(" " * 20 + "eval loss")
    assert "[/] of a class" in others[-1]
    assert max(map(len, others)) <= 80


def test_a_message_breaks_between_words_but_not_within_a_command():
    text = "a well-known word " * 8 + "decentral run --resume runs/" + "a" * 30
    lines = wrapped(text, console_of(is_terminal=True)).splitlines()
    assert " ".join(lines).split() == text.split()
    assert max(map(len, lines)) <= 80
    assert "decentral run --resume runs/a" in lines[-1]
    assert wrapped(text, console_of()) == text


@pytest.mark.parametrize("columns", [3, 8])
def test_a_wide_table_keeps_its_words(columns):
    cells = ["ip-172-31-10-100.eu-central-1.compute.internal", "8 NVIDIA A100-SXM4-80GB"]
    cells += [f"version 2.13.{i}+cu128" for i in range(columns - 3)]
    table = Table(*(f"column {i}" for i in range(columns)))
    table.add_row("10.0.0.1", *cells, *[""] * (columns - 1 - len(cells)))
    console = console_of()
    console.print(*fitted(table, console))
    text = console.file.getvalue()
    assert {*" ".join(cells).split()} <= {*text.split()}
    assert max(map(len, text.splitlines())) <= 80


@pytest.mark.parametrize("width", [35, 55, 80])
def test_a_wide_table_of_results_keeps_its_words(width):
    row = ["gossip, one_peer_exponential", *(f"0.{i}23456789" for i in range(7))]
    lines = text_lines(tables.Table("", ["", *"abcdefg"], [row]), width)
    assert {*" ".join(row).split()} <= {*" ".join(lines).split()}
    assert max(map(len, lines)) <= width


@pytest.mark.slow
@pytest.mark.parametrize("is_terminal", [False, True])
def test_the_start_of_ray_is_shown_before_it_begins(is_terminal, monkeypatch):
    console = console_of(is_terminal)

    def start(*_, **__):
        raise decentral.RunError(console.file.getvalue())

    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("decentral.engines.cluster.engine.RayEngine", start)
    with pytest.raises(decentral.RunError, match="starting the workers on Ray"):
        decentral.run(small_config(), engine="ray", watcher=Terminal(console))


def test_the_command_that_continues_a_run_quotes_its_folder(tmp_path):
    folder = tmp_path / "My Drive"
    folder.mkdir()
    (folder / "config.yaml").touch()
    with pytest.raises(decentral.UserError, match=re.escape(f"--resume '{folder}'")):
        run_directory.check(folder)
