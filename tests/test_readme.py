"""The quickstarts of the README and the tutorial print what these pages show.

test_docs.py runs the other commands of both.
"""

import re
import subprocess
import sys

import pytest

from tests.helpers.pages import README, ROOT, blocks, one_block
from tests.helpers.runs import python


def test_ci_runs_the_test_command_as_it_stands_here():
    command = one_block(README, "bash", "&& pytest").strip()
    assert command in (ROOT / ".ci/run").read_text().splitlines()


def test_its_links_lead_to_files():
    links = re.findall(r"\]\((?!https?:)([^)#]+)", README.read_text())
    assert [link for link in links if not (ROOT / link).is_file()] == []
    assert len(links) > 10


def test_the_folders_that_it_lists_exist():
    folders = re.findall(r"^\| `(\w+)/` \|", README.read_text(), flags=re.MULTILINE)
    assert "decentral" in folders
    assert [folder for folder in folders if not (ROOT / folder).is_dir()] == []


def lines_of(text):
    """The numbers of each line, by the rest of its text."""
    return {
        re.sub(r"\d+\.\d+", "0", line): [float(x) for x in re.findall(r"\d+\.\d+", line)]
        for line in (" ".join(line.split()) for line in text.splitlines())
    }


def approximately(lines):
    # Rounding differs between processors, and grows over 400 float32 steps.
    return {line: pytest.approx(numbers, rel=0.1, abs=0.02) for line, numbers in lines.items()}


@pytest.mark.system
def test_the_quickstart_prints_what_the_readme_shows(tmp_path):
    command = one_block(README, "bash", "quickstart.yaml\n").split("&& decentral ")[-1]
    process = subprocess.run(
        [sys.executable, "-m", "decentral", *command.split(), "--out", str(tmp_path / "out")],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
        env={"PATH": "/usr/bin:/bin", "COLUMNS": "80", "OMP_NUM_THREADS": "1", "HOME": "/tmp"},
    )
    assert process.returncode == 0, process.stderr
    shown = lines_of(one_block(README, "text", "consensus"))
    del shown["..."]
    printed = lines_of(process.stdout)
    assert {line: printed.get(line) for line in shown} == approximately(shown)


@pytest.mark.slow
def test_the_readmes_model_prints_what_the_tutorial_shows(tmp_path):
    page = ROOT / "docs/tutorial.md"
    for block in blocks(README):
        if block.title:
            assert block.text in page.read_text()
            (tmp_path / block.title).write_text(block.text)
    printed = lines_of(python("-m", *one_block(page, "bash", "engine=sim").split(), cwd=tmp_path))
    shown = lines_of(one_block(page, "text", "consensus"))
    del shown["..."]
    assert {line: printed.get(line) for line in shown} == approximately(shown)
