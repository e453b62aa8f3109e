"""Random configs, graph files and damage to a run: they work, or exit code 2 and one message.

The examples are random, but the same in each test run. A program that refuses everything would
pass these tests, so another test shows that each input works before it is changed.
"""

import contextlib
import copy
import gzip
import inspect
import io
import json
import os
import random
import re
import shutil
from pathlib import Path

import networkx as nx
import pytest
import torch
import yaml
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from rich.console import Console

from decentral import UserError, topology
from decentral.algorithms import PRESETS, typical
from decentral.cli.tools.watch import watch
from decentral.config.reading import load, parse_overrides
from decentral.config.schema import Config
from decentral.records.run_directory import locked
from decentral.topology.files import READERS
from tests.helpers.runs import command, contents, small_config, summary_of

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
settings.register_profile(
    "fuzz",
    derandomize=True,
    database=None,
    deadline=None,
    suppress_health_check=list(HealthCheck),
)
BOUNDED = settings.get_profile("fuzz")

# 10**12 is beyond any machine's memory: a smaller number might be tried on a large one.
NUMBERS = [0, -1, 1, 2, 7, 10**12, 2**63 - 1, 2**63, -(2**70), 2**200]
FLOATS = [0.0, -0.5, 1e-308, 1e308, float("nan"), float("inf"), -float("inf")]
WORDS = st.sampled_from(
    ["", " ", "sgd", "ring", "null", "1e-3", "\0", "\ud800", "é", "../x", "a" * 5000, "a.b:c", "{"]
)
LEAVES = st.one_of(
    st.none(), st.booleans(), st.sampled_from(NUMBERS), st.sampled_from(FLOATS), WORDS
)
JUNK = st.recursive(
    LEAVES,
    lambda inner: st.one_of(
        st.lists(inner, max_size=3), st.dictionaries(WORDS | st.just("name"), inner, max_size=3)
    ),
    max_leaves=5,
)

# A run with a key of every section.
WHOLE = small_config() | {
    "seed": 0,
    "steps": 2,
    "task": {"name": "quadratic", "batch_size": 2, "dim": 3, "sampling": "shuffle"},
    "optimizer": {"name": "adam", "lr": 0.1, "betas": [0.9, 0.99], "eps": 1e-8},
    "lr_schedule": {"name": "step", "milestones": [1], "gamma": 0.1},
    "gradient": {"clip_norm": 1.0, "accumulate": 1},
    "buffers": "average",
    "topology": {"name": "random_regular", "degree": 2, "weights": "metropolis"},
    "network": {
        "latency_ms": 0.1,
        "bandwidth_gbps": 10.0,
        "compute_ms": 1.0,
        "jitter": {"kind": "lognormal", "sigma": 0.1},
        "stragglers": {"probability": 0.1, "slowdown": 2.0},
        "nodes": {"workers_per_node": 2, "bandwidth_gbps": 100.0},
    },
    "record": {"every": 1, "evaluate_every": 1, "timeline": 1},
    "checkpoint": {"every": 1, "keep": 1},
    "sim": {"device": "cpu"},
    "ray": {"address": "auto", "timeout_s": 1.0},
}


def paths(section, prefix=()):
    """The keys of a config, of its sections too."""
    for key, value in section.items():
        yield (*prefix, key)
        if isinstance(value, dict):
            yield from paths(value, (*prefix, key))


def put(config, path, value):
    changed = copy.deepcopy(config)
    section = changed
    for key in path[:-1]:
        section = section[key]
    section[path[-1]] = value
    return changed


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("fuzz")


def exit_code(*arguments):
    """Run a command, which must succeed, or exit with code 2 and one message."""
    code, said = command(*arguments)
    errors = re.findall(r"^error: \S", said, re.MULTILINE)
    assert (code, len(errors)) in [(0, 0), (2, 1)], said
    return code


def run(folder, config):
    """Return the model that `decentral run` trains in two steps, or None if it refuses the config.

    The command must leave a run directory, or nothing.
    """
    file, out = folder / "config.yaml", folder / "out"
    file.write_text(yaml.safe_dump(config))
    try:
        code = exit_code("run", file, "steps=2", "engine=sim", "--out", out)
        if code == 2:
            assert set(folder.iterdir()) == {file}
            return None
        assert set(folder.iterdir()) == {file, out}
        assert summary_of(out)["final"]["step"] == 2
        return torch.load(out / "model.pt")
    finally:
        shutil.rmtree(out, ignore_errors=True)


