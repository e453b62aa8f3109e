"""Configs: reading, overriding, checking and writing them. Every shipped config works."""

import copy
from pathlib import Path
from types import MappingProxyType
from typing import Any

import numpy as np
import pytest
import torch
import yaml

import decentral
from decentral import UserError
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config import decoding
from decentral.config.reading import dump, load, parse_overrides, read
from decentral.engines.experiment import build
from decentral.tasks import image_data

ROOT = Path(__file__).parents[2]
CONFIGS = sorted((ROOT / "configs").rglob("*.yaml"))
SWEEPS = [path for path in CONFIGS if "compare" in yaml.safe_load(path.read_text())]
SHIPPED = [path for path in CONFIGS if path not in SWEEPS]
LEAST = {
    "workers": 2,
    "steps": 5,
    "task": {"name": "quadratic"},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "parallel_sgd"},
}


def written(folder, text, name="config.yaml"):
    folder.mkdir(exist_ok=True)
    (folder / name).write_text(text)
    return folder / name


def test_defaults():
    config = load(LEAST)
    assert (config.name, config.seed, config.engine, config.dtype) == ("run", 0, "sim", "float32")
    assert (config.topology, config.lr_schedule, config.checkpoint.every) == (None, None, None)
    assert (config.record.every, config.record.evaluate_every) == (10, None)
    assert (config.task.batch_size, config.task.sampling) == (32, "shuffle")
    assert (config.network.latency_ms, config.network.bandwidth_gbps) == (0.1, 10.0)
    assert config.network.compute_ms is None
    assert (config.sim.device, config.ray.address) == ("cpu", None)
    assert (config.ray.cpus_per_worker, config.ray.gpus_per_worker) == (1.0, 0.0)


def test_a_file_and_the_mapping_it_holds_are_the_same_config(tmp_path, quick):
    assert load(written(tmp_path, yaml.safe_dump(quick))) == load(quick)
    assert load(str(tmp_path / "config.yaml")) == load(MappingProxyType(quick))


def test_an_override_reaches_any_depth_and_leaves_its_neighbours(quick):
    config = load(quick, {"workers": 6, "task.model.hidden": [3], "algorithm.period": 9})
    assert config.workers == 6
    assert config.task.options["model"] == {"name": "mlp", "hidden": [3]}
    assert (config.algorithm.name, config.algorithm.options) == ("gossip_pga", {"period": 9})
    assert config.task.batch_size == 8


def test_an_override_makes_the_section_that_is_not_there():
    config = load(LEAST, {"topology.name": "ring", "lr_schedule.name": "step"})
    assert config.topology is not None
    assert config.topology.name == "ring"
    assert config.lr_schedule is not None


def test_a_whole_section_may_be_replaced(quick):
    config = load(quick, {"algorithm": {"name": "gossip_sgd"}})
    assert config.algorithm.options == {}


def test_later_overrides_win(quick):
    config = load(quick, {"algorithm": {"name": "local_sgd"}, "algorithm.period": 2})
    assert config.algorithm.options == {"period": 2}


def test_null_takes_a_key_away(tmp_path, quick):
    config = load(quick, {"algorithm.period": None, "topology": None, "record.every": None})
    assert config.algorithm.options == {}
    assert config.topology is None
    assert config.record.every == 10  # the default
    empty = yaml.safe_dump(LEAST) + "record:\ntopology: null\n"
    assert load(written(tmp_path, empty)) == load(LEAST)


@pytest.mark.slow
def test_neither_load_nor_run_changes_a_mapping(quick):
    before = copy.deepcopy(quick)
    load(quick, {"task.model.hidden": [3], "algorithm.period": None, "topology.name": "star"})
    assert quick == before
    overrides: dict[str, Any] = {"algorithm": {"name": "local_sgd", "period": 2}}
    decentral.run(quick, steps=2, **overrides)
    assert quick == before
    assert overrides == {"algorithm": {"name": "local_sgd", "period": 2}}


