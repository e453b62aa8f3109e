"""The documentation is right: its code runs, and its tables agree with the code."""

import re
import sys
from typing import Any, Literal, get_args, get_origin

import numpy as np
import pytest
import yaml
from pydantic import BaseModel
from typer.main import get_command

import decentral
from decentral import topology as topologies
from decentral.algorithms import PRESETS, typical
from decentral.analysis.results.sweep_config import CompareConfig
from decentral.cli import app
from decentral.config.schema import Config
from decentral.core.replica import Replica
from decentral.topology import GENERATORS
from docs import reference
from tests.helpers.harness import D, N, Quadratic, ring, run
from tests.helpers.pages import (
    NO_CODE,
    QUICKSTART,
    README,
    ROOT,
    assert_prints_table,
    blocks,
    blocks_compared_in,
    one_block,
    run_page,
)
from tests.helpers.runs import python

DOCS = ROOT / "docs"
# launch/README.md is on the site too: test_launch.py runs it, on hosts.
PAGES = [README, *sorted(DOCS.glob("*.md"))]
RUNNABLE = [
    page
    for page in PAGES
    if any(block.language not in NO_CODE and block.reason is None for block in blocks(page))
]


@pytest.fixture(scope="module")
def hooks():
    """docs/hooks.py, which adapts the pages to the site."""
    pytest.importorskip("mkdocs")
    sys.path.insert(0, str(DOCS))
    try:
        yield pytest.importorskip("hooks")
    finally:
        sys.path.remove(str(DOCS))


@pytest.mark.system
@pytest.mark.parametrize("page", RUNNABLE, ids=lambda page: page.stem)
@pytest.mark.nightly_except(
    *{page.stem for page in RUNNABLE} - {"compare", "plan", "sites", "tutorial"}
)
def test_the_code_on_a_page_runs(page, tmp_path, monkeypatch, capsys):
    if "tutorial's `mine.py`" in page.read_text():
        (tmp_path / "mine.py").write_text(one_block(DOCS / "tutorial.md", "python", "def digits"))
    run_page(page, tmp_path, monkeypatch, capsys)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_block_runs_or_says_why_not(page):
    for block in blocks(page):
        known = (
            {"python", "bash", "yaml", "gml", "csv"} if block.reason is None else {block.language}
        )
        assert block.language in known | NO_CODE, block
        if block.language in ("", "text"):
            has_reason = re.fullmatch(r"not compared: .+", block.mark)
            assert block.is_output or block.compared_by or has_reason, f"{block}: {block.mark}"
        else:
            assert not block.mark or block.reason, f"{block}: {block.mark}"
    assert page.read_text().count("```") == 2 * len(blocks(page)), "a block that is not seen"


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_a_block_is_compared_by_the_file_that_its_mark_names(page):
    names = []
    for block in blocks(page):
        if block.compared_by is None:
            continue
        file, name = block.compared_by
        assert re.fullmatch(r"tests/(\w+/)*test_\w+\.py", file), f"{block}: pytest ignores {file}"
        compared = blocks_compared_in((ROOT / file).read_text())
        path = page.relative_to(ROOT).as_posix()
        assert (path, name) in compared, f"{block}: no test in {file} compares {name!r} of {path}"
        names.append(name)
    assert len(names) == len(set(names)), "two blocks have the same name"


def test_only_a_comparison_that_a_test_always_reaches_counts():
    source = """
def test_compares():
    assert_prints_lines("a.md", "compared", printed)
    # assert_prints_lines("a.md", "in a comment", printed)
    print("a.md", "in another call", printed)
    if printed:
        assert_prints_lines("a.md", "under a condition", printed)

def helper():
    assert_prints_lines("a.md", "outside of a test", printed)

@pytest.mark.skip
def test_is_skipped():
    assert_prints_lines("a.md", "skipped", printed)
"""
    assert blocks_compared_in(source) == {("a.md", "compared")}


@pytest.mark.nightly
def test_the_race_prints_the_table_on_its_page(tmp_path, monkeypatch):
    (tmp_path / "race.yaml").write_text(one_block(DOCS / "compare.md", "yaml", "name: race"))
    (tmp_path / "mine.py").write_text(one_block(DOCS / "tutorial.md", "python", "def digits"))
    monkeypatch.setenv("COLUMNS", "80")
    words = "compare", "race.yaml", "--out", "runs/race", "--no-figures"
    printed = python("-m", "decentral", *words, cwd=tmp_path)
    assert_prints_table("docs/compare.md", "race", printed[printed.index("race: mean") :])


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_the_shipped_race_runs(tmp_path):
    comparison = decentral.compare("compare/race", out=tmp_path, **{"compare.seeds": 1})
    assert {*comparison.table.status} == {"done"}