KEYS = [path for path in paths(WHOLE) if path != ("steps",)]
SECTIONS = st.sampled_from(sorted({path[:-1] for path in KEYS}))
NEW_KEYS = st.builds(lambda section, key: (*section, key), SECTIONS, WORDS)


def test_the_config_that_is_changed_runs(folder):
    assert run(folder, WHOLE) is not None


@settings(BOUNDED, max_examples=40)
@given(st.sampled_from(KEYS) | NEW_KEYS, JUNK)
def test_a_config_with_a_wrong_key_or_value_runs_or_is_refused(folder, path, value):
    run(folder, put(WHOLE, path, value))


def config_of(method, options):
    """Return a config whose optimizer and topology all methods accept."""
    return small_config() | {
        "optimizer": {"name": "sgd", "lr": 0.01},
        "topology": {"name": "path", "weights": "lazy"},
        "algorithm": {"name": method, **typical(PRESETS[method]), **options},
        "checkpoint": None,
    }


@pytest.mark.parametrize("method", PRESETS)
def test_every_method_trains_with_the_config_that_is_changed(folder, method):
    model = run(folder, config_of(method, {}))
    assert model is not None, "the config is refused"
    (x,) = model.values()
    assert x.isfinite().all()
    assert x.any()  # the quadratic task starts at 0


@pytest.mark.parametrize("method", PRESETS)
def test_every_method_refuses_an_unknown_option(folder, method):
    assert run(folder, config_of(method, {"unknown": 1})) is None


@pytest.mark.parametrize("method", PRESETS)
@pytest.mark.nightly_except("gossip_pga", "local_sgd", "diloco", "a2cid2")
def test_an_extreme_value_of_each_option_of_a_method_runs_or_is_refused(folder, method):
    rng = random.Random(method)
    options = {*inspect.signature(PRESETS[method]).parameters, "period"}
    for option in sorted(options):
        changed = {option: rng.choice(NUMBERS + FLOATS)}
        print(changed)
        run(folder, config_of(method, changed))


@pytest.mark.parametrize("file", sorted((ROOT / "configs").glob("*.yaml")), ids=lambda p: p.stem)
def test_shipped_configs_with_a_wrong_value_load_or_are_refused(file):
    shipped = yaml.safe_load(file.read_text())
    assert isinstance(load(shipped), Config)

    @settings(BOUNDED, max_examples=20)
    @given(st.sampled_from(list(paths(shipped))), JUNK)
    def check(path, value):
        with contextlib.suppress(UserError):
            assert isinstance(load(put(shipped, path, value)), Config)

    check()


def test_a_valid_override_is_read():
    assert load(WHOLE, parse_overrides(["workers=6"])).workers == 6


@settings(BOUNDED, max_examples=100)
@given(st.text(max_size=30), st.sampled_from(["workers", "task.dim", "topology", "a.b.c", "."]))
def test_overrides_are_read_or_refused(text, key):
    with contextlib.suppress(UserError):
        assert isinstance(load(WHOLE, parse_overrides([f"{key}={text}"])), Config)


# Damaged files.


def cut(content, edits):
    """Replace some bytes. Each edit is a place from 0 to 1, a length and the new bytes."""
    for place, length, new in edits:
        at = int(place * len(content))
        content = content[:at] + new + content[at + length :]
    return content


EDITS = st.tuples(st.floats(0, 1), st.integers(0, 9), st.binary(max_size=9))


def written(write):
    """A small graph in a format of networkx."""
    file = io.BytesIO()
    write(nx.cycle_graph(5), file)
    return file.getvalue()


GRAPHS = {
    ".gml": written(nx.write_gml),
    ".graphml": written(nx.write_graphml),
    ".gexf": written(nx.write_gexf),
    ".edgelist": written(nx.write_edgelist),
    ".edges": written(nx.write_edgelist),
    ".adjlist": written(nx.write_adjlist),
    ".net": written(nx.write_pajek),
    ".graph6": written(nx.write_graph6),
    ".sparse6": written(nx.write_sparse6),
    ".csv": b"source,target,latency_ms\n0,1,2.5\n1,2,1\n",
    ".tsv": b"0\t1\n1\t2\n",
    ".txt": b"0 1 2.5\n1 2 1\n",
    ".json": b'{"nodes": [{"id": 1}, {"id": 2}], "edges": [{"source": 1, "target": 2}]}',
}
SHIPPED = [(".gml", path.read_bytes()) for path in sorted((ROOT / "topologies").glob("*.gml"))]
PLAIN_FILES = [*GRAPHS.items(), *SHIPPED]
PACKED_FILES = [
    (f"{suffix}.gz", gzip.compress(content, mtime=0)) for suffix, content in PLAIN_FILES
]