def test_a_config_does_not_change_with_the_mapping_it_was_read_from(quick):
    override = {"name": "mlp", "hidden": [4]}
    config = load(quick, {"task.model": override})
    override["hidden"].append(5)
    quick["task"]["partition"]["alpha"] = 7
    assert config.task.options["model"]["hidden"] == [4]
    assert config.task.partition is not None
    assert config.task.partition.options == {"alpha": 0.3}


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("1e-3", 1e-3),
        ("-1E+2", -100.0),
        ("2.5e-1", 0.25),
        ("5.e3", 5000.0),
        ("1_0e1", 100.0),
        ("7", 7),
        ("0.5", 0.5),
        ("e3", "e3"),
        ("1e", "1e"),
        ("1e-3s", "1e-3s"),
        ("true", True),
        ("null", None),
        ("", None),
        ("[1, 2e1]", [1, 20.0]),
        ("{name: mlp, hidden: []}", {"name": "mlp", "hidden": []}),
        ("a=b", "a=b"),
    ],
)
def test_a_value_is_read_as_yaml_with_its_exponents(tmp_path, text, value):
    parsed = parse_overrides([f"a.b={text}"])["a.b"]
    assert parsed == value
    assert type(parsed) is type(value)
    path = written(tmp_path, yaml.safe_dump(LEAST) + f"lr_schedule: {{name: step, x: {text}}}\n")
    if "=" not in text:
        schedule = load(path).lr_schedule
        assert schedule is not None
        assert schedule.options.get("x") == value


def test_an_ipv6_address_needs_no_quotes():
    assert parse_overrides(["ray.address=[fd00::1]:6379"]) == {"ray.address": "[fd00::1]:6379"}


def test_a_config_written_and_read_is_equal(tmp_path, quick):
    quick["lr_schedule"] = {"name": "step", "milestones": [10, 20], "gamma": 1e-7}
    quick["name"] = "1e3"  # a text that looks like a number
    quick["optimizer"] |= {"lr": 1e-5, "weight_decay": 1e20}
    config = load(quick, {"checkpoint.every": 4, "ray.address": "null"})
    again = load(written(tmp_path, dump(config)))
    assert again == config
    assert dump(again) == dump(config)


def test_a_written_config_holds_the_defaults(tmp_path):
    held = yaml.safe_load(dump(load(LEAST)))
    assert held["record"] == {"every": 10}
    assert held["network"] == {
        "latency_ms": 0.1,
        "bandwidth_gbps": 10.0,
        "overhead": 0.0,
        "codec_ms": "auto",
        "all_reduce": "ring",
    }
    assert held["seed"] == 0


def test_a_number_from_a_numpy_grid_can_be_written_and_read(tmp_path):
    """`for lr in np.linspace(...)` is how sweeps are written."""
    (lr,) = np.linspace(0.05, 0.1, 1)
    config = load(LEAST, {"optimizer.lr": lr})
    assert load(written(tmp_path, dump(config))).optimizer.options == {"lr": 0.05}


def test_a_graph_file_is_looked_up_beside_the_config(tmp_path, monkeypatch):
    text = yaml.safe_dump(LEAST | {"workers": 4, "topology": {"file": "graphs/square.gml"}})
    path = written(tmp_path / "experiments", text)
    graphs = path.parent / "graphs"
    written(graphs, (ROOT / "topologies/square4.gml").read_text(), "square.gml")
    monkeypatch.chdir(tmp_path)
    topology = build(load("experiments/config.yaml")).topology
    assert topology is not None
    assert topology.n == 4

    # A file under the working directory comes first, as for every other command.
    nearer = (ROOT / "topologies/house5.gml").read_text()
    written(tmp_path / "graphs", nearer, "square.gml")
    with pytest.raises(UserError, match="has 5 nodes"):
        build(load("experiments/config.yaml"))


def test_a_graph_file_that_is_nowhere_is_named_as_it_was_written(tmp_path):
    path = written(tmp_path, yaml.safe_dump(LEAST | {"topology": {"file": "no/such.gml"}}))
    with pytest.raises(UserError, match=r"no/such\.gml"):
        build(load(path))


@pytest.mark.parametrize(
    ("text", "got"), [("- a\n- b\n", "['a', 'b']"), ("", "None"), ("just words", "just words")]
)
def test_a_file_must_hold_a_mapping(tmp_path, text, got):
    with pytest.raises(UserError, match=r"must hold a mapping") as refused:
        load(written(tmp_path, text))
    assert got in refused.value.message


@pytest.mark.parametrize("content", [b"a: [1\n", b"a\x00\x01b", b"!!python/object:os.system {}"])
def test_what_is_not_plain_yaml_is_refused(tmp_path, content):
    (tmp_path / "bad.yaml").write_bytes(content)
    with pytest.raises(UserError, match=r"bad\.yaml is not YAML"):
        load(tmp_path / "bad.yaml")


