"""Configs made in Python, with objects in the place of names."""

import inspect
import sys
from types import SimpleNamespace
from typing import Any

import networkx as nx
import numpy as np
import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral.algorithms import PRESETS, StepRule
from decentral.config import own_code
from decentral.config.reading import load
from decentral.config.schema import Config

NOISE = 0.1


def line(workers: int, seed: int, samples: int = 64) -> decentral.Task:
    """Learn a line."""
    generator = torch.Generator().manual_seed(seed)
    x = torch.randn(samples, 1, generator=generator)
    y = 2 * x + NOISE * torch.randn(samples, 1, generator=generator)
    model = nn.Linear(1, 1)
    nn.init.zeros_(model.weight)
    nn.init.zeros_(model.bias)
    return decentral.Task(model, nn.functional.mse_loss, (x, y), (x, y))


class Damped(StepRule):
    """SGD that takes only a part of each step, then averages."""

    requires = "doubly stochastic"

    def __init__(self, scale: Any = 0.5):
        self.scale = scale

    def step(self, replica):
        replica.descend(self.scale * replica.gradient())
        replica.average()


def same(one, other):
    """Whether two runs have the same records, but for the time that they took."""
    tables = [result.metrics.drop(columns=["time_s", "sim_time_s"]) for result in (one, other)]
    return tables[0].equals(tables[1])


def test_a_config_made_in_python_is_that_of_the_same_keys_in_yaml(quick):
    assert Config(**quick) == load(quick)
    assert Config(**quick | {"topology": "ring"}) == load(quick)
    changed = load(Config(**quick), {"algorithm.period": 2, "topology": None})
    assert changed == load(quick, {"algorithm.period": 2, "topology": None})


@pytest.mark.parametrize(
    ("change", "told"),
    [
        ({"stps": 3}, "stps: is not a known key; did you mean steps"),
        ({"steps": -1}, "steps: .*got -1"),
        ({"record": {"evry": 3}}, "record.evry: is not a known key; did you mean record.every"),
    ],
)
def test_a_wrong_key_of_a_config_raises_at_once(quick, change, told):
    with pytest.raises(decentral.UserError, match=told):
        Config(**quick | change)


def test_a_config_shows_its_keys_to_completion_and_help():
    assert list(inspect.signature(decentral.Config).parameters) == list(Config.model_fields)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "name", "given"),
    [
        ("task", "test_objects:line", line),
        ("task", "test_objects:line", line(4, 0)),
        ("algorithm", "test_objects:Damped", Damped),
        ("algorithm", "test_objects:Damped", Damped(0.5)),
        ("algorithm", {"name": "gossip_pga", "period": 4}, PRESETS["gossip_pga"](period=4)),
        ("topology", "ring", nx.cycle_graph(4)),
        ("topology", "ring", [nx.cycle_graph(4)]),
        ("topology", "ring", (np.eye(4) + nx.to_numpy_array(nx.cycle_graph(4))) / 3),
    ],
)
def test_objects_train_as_their_names_do(quick, key, name, given):
    named = decentral.run(quick | {key: name, "steps": 6})
    for _ in range(2):  # an object can be used again
        assert same(named, decentral.run(quick | {key: given, "steps": 6}))


@pytest.mark.slow
def test_objects_reach_the_workers_of_a_cluster(quick, cluster):
    from ray import cloudpickle

    # As for a notebook: workers cannot import this module.
    cloudpickle.register_pickle_by_value(sys.modules[__name__])
    quick |= {"task": line(4, 0), "algorithm": Damped(0.7), "topology": nx.cycle_graph(4)}
    ray, sim = (decentral.run(quick, steps=6, engine=engine) for engine in ("ray", "sim"))
    assert ray.metrics.loss.tolist() == pytest.approx(sim.metrics.loss.tolist(), rel=1e-9)


@pytest.mark.slow
def test_a_run_with_objects_says_what_ran_and_resumes_only_with_them(quick, tmp_path):
    quick |= {"task": line, "algorithm": Damped(0.7), "topology": nx.cycle_graph(4)}
    whole = decentral.run(quick)
    decentral.run(quick, out=tmp_path, steps=12, checkpoint={"every": 12})
    stored = yaml.safe_load((tmp_path / "config.yaml").read_text())
    assert stored["task"]["name"] == "test_objects:line"
    assert stored["algorithm"]["name"] == "__main__:<Damped scale=0.7>"
    assert stored["topology"]["name"].startswith("__main__:<Graph, ")
    assert "test_objects:line" in (tmp_path / "code.json").read_text()

    objects: dict[str, Any] = {"algorithm": Damped(0.7), "topology": nx.cycle_graph(4)}
    with pytest.raises(decentral.UserError, match=r"algorithm.name: .*give it again"):
        decentral.resume(tmp_path, steps=24)
    other: Any
    for other in ({"algorithm": Damped(0.6)}, {"topology": nx.star_graph(3)}):
        with pytest.raises(decentral.UserError, match="a resumed run keeps its"):
            decentral.resume(tmp_path, steps=24, **objects | other)
    assert same(whole, decentral.resume(tmp_path, steps=24, **objects))


