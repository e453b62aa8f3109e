"""The README is true, and its quickstart and the tutorial's print what these pages show.

test_docs.py runs the other commands of the tutorial.
"""

import json
import re
import subprocess
import sys
from dataclasses import replace

import pytest

from benchmarks.networks import headline, real_model
from decentral.cli.tools.plan.options import PlanOptions
from decentral.cli.tools.plan.planning import plan
from decentral.config.reading import load, parse_overrides
from decentral.engines.experiment import build
from tests.helpers.pages import README, ROOT, assert_prints_lines, blocks, one_block
from tests.helpers.runs import python


def test_ci_runs_the_test_command_as_it_stands_here():
    command = one_block(README, "bash", "&& pytest").strip()
    assert command in (ROOT / ".ci/run").read_text().splitlines()


def test_its_links_lead_to_files():
    links = re.findall(r'(?:\]\(|src=")(?!https?:)([^)#"]+)', README.read_text())
    assert [link for link in links if not (ROOT / link).is_file()] == []
    assert len(links) > 10


def test_the_folders_that_it_lists_exist():
    folders = re.findall(r"`(\w+)/`", README.read_text())
    assert "decentral" in folders
    assert [folder for folder in folders if not (ROOT / folder).is_dir()] == []


def test_its_figures_of_a_real_model_are_the_measured_ones():
    stored = ROOT / "benchmarks/results/networks/real_model.json"
    runs = json.loads(stored.read_text(encoding="utf-8"))["runs"]
    losses = {r["method"]: r["losses"] for r in runs if (r["part"], r["lr"]) == ("steps", 1e-4)}

    def seconds(method):
        steps = real_model.needed_steps(losses[method], losses[real_model.FP16][-1])
        return real_model.training_s(runs, method, 100, steps)

    text = " ".join((ROOT / "README.md").read_text(encoding="utf-8").split())
    fp16_s = seconds(real_model.FP16)
    assert f"**{fp16_s / seconds('Gossip-PGA, overlap'):.1f} times as fast**" in text
    assert f"Quantized gradients are {fp16_s / seconds('compress_gradients'):.1f} times" in text
    assert seconds("Local SGD") < seconds("Gossip-PGA, overlap")


def test_its_headline_has_the_measured_times():
    runs = json.loads((ROOT / "benchmarks/results/networks/headline.json").read_text())["runs"]
    rows = [line.split("|")[2:-1] for line in README.read_text().splitlines()]
    rows = [row for row in rows if row and re.match(r" \**\d\.\d\d", row[0])]
    for column, link in enumerate(headline.SLOWDOWNS):
        best = [(method, link) for method in headline.best_methods(runs, link)]
        measured = []
        alone, bound = ((name, headline.UNLIMITED) for name in (headline.ONE_MACHINE, headline.DDP))
        for method, own in [alone, *best, bound]:
            seconds = headline.training_s(runs, method, own)
            speedup = headline.training_s(runs, headline.FP16, link) / seconds
            bits = re.search(r"\d bits", method)
            measured.append(f"{speedup:.2f} with {bits[0]}" if bits else f"{speedup:.2f}")
        assert [row[column].strip().replace("*", "") for row in rows] == measured


def recommendations():
    """Return the ratio and the config keys of each row in the manual's table of methods."""
    page = (ROOT / "docs/plan.md").read_text()
    rows = re.findall(r"^\| ([\d.]+) .*`(algorithm=.*)` \|$", page, re.MULTILINE)
    assert len(rows) == page.count("`algorithm=") > 3
    return [pytest.param(float(ratio), keys, id=ratio) for ratio, keys in rows]


@pytest.mark.slow
@pytest.mark.parametrize(("sending_steps", "keys"), recommendations())
@pytest.mark.nightly_except("0.8", "10")
def test_the_recommended_method_is_the_first_choice_of_plan(sending_steps, keys):
    job = {"workers": 8, "parameters": 10**7, "steps": 10_000, "compute_ms": 400}
    gbps = 32 * job["parameters"] / 1e9 / (sending_steps * job["compute_ms"] / 1000)
    first = plan(PlanOptions(latency_ms=0.1, bandwidth_gbps=gbps, **job)).estimates[0].candidate
    base = {"task": "quadratic", "optimizer": {"name": "adamw", "lr": 0.01}}
    base |= {"workers": job["workers"], "steps": job["steps"]}
    recommended = build(load(base, parse_overrides(keys.split()))).config
    chosen = build(load(base, replace(first, outer=None).config)).config  # with default settings
    assert (recommended.algorithm, recommended.topology) == (chosen.algorithm, chosen.topology)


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
    assert_prints_lines("README.md", "quickstart", process.stdout)


@pytest.mark.system
@pytest.mark.nightly
def test_its_python_example_learns_on_ray(tmp_path):
    check = "print(float((model(x).argmax(1) == (x.sum(1) > 0)).float().mean()))"
    script = tmp_path / "example.py"
    script.write_text(one_block(README, "python", "decentral.run") + check)
    assert float(python(script, cwd=tmp_path)) > 0.95


@pytest.mark.slow
def test_the_tutorials_model_prints_what_its_page_shows(tmp_path):
    page = ROOT / "docs/tutorial.md"
    for block in blocks(page):
        if block.title:
            (tmp_path / block.title).write_text(block.text)
    printed = python("-m", *one_block(page, "bash", "engine=sim").split(), cwd=tmp_path)
    assert_prints_lines("docs/tutorial.md", "first run", printed)