def test_every_format_is_fuzzed():
    assert set(GRAPHS) == set(READERS)


def test_the_graph_files_are_read_before_they_are_damaged(tmp_path):
    for suffix, content in PLAIN_FILES + PACKED_FILES:
        file = tmp_path / f"graph{suffix}"
        file.write_bytes(content)
        assert topology.read(file).number_of_edges() > 0, suffix


@settings(BOUNDED, max_examples=150)
@given(st.sampled_from(PLAIN_FILES + PACKED_FILES), st.lists(EDITS, max_size=4))
def test_a_damaged_graph_file_is_read_or_refused(folder, graph, edits):
    suffix, content = graph
    file = folder / f"graph{suffix}"
    file.write_bytes(cut(content, edits))
    with contextlib.suppress(UserError):
        assert topology.read(file).number_of_nodes() > 0
    file.unlink()


LINES = st.sampled_from(
    [b"{}\n", b"[]\n", b"3\n", b"null\n", b'{"step": "x"}\n', b'{"step": null}\n']
)
CHECKPOINT = "checkpoints/step-00000010"


def with_key(content, key, value):
    return yaml.safe_dump(put(yaml.safe_load(content), key, value)).encode()


def with_record(content, place, value):
    """Change a value of the last record, or of the summary."""
    row = json.loads(content.splitlines()[-1] if content.count(b"}\n{") else content)
    return json.dumps(row | {list(row)[place % len(row)]: value}).encode() + b"\n"


def damage(*names):
    """Files of a run, and what their content becomes."""
    edits = EDITS | st.tuples(st.floats(0, 1), st.integers(0, 9), LINES)
    keys = st.sampled_from([key for key in paths(small_config()) if key != ("steps",)])
    return st.one_of(
        st.tuples(st.sampled_from(names), st.just(cut), st.tuples(st.lists(edits, max_size=1))),
        st.tuples(st.just("config.yaml"), st.just(with_key), st.tuples(keys, JUNK)),
        st.tuples(
            st.sampled_from(["metrics.jsonl", "summary.json"]),
            st.just(with_record),
            st.tuples(st.integers(0, 9), JUNK),
        ),
    )


@contextlib.contextmanager
def damaged(crashed_run, folder, name, change, options):
    run = shutil.copytree(crashed_run, folder / "run")
    (run / name).write_bytes(change((run / name).read_bytes(), *options))
    try:
        yield run
    finally:
        shutil.rmtree(run)


def test_the_run_resumes_before_it_is_damaged(crashed):
    assert exit_code("run", "--resume", crashed) == 0
    assert summary_of(crashed)["final"]["step"] == small_config()["steps"]


@settings(BOUNDED, max_examples=24)
@given(
    damage(
        "metrics.jsonl",
        "split.npz",
        "summary.json",
        f"{CHECKPOINT}/coordinator.json",
        f"{CHECKPOINT}/checksums.json",
        f"{CHECKPOINT}/workers.pt",
    )
)
def test_a_damaged_run_resumes_or_is_refused_and_unchanged(crashed_run, folder, damage):
    with damaged(crashed_run, folder, *damage) as run:
        before = contents(run)
        if exit_code("run", "--resume", run) == 0:
            assert summary_of(run)["final"]["step"] == small_config()["steps"]
        else:
            assert contents(run) == before


class WaitsForMore(Exception):
    pass


def watching_ends(run, terminal):
    """Return whether `watch` ends within three polls, while a process holds the run's lock."""
    waits = iter(range(2))

    def wait():
        if next(waits, None) is None:
            raise WaitsForMore

    try:
        with locked(run):
            os.utime(run / ".lock", (0, 0))  # a lock after the summary would mean a restart
            watch([run], Console(file=io.StringIO(), force_terminal=terminal), wait)
    except WaitsForMore:
        return False
    return True


@pytest.mark.parametrize("terminal", [False, True])
def test_an_undamaged_run_is_watched_until_it_has_a_summary(crashed, terminal):
    assert watching_ends(crashed, terminal)
    (crashed / "summary.json").unlink()
    assert not watching_ends(crashed, terminal)


@settings(BOUNDED, max_examples=60)
@given(damage("config.yaml", "metrics.jsonl", "summary.json"), st.booleans(), st.booleans())
def test_a_damaged_run_is_watched_until_it_has_a_summary_or_is_refused(
    crashed_run, folder, damage, has_summary, terminal
):
    with damaged(crashed_run, folder, *damage) as run:
        if not has_summary:
            (run / "summary.json").unlink()
        with contextlib.suppress(UserError):
            assert watching_ends(run, terminal) == has_summary
