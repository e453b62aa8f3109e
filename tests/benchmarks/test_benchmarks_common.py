"""What all benchmarks have: a small size, a committed result, and a command."""

import json
from types import SimpleNamespace

import pytest
import typer
from typer.testing import CliRunner

from benchmarks.common import books
from benchmarks.common.driver import Report, Seed, build_app
from tests.helpers.small_benchmarks import (
    MORE_RESULTS,
    NEEDS_HOSTS,
    RESULTS,
    SCRIPTS,
    SMALL,
    SUBCOMMANDS,
)


def test_every_benchmark_has_a_small_size_and_a_committed_result():
    assert {*SCRIPTS} == {*SMALL, *NEEDS_HOSTS}
    assert {*RESULTS} == {*SCRIPTS, *MORE_RESULTS}
    for name, path in SCRIPTS.items():
        assert RESULTS[name].parent.name == path.parent.name, name
        start = "app()" if name in SUBCOMMANDS else "typer.run(main)"
        program = path.with_name("__main__.py") if name in SUBCOMMANDS else path
        text = program.read_text(encoding="utf-8")
        assert text.endswith(f'\n\nif __name__ == "__main__":\n    {start}\n'), name


def test_a_driver_writes_the_results_of_a_failed_check_and_exits_with_1(tmp_path):
    def run(seed: Seed = 0):
        return Report({"seed": seed}, passed=seed == 0)

    modules = [SimpleNamespace(__name__=f"folder.{name}", run=run) for name in ("a", "b")]
    app, out = build_app(None, modules), tmp_path / "out.json"
    assert CliRunner().invoke(app, ["a"]).exit_code == 0
    assert CliRunner().invoke(app, ["b", "--seed", "3", "--out", str(out)]).exit_code == 1
    result = json.loads(out.read_text(encoding="utf-8"))
    assert (result["benchmark"], result["seed"]) == ("b", 3)


def test_the_listed_books_are_cleaned_and_other_texts_are_reported(tmp_path, capsys):
    out = tmp_path / "books.jsonl"
    with pytest.raises(typer.BadParameter, match="207 of 207 books are missing"):
        books.main(tmp_path, out)
    for name in books.LIST.read_text(encoding="utf-8").splitlines():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(b"# Title\r\n-------\r\n\r\nOne \r\n\r\n\r\ntwo")
    books.main(tmp_path, out)
    first = json.loads(out.read_text(encoding="utf-8").splitlines()[0])
    assert [*first.values()] == ["Alexandre Dumas", "The Count of Monte Cristo", "One\n\ntwo\n"]
    assert "differs from the file of the stored results" in capsys.readouterr().out