def test_a_graph_with_several_links_between_two_workers_is_refused(quick):
    graph = nx.MultiGraph([(0, 1), (0, 1), (1, 2), (2, 3), (3, 0)])
    with pytest.raises(decentral.UserError, match=r"at most one link.* networkx.Graph\(graph\)"):
        decentral.run(quick, topology=graph)


def test_a_sweep_refuses_what_its_processes_cannot_import(quick, tmp_path):
    with pytest.raises(decentral.UserError, match=r"algorithm.name: .*cannot import .*Damped"):
        decentral.compare(quick | {"algorithm": Damped(), "compare": {}}, out=tmp_path / "sweep")
    assert not (tmp_path / "sweep").exists()


def test_objects_with_other_settings_have_other_names(quick):
    def name(key, value):
        return getattr(Config(**quick | {key: value}), key).name

    assert name("algorithm", Damped(0.1)) != name("algorithm", Damped(0.2))
    assert name("algorithm", Damped(torch.tensor(0.1))) != name("algorithm", Damped(torch.ones(2)))
    assert name("topology", nx.path_graph(4)) != name("topology", nx.star_graph(3))
    assert "64 train" in name("task", line(4, 0))


CELLS = """
import decentral
from math import pi, e

%%

secret = "1234"
WIDTH = 1

%%

not python

%%

WIDTH = 2  # metres

def helper():
    return WIDTH * pi

@staticmethod
def task(workers, seed):
    return helper()

%%

task(1, 2)
"""


def test_the_code_of_a_notebook_is_what_its_functions_use(quick, monkeypatch):
    main = SimpleNamespace(In=CELLS.split("%%"))
    monkeypatch.setitem(sys.modules, "__main__", main)
    text = own_code.read(["__main__:task"], as_imported=True)["__main__.py"]
    expected = [
        "from math import pi, e",
        "WIDTH = 2  # metres",
        "def helper():\n    return WIDTH * pi",
        "@staticmethod\ndef task(workers, seed):\n    return helper()",
    ]
    assert text == "\n\n".join(expected) + "\n"
    main.In.append("WIDTH = 3")
    later = own_code.read(["__main__:task"], as_imported=True)
    assert own_code.hashes(["__main__:task"], {"__main__.py": text}) != own_code.hashes(
        ["__main__:task"], later
    )


def test_the_code_of_a_script_is_its_file(tmp_path, monkeypatch):
    (tmp_path / "train.py").write_text("import own_part\n")
    (tmp_path / "own_part.py").write_text("x = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    main = SimpleNamespace(__file__=str(tmp_path / "train.py"))
    monkeypatch.setitem(sys.modules, "__main__", main)
    texts = own_code.read(["__main__:task"])
    assert texts == {"__main__.py": "import own_part\n", "own_part.py": "x = 1\n"}


@pytest.mark.parametrize("mention", ['"It needs auto_resume."', "keys = dict(auto_resume=True)"])
def test_only_the_call_of_run_ends_the_code_that_matters(mention):
    script = f"def make():\n    {mention}\n    return 1\nrun(make, auto_resume=True)\nplot(2)"
    (kept,) = own_code.until_run({"__main__.py": script}).values()
    assert "return 1" in kept
    assert "plot" not in kept


def scaled_line(workers, seed, scale):
    task = line(workers, seed)
    x, y = task.train.tensors
    return decentral.Task(task.model, task.loss, (scale(x), y))


@pytest.mark.slow
def test_a_lambda_is_compared_only_with_one_of_the_same_python(
    quick, tmp_path, monkeypatch, capsys
):
    """The two lambdas stand for the bytecode that two versions of Python make of one."""
    quick["task"] = {"name": scaled_line, "scale": lambda x: 2 * x}
    other = {"task.scale": lambda x: x + x}
    decentral.run(quick, out=tmp_path, steps=12, checkpoint={"every": 12})
    with pytest.raises(decentral.UserError, match="an object with other content"):
        decentral.resume(tmp_path, steps=24, **other)
    monkeypatch.setattr("decentral.config.storing.PYTHON", "_py399")
    assert same(decentral.run(quick), decentral.resume(tmp_path, steps=24, **other))
    assert "cannot verify that all parts of task.scale" in capsys.readouterr().err