@pytest.mark.parametrize(
    ("text", "places"),
    [
        ("steps: 1\n# again\nsteps: 2\n", "sets steps in line 1 and in line 3"),
        ("task: {name: digits, name: text}\n", "sets name in line 1 and in line 1"),
        (
            "compare:\n  methods:\n    a: {}\n    b: {}\n    'a': {}\n",
            "sets a in line 3 and in line 5",
        ),
    ],
)
def test_a_key_that_is_set_twice_is_refused_with_both_places(tmp_path, text, places):
    with pytest.raises(UserError, match=places):
        load(written(tmp_path, text))


def test_a_merged_key_may_be_set_again(tmp_path):
    text = "a: &a {x: 1, y: 1}\nb: &b\n  <<: *a\n  x: 2\nc:\n  <<: *b\n  x: 3\n"
    assert read(written(tmp_path, text))["c"] == {"x": 3, "y": 1}


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_a_config_is_read_as_windows_saves_it(tmp_path, quick, encoding):
    text = "# in Zürich\n" + yaml.safe_dump(quick)
    (tmp_path / "run.yaml").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert load(tmp_path / "run.yaml") == load(quick)


def test_a_config_in_windows_1252_is_read(tmp_path):
    (tmp_path / "run.yaml").write_bytes("name: Zürich €\n".encode("cp1252"))
    assert read(tmp_path / "run.yaml") == {"name": "Zürich €"}


def test_there_are_configs_to_test():
    assert ROOT / "configs/quickstart.yaml" in SHIPPED
    assert ROOT / "configs/compare/digits.yaml" in SWEEPS


@pytest.mark.system
@pytest.mark.nightly
def test_every_sweep_begins_with_a_comment_and_its_points_build(monkeypatch):
    monkeypatch.chdir(ROOT)
    x, y = torch.zeros(3200, 3, 32, 32, dtype=torch.uint8), torch.arange(3200) % 10
    downloaded = image_data.Images(x, y, x[:20], y[:20])
    monkeypatch.setitem(image_data.IMAGES, "cifar10", lambda: downloaded)
    for path in SWEEPS:
        assert path.read_text().startswith("# ")
        methods = {point.method: point for point in read_sweep(path).points}
        assert len(methods) > 1
        for point in methods.values():
            build(point.config)


@pytest.mark.parametrize("path", SHIPPED, ids=lambda p: p.relative_to(ROOT / "configs").as_posix())
class TestShippedConfig:
    def test_begins_with_a_comment(self, path):
        assert path.read_text().startswith("# ")

    @pytest.mark.slow
    def test_builds_as_it_is(self, path, monkeypatch):
        monkeypatch.chdir(ROOT)
        assert build(load(path)).config.workers >= 1

    @pytest.mark.slow
    def test_runs_in_the_simulator(self, path, monkeypatch):
        monkeypatch.chdir(ROOT)
        result = decentral.run(path, engine="sim", steps=3, lr_schedule=None)
        assert list(result.metrics.step) == [3]
        assert result.metrics.loss.notna().all()


def test_a_name_stands_for_a_section(quick):
    short = load(quick | {"topology": "ring", "algorithm": "gossip_sgd"})
    assert short.topology == load(quick | {"topology": {"name": "ring"}}).topology
    assert load(quick, {"topology": "ring"}).topology == short.topology
    with_option = load(quick | {"topology": "random_regular"}, {"topology.degree": 2}).topology
    assert with_option is not None
    assert with_option.options == {"degree": 2}


def test_non_breaking_spaces_count_as_spaces_outside_names_and_quotes(tmp_path):
    text = "a:~1\nb:\n~~c:~{d:~2,~e:~[3,~4]~}~# note\n~~f:\n~~-~5~\ng:~x~y\nh:~'x,~y'\n"
    (file := tmp_path / "copied.yaml").write_text(text.replace("~", "\xa0"), encoding="utf-8")
    expected = {"a": 1, "b": {"c": {"d": 2, "e": [3, 4]}, "f": [5]}, "g": "x\xa0y", "h": "x,\xa0y"}
    assert read(file) == expected


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16", "utf-32"])
@pytest.mark.parametrize("start", ["", "a", "ab"])
def test_a_long_text_is_decoded_wherever_its_sample_ends(encoding, start, monkeypatch):
    monkeypatch.setattr(decoding, "BLOCK", 16)
    text = f"{start}x é 😊😊😊😊 €€€ " * 9
    assert decoding.decode(text.encode(encoding), "text") == text