@pytest.mark.slow
def test_the_example_of_an_own_task_learns_and_its_options_are_checked(tmp_path, monkeypatch):
    page = DOCS / "own_task.md"
    (tmp_path / "moons.py").write_text(one_block(page, "python", "def moons"))
    monkeypatch.syspath_prepend(str(tmp_path))
    config = yaml.safe_load(one_block(page, "yaml", "moons:moons"))
    result = decentral.run(config)
    assert result.summary["final"]["eval_accuracy"] > 0.95
    with pytest.raises(decentral.UserError, match="did you mean 'points'"):
        decentral.run(config | {"task": config["task"] | {"point": 3}})


def test_the_example_of_an_own_method_is_what_its_formula_says():
    """By hand, in float64: two steps of gossip, then a global average, and so on."""
    source = one_block(DOCS / "own_method.md", "python", "class MixedMomentum")
    names: dict[str, Any] = {}
    exec(source, names)
    beta, lr, period = 0.8, 0.1, 3
    problem = Quadratic()
    replica = run(names["mixed_momentum"](period, beta), problem, 7, ring())

    a, c = problem.a.numpy(), problem.c.numpy()
    W = ring().matrices[0].toarray()
    x, m = np.zeros((N, D)), np.zeros((N, D))
    for k in range(7):
        mixing = np.full((N, N), 1 / N) if (k + 1) % period == 0 else W
        m = beta * m + a * (x - c)
        x, m = mixing @ (x - lr * m), mixing @ m
    np.testing.assert_allclose(replica.x, x, rtol=1e-13)


@pytest.mark.slow
def test_the_page_on_topologies_lists_all_with_their_beta():
    header, _, *lines = reference.topology_table().splitlines()
    rows = {line.split("`")[1]: line.split("|") for line in lines}
    assert list(rows) == list(GENERATORS)
    column = header.split("|").index(" beta ")
    for name in GENERATORS:
        beta = topologies.beta(topologies.build(16, name))
        assert float(rows[name][column]) == round(beta, 4), name
    assert float(rows["ring"][column]) == 0.9493  # 1/3 + 2/3 cos(2 pi / n)
    assert " `degree=4`, `rewire=0.1`, `seed=0` " in rows["small_world"]
    assert f"n = {reference.WORKERS} workers" in (DOCS / "topology.md").read_text()


def test_the_first_pages_count_methods_and_topologies():
    home = (DOCS / "index.md").read_text()
    assert f"[{len(PRESETS)} such methods]" in home
    assert f"[{len(GENERATORS)} topologies]" in home
    assert f"{len(PRESETS)} methods" in README.read_text()


@pytest.mark.slow
def test_the_generated_lists_in_the_pages_are_current():
    texts = {page.name: page.read_text() for page in PAGES}
    marks = re.findall(r"<!-- made: (.*), by docs/reference.py -->", "".join(texts.values()))
    assert sorted(marks) == sorted(reference.MADE)
    outdated = [name for name, text in texts.items() if reference.updated(text) != text]
    assert not outdated, "run python docs/reference.py"


def schemas(kind):
    """The schemas of all sections in a type."""
    for inner in get_args(kind):
        yield from schemas(inner)
    if get_origin(kind) is None and isinstance(kind, type) and issubclass(kind, BaseModel):
        yield kind
        for field in kind.model_fields.values():
            yield from schemas(field.annotation)


@pytest.mark.parametrize(("section", "nested_key"), [(Config, "slowdown"), (CompareConfig, "by")])
def test_every_key_of_a_config_has_a_description(section, nested_key):
    assert any(nested_key in schema.model_fields for schema in schemas(section))
    for schema in schemas(section):
        for key, field in schema.model_fields.items():
            says_it_itself = key == "kind" and get_origin(field.annotation) is Literal
            assert field.description or says_it_itself, f"{schema.__name__}.{key}"


@pytest.mark.slow
def test_the_reference_of_the_config_has_all_keys():
    keys = reference.config_keys()
    default = "| `record.every` | `10` | Steps between records. |"
    nested = "| `network.stragglers.probability` | required |"
    for row in (default, nested, "| **`kind: churn`** |", "| [`task`](#task) | required |"):
        assert f"\n{row}" in keys
    assert "\n- `digits` (`model={name: mlp}`, `test_fraction=0.2`" in reference.choices()


@pytest.mark.slow
def test_all_columns_of_a_run_are_explained():
    everything: dict[str, Any] = {
        "engine": "sim",
        "steps": 2,
        "task.validation": 0.1,
        "gradient.accumulate": 2,
        "norm_test": {"tolerance": 1, "every": 1, "max_accumulate": 2},
        "diagnostics": {"every": 2, "drift": True}
        | {figure: {} for figure in ("gradient_norms", "sharpness", "trace")},
    }
    columns = decentral.run(QUICKSTART, **everything).metrics.columns
    page = (DOCS / "run_directory.md").read_text()
    assert [column for column in columns if f"`{column}`" not in page] == []


