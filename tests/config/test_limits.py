"""Input past a limit is refused before it is built, and the manual lists the main limits."""

import re
import subprocess
import sys

import pytest

from decentral.config import limits, reading, schema
from decentral.config.sweep_keys import override_sweep
from decentral.errors import UserError
from decentral.tasks.table_reader import files as table_files
from decentral.tasks.text import MAX_BYTES as MAX_TEXT_BYTES
from decentral.topology.random_graphs import MAX_LINKS
from tests.helpers.pages import ROOT

LIMITS = {
    "runs of a sweep": limits.MAX_POINTS,
    "`workers`": schema.MAX_WORKERS,
    "links": MAX_LINKS,
    "bytes of a text": MAX_TEXT_BYTES,
    "bytes of a table": table_files.MAX_BYTES,
    "numbers in a table": table_files.MAX_NUMBERS,
}
UNITS = {"": 1, "MiB": 2**20, "GiB": 2**30}


def test_the_manual_has_the_limits_of_the_code():
    _, _, listed = (ROOT / "docs/config.md").read_text().partition("| | at most |")
    rows = re.findall(r"\| (.+) \| ([\d,]+) ?(\w*) \|", listed.partition("\n\n")[0])
    for (name, number, unit), (start, limit) in zip(rows, LIMITS.items(), strict=True):
        assert name.startswith(start)
        assert int(number.replace(",", "")) * UNITS[unit] == limit, name


@pytest.mark.parametrize(
    ("section", "count"),
    [
        ({"grid": {"steps": [1] * 101, "workers": [1] * 100}}, "10,100"),
        ({"methods": {"a": {}, "b": {}}, "seeds": 5001}, "10,002"),
        ({"finalists": {"seeds": 10**9}}, "1,000,000,000"),
        ({"seeds": 100, "one_machine": [1] * 100}, "10,100"),
        ({"grid": {str(key): [1, 2] for key in range(15_000)}}, "more than 2"),
    ],
)
def test_a_sweep_with_too_many_runs_is_refused(section, count):
    with pytest.raises(UserError, match=f"at most 10,000 runs; got {count}"):
        override_sweep({"compare": section}, {})


def test_an_override_can_bring_a_sweep_within_the_limit():
    raw = {"compare": {"grid": {"optimizer.lr": [1, 2]}, "seeds": 10_000}}
    assert override_sweep(raw, {"compare.grid.optimizer.lr": [1]})["compare"]["seeds"] == 10_000


@pytest.mark.slow
def test_the_command_refuses_a_sweep_before_it_imports_torch(tmp_path):
    script = "import sys; sys.modules['torch'] = None; from decentral.cli import main; main()"
    words = [sys.executable, "-c", script, "compare", "quickstart", "compare.seeds=10001"]
    done = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True)
    assert "at most 10,000 runs" in done.stderr


def test_a_config_is_not_parsed_beyond_its_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(reading, "MAX_VALUES", 10)
    (tmp_path / "long.yaml").write_text("x: [" + "1, " * 20 + "}")  # the end is invalid
    with pytest.raises(UserError, match="more than 10 values"):
        reading.read(tmp_path / "long.yaml")