def test_the_pages_name_all_methods_that_cannot_do_something():
    rules = {name: make(**typical(make)).rule for name, make in PRESETS.items()}
    refused = {
        name
        for name, rule in rules.items()
        if rule.asynchronous or rule.evaluations or rule.moves_before_gradient
    }
    text = (DOCS / "wrapper.md").read_text().partition("Six methods are refused")[2]
    assert set(re.findall(r"`(\w+)`", text.partition("With the same")[0])) == refused
    hides = {name for name, rule in rules.items() if rule.overlaps or rule.asynchronous}
    text = (DOCS / "simulator.md").read_text().partition("**Computing and sending")[2]
    named = set(re.findall(r"`(\w+)`", text.partition("**Asynchronous methods**")[0]))
    assert named - {"delay", "overlap"} == hides | {"parallel_sgd"}


def test_the_docstrings_of_a_replica_have_all_that_a_rule_may_use():
    offered = {name for name in vars(Replica) if not name.startswith("_")}
    rules = "".join(file.read_text() for file in (ROOT / "decentral/algorithms").rglob("*.py"))
    assert "replica.local_step(" in rules, "the rules are in another folder"
    rules += (DOCS / "own_method.md").read_text()
    used = {*re.findall(r"(?<![.\w])replica\.(\w+)", rules)} - {"run_step"}  # stability.py runs one
    documented = {name for name in offered if getattr(Replica, name).__doc__}
    attributes = re.findall(r"^ +(\w+): ", Replica.__doc__, re.MULTILINE)
    assert (offered | used) - documented - {*attributes} == set()


def test_the_reference_has_all_public_names():
    public = {path for names in reference.PUBLIC.values() for path in names}
    assert {f"decentral.{name}" for name in decentral.__all__} <= public


def test_a_new_member_is_not_public_until_it_is_listed():
    text = reference.public_names({"decentral.Progress": "step"})
    assert re.findall(r"^- `(\w+)", text, re.MULTILINE) == ["step"]
    with pytest.raises(ValueError, match=r"Progress\.gone is public, but is missing"):
        reference.public_names({"decentral.Progress": "gone"})


def test_the_reference_has_every_flag_of_every_command():
    page, program = (DOCS / "cli.md").read_text(), get_command(app)
    sections = dict(re.findall(r"^## (\w+)\n(.*?)(?=^## |\Z)", page, re.MULTILINE | re.DOTALL))
    assert list(sections) == [*program.commands]
    for name, command in program.commands.items():
        flags = {flag for each in command.params for flag in (*each.opts, *each.secondary_opts)}
        listed = "/".join(re.findall(r"`(-[-\w/]+)`", sections[name])).split("/")
        assert {flag for flag in flags if flag.startswith("-")} <= set(listed), name
    assert all(f" {option.opts[0]}`" in page for option in program.params)


@pytest.mark.parametrize("page", sorted(DOCS.glob("*.md")), ids=lambda page: page.stem)
def test_a_page_is_complete_without_the_site(page):
    text = page.read_text()
    assert not re.findall(r"^(?::::|<div)", text, re.MULTILINE)
    pictures = re.findall(r"!\[[^]]*\]\(([^)]+)\)", text)
    assert [picture for picture in pictures if not (DOCS / picture).is_file()] == []


def test_the_config_that_is_shown_is_the_quickstarts():
    shown = one_block(DOCS / "config.md", "yaml", "quickstart")
    assert yaml.safe_load(shown) == yaml.safe_load(QUICKSTART.read_text())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("page", "link", "on_the_site"),
    [
        ("simulator.md", "../benchmarks/README.md#x", "benchmarks/README.md#x"),
        ("launch/README.md", "../docs/plan.md#x", "../plan.md#x"),
        ("launch/README.md", "aws.yaml", "aws.yaml"),
        ("plan.md", "config.md", "config.md"),
    ],
)
def test_links_lead_to_where_a_page_is_on_the_site(hooks, page, link, on_the_site):
    assert hooks.site_links(f"a [link]({link}).", page) == f"a [link]({on_the_site})."


@pytest.mark.slow
def test_formulas_are_mathml(hooks):
    made = hooks.on_page_content(r'<p><span class="arithmatex">\(a &lt; W_{ij}\)</span></p>')
    assert "<math" in made
    assert "<mi>W</mi>" in made
    assert "arithmatex" not in made


@pytest.mark.slow
def test_a_warning_names_a_page_that_loads_external_files(hooks, caplog):
    class Page:
        class file:
            src_uri = "bad.md"

    local = '<link rel="stylesheet" href="assets/a.css"><a href="https://pytorch.org">x</a>'
    hooks.on_post_page(local, Page)
    assert not caplog.records
    hooks.on_post_page('<script src="https://unpkg.com/x.js"></script>', Page)
    assert "bad.md loads from elsewhere" in caplog.text
