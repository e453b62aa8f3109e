"""A run trains the program that the user wrote, where the user asked, and helps to debug it."""

import collections
import dataclasses
import enum
import multiprocessing
import re
import sys
from collections.abc import MutableMapping, MutableSequence
from contextlib import nullcontext
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import Dataset, default_collate

import decentral
from decentral import UserError, WorkerError
from decentral.config.reading import load
from decentral.engines.choice_of_engine import describe_place, load_run
from decentral.engines.cluster.processes import capacity
from decentral.engines.inheritance import Inheritance
from decentral.engines.runner import result_rows
from tests.helpers.runs import Diary, command, same_model

pytestmark = pytest.mark.slow

CONFIG = {
    "workers": 2,
    "steps": 4,
    "task": {"name": "quadratic", "dim": 2, "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "local_sgd", "period": 2},
}
X = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))


def with_task(function, **options):
    return CONFIG | {"task": {"name": function, "batch_size": 4, **options}}


# Where it runs.


@pytest.mark.parametrize(
    ("in_file", "overrides", "engine", "unused"),
    [
        ({}, {"ray.address": "auto"}, "ray", None),
        ({}, {"ray": {"address": "auto"}}, "ray", None),
        ({"engine": "sim"}, {"ray.address": "auto"}, "sim", None),
        ({}, {"ray.address": "auto", "engine": "sim"}, "sim", None),
        ({"ray": {"address": "auto"}}, {}, "sim", "ray.address"),
        ({}, {"ray.gpus_per_worker": 1}, "sim", "ray.gpus_per_worker"),
        ({}, {}, "sim", None),
    ],
)
def test_an_address_as_an_override_selects_ray(in_file, overrides, engine, unused):
    config, warnings = load_run(CONFIG | in_file, overrides)
    assert config.engine == engine
    assert [f"does not use {unused}." in each for each in warnings] == [True] * bool(unused)


def test_a_simulated_run_that_named_a_cluster_continues_as_it_began(tmp_path):
    decentral.run(CONFIG, out=tmp_path, auto_resume=True)
    keys = {"ray.address": "auto", "steps": 6}
    summary = decentral.run(CONFIG, out=tmp_path, auto_resume=True, **keys).summary
    assert (summary["engine"], summary["final"]["step"]) == ("sim", 6)
    assert "does not use ray.address" in summary["warnings"][0]


def test_the_first_line_says_where_a_run_executes(monkeypatch):
    decentral.run(CONFIG, watcher=(diary := Diary()))
    assert diary.said[0] == "simulating 2 workers in one process, on the CPU of this machine"
    monkeypatch.delitem(sys.modules, "ray")
    on_gpus = load(CONFIG, {"engine": "ray", "ray": {"address": "auto", "gpus_per_worker": 4}})
    assert describe_place(on_gpus) == "running 2 workers with Ray, on 8 GPUs of the cluster at auto"


@pytest.mark.parametrize(("in_cluster", "per_worker", "lines"), [(8, 0, 1), (8, 1, 0), (0, 0, 0)])
def test_unused_gpus_are_reported(monkeypatch, said, in_cluster, per_worker, lines):
    monkeypatch.setattr(capacity, "_nodes", lambda: [{"GPU": in_cluster}])
    capacity.report_unused_gpus(load(CONFIG, {"ray.gpus_per_worker": per_worker}).ray, "KEY")
    line = "8 GPUs of the cluster are unused, because workers train on CPUs by default; set KEY"
    assert said == [line] * lines


@pytest.mark.parametrize(
    ("keys", "is_shown"),
    [
        ({"engine": "sim"}, True),
        ({}, False),
        ({"network.bandwidth_gbps": 10}, True),
        ({"network.latency_ms": 5}, True),
    ],
)
def test_a_real_run_shows_the_simulated_time_only_of_a_given_network(keys, is_shown):
    result = decentral.run(CONFIG)
    result = dataclasses.replace(result, config=load(CONFIG, {"engine": "ray"} | keys))
    assert ("simulated time" in dict(result_rows(result))) == is_shown


# With the same program.

PROJECT = """
import argparse, torch, decentral
parser = argparse.ArgumentParser()
parser.add_argument("--scale", type=float, default=1.0)
arguments, _ = parser.parse_known_args()
smoothing = 0.0
def task(workers, seed):
    x = arguments.scale * torch.randn(64, 4)
    loss = torch.nn.CrossEntropyLoss(label_smoothing=smoothing)
    return decentral.Task(torch.nn.Linear(4, 4), loss, (x, x.argmax(1)))
"""


@pytest.fixture
def project(write_module, monkeypatch, request):
    """A module that reads the command line, in a program with another default dtype."""
    name = f"project_{re.sub(r'[^a-z]', '_', request.node.name)}"
    write_module(name, PROJECT)
    monkeypatch.setattr(sys, "argv", ["train.py", "--scale", "3"])
    torch.set_default_dtype(torch.float64)
    yield __import__(name)
    torch.set_default_dtype(torch.float32)


def test_workers_inherit_the_arguments_and_report_a_lost_setting(cluster, project):
    config = with_task(project.task) | {"dtype": "float64", "network": {"compute_ms": 1}}
    simulated = decentral.run(config).summary["final"]["loss"]
    on_ray = decentral.run(config, engine="ray").summary["final"]["loss"]
    assert on_ray == pytest.approx(simulated, abs=1e-9)
    project.smoothing = 0.1
    with pytest.raises(WorkerError, match=r"loss.label_smoothing .*Pass them as options"):
        decentral.run(config, engine="ray")


@pytest.mark.system
@pytest.mark.parametrize("place", ["processes", "ray"])
@pytest.mark.nightly
def test_a_sweep_inherits_the_arguments_and_reports_a_lost_setting(request, project, place):
    if place == "ray":
        request.getfixturevalue("cluster")
    config = with_task(project.task) | {"dtype": "float64", "network": {"compute_ms": 1}}
    sweep = {"on": place, "processes": 1, "seeds": 2, "methods": {"A": {}}}
    table = decentral.compare(config, out="first", compare=sweep).table
    assert table.loss[0] == pytest.approx(decentral.run(config).summary["final"]["loss"], abs=1e-9)
    project.smoothing = 0.1
    table = decentral.compare(config, out="second", compare=sweep).table
    assert all("Pass them as options of the task" in error for error in table.error)


def inherit(inheritance):
    inheritance.use()
    return (
        sys.path[0],
        multiprocessing.get_start_method(),
        torch.are_deterministic_algorithms_enabled(),
    )


def test_the_programs_own_folders_come_before_the_libraries(tmp_path):
    inheritance = dataclasses.replace(
        Inheritance.of_this_process(),
        own_paths=[str(tmp_path)],
        start_method="forkserver",
        requires_determinism=True,
    )
    with multiprocessing.get_context("fork").Pool(1) as pool:
        assert pool.apply(inherit, [inheritance]) == (str(tmp_path), "forkserver", True)


class Windows(Dataset):
    def __init__(self, generator):
        self.generator = generator

    def __len__(self):
        return 64

    def __getitem__(self, index):
        row = X[int((self.generator or np.random).random() * 64)]
        return row, row.argmax()


def of_data(workers, seed, data: str):
    def by_rank(worker, epoch):
        rank = torch.distributed.get_rank() if torch.distributed.is_initialized() else 0
        first = worker if data == "stream" else rank
        return zip(X[first::workers], X[first::workers].argmax(1), strict=True)

    sets = {"own generator": Windows(np.random.default_rng(0)), "global generator": Windows(None)}
    sets["constant"] = [(X[0], 0)] * 64
    train = sets.get(data) or decentral.Stream(by_rank)
    return decentral.Task(nn.Linear(4, 4), nn.functional.cross_entropy, train)


@pytest.mark.parametrize(
    ("engine", "data", "remedy"),
    [
        ("sim", "by rank", "argument `worker`"),
        ("sim", "stream", None),
        ("sim", "constant", None),
        ("sim", "own generator", None),
        ("ray", "own generator", None),
        pytest.param("ray", "by rank", "argument `worker`", marks=pytest.mark.nightly),
        pytest.param("ray", "global generator", None, marks=pytest.mark.nightly),
    ],
)
def test_workers_that_read_the_same_batches_are_refused(request, engine, data, remedy):
    if engine == "ray":
        request.getfixturevalue("cluster")
    with pytest.raises(decentral.UserError, match=remedy) if remedy else nullcontext():
        decentral.run(with_task(of_data, data=data), engine=engine)


class Record(MutableMapping):
    def __init__(self, **entries):
        self.entries = entries

    def __getitem__(self, key):
        return self.entries[key]

    def __setitem__(self, key, value):
        self.entries[key] = value

    def __delitem__(self, key):
        del self.entries[key]

    def __iter__(self):
        return iter(self.entries)

    def __len__(self):
        return len(self.entries)


@pytest.mark.parametrize("kind", [dict, collections.OrderedDict, collections.UserDict, Record])
def test_collate_gets_missing_samples_and_copies_of_the_samples_class(kind):
    def task(workers, seed, as_dicts: bool):
        def collate(samples):
            samples = [sample for sample in samples if sample is not None]
            if as_dicts:
                assert {*map(type, samples)} == {kind}
                samples = [(sample.pop("input"), sample.pop("labels")) for sample in samples]
            return default_collate(samples)

        rows = [kind(input=x, labels=x.argmax()) if as_dicts else (x, x.argmax()) for x in X]
        rows[::16] = [None] * 4
        return decentral.Task(nn.Linear(4, 4), nn.functional.cross_entropy, rows, collate=collate)

    results = [decentral.run(with_task(task, as_dicts=each), steps=20) for each in (True, False)]
    assert same_model(*results)


# With the help that a plain script gives.


class Mismatched(nn.Linear):
    def forward(self, x):
        return self.twice(x)

    def twice(self, x):
        return super().forward(super().forward(x))


def test_an_error_in_torch_shows_the_users_frames():
    task = decentral.Task(Mismatched(4, 3), nn.functional.cross_entropy, (X, X.argmax(1)))
    with pytest.raises(UserError) as error:
        decentral.run(with_task(task))
    first, *frames = str(error.value).splitlines()
    assert f"({__file__}:" in first
    assert [line.strip() for line in frames[1::2]][:1] == ["return self.twice(x)"]
    assert "super().forward(super().forward(x))" in str(error.value)
    assert "torch/nn" not in str(error.value)


def test_a_finished_run_is_no_result_of_edited_code(project):
    config = with_task(f"{project.__name__}:task") | {"dtype": "float64"}
    decentral.run(config, out="run", auto_resume=True)
    decentral.run(config, out="run", auto_resume=True, watcher=(diary := Diary()))
    assert diary.said == ["the run in run has already finished"]
    Path(project.__file__).write_text(PROJECT.replace("smoothing = 0.0", "smoothing = 0.25"))
    del sys.modules[project.__name__]
    with pytest.raises(UserError, match=r"has changed since the run .* decentral.resume returns"):
        decentral.run(config, out="run", auto_resume=True)
    decentral.resume("run", watcher=(diary := Diary()))
    assert "these are the results of the old code" in diary.said[0]


def test_the_validation_is_printed_and_watched_and_a_folder_of_runs_is_listed(tmp_path):
    keys = "engine=sim", "steps=4", "workers=2", "task.validation=0.2", "record.evaluate_every=2"
    _, printed = command("run", "quickstart", *keys, "--out", tmp_path / "first")
    assert len(re.findall(r"validation loss \d", printed)) == 2
    assert "│ validation accuracy" in printed
    assert "validation loss" in command("watch", tmp_path / "first")[1]
    code, listing = command("watch", tmp_path)
    assert code == 0
    assert re.search(r"done +4/4", listing)


class Activation(enum.Enum):
    RELU = "relu"


@dataclasses.dataclass
class Sizes:
    hidden: tuple[int, ...] = (8,)
    activation: Activation = Activation.RELU
    folder: Path = Path("data")


def of_sizes(workers, seed, sizes: Sizes):
    assert sizes == Sizes((5, 6))
    return decentral.Task(nn.Linear(4, 4), nn.functional.cross_entropy, (X, X.argmax(1)))


def test_a_dataclass_option_is_read_back(tmp_path):
    config = with_task(of_sizes, sizes=Sizes((5, 6)))
    decentral.run(config, out=tmp_path, checkpoint={"every": 2})
    assert same_model(decentral.resume(tmp_path, steps=6), decentral.run(config, steps=6))
    with pytest.raises(UserError, match=r"^task\.sizes: "):
        decentral.run(with_task(of_sizes, sizes={"hiden": [5, 6]}))


class ListConfig(collections.UserList, MutableSequence):
    """Like OmegaConf's, this is no list."""


def test_ordinary_spellings_of_an_optimizer_work_or_name_their_key():
    plain = decentral.run(CONFIG, optimizer={"name": "adamw", "lr": 0.1, "betas": [0.8, 0.9]})
    other = {"name": "AdamW", "lr": 0.1, "betas": ListConfig([0.8, 0.9])}
    assert decentral.run(CONFIG, optimizer=other).config == plain.config
    for written in "optimizer.betas=(0.8, 0.9)", "optimizer={name: adam, lr: 1, betas: (0.8, 0.9)}":
        code, said = command("run", "quickstart", "engine=sim", written)
        assert code == 2
        assert re.search(r"optimizer\.betas: .*\[0\.9, 0\.99\]", said)


@pytest.mark.parametrize(("name", "warns"), [("speed", True), ("weight", False)])
def test_ignored_link_speeds_of_a_topology_file_cause_a_warning(tmp_path, name, warns):
    edge = f"edge [ source 0 target 1 {name} 25 ]"
    (tmp_path / "pair.gml").write_text(f"graph [ node [ id 0 ] node [ id 1 ] {edge} ]")
    keys = {"algorithm": "gossip_sgd", "topology": {"file": str(tmp_path / "pair.gml")}}
    warnings = decentral.run(CONFIG, **keys).summary.get("warnings", [])
    assert any(f"have {name}, but the simulated clock" in each for each in warnings) == warns


@pytest.mark.parametrize("name", ["run", "launch", "plan", "figure"])
def test_the_help_shows_no_python_types(name):
    assert not re.search(r"<bool>|list\[", command(name, "--help")[1] + command("--help")[1])


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux forks safely")
@pytest.mark.parametrize(
    ("chosen", "used"), [(None, "fork"), ("forkserver", "fork"), ("spawn", "spawn")]
)
def test_workers_fork_unless_the_program_has_a_start_method(chosen, used, monkeypatch):
    """Python also reports its default, forkserver, once a library such as tqdm has made a lock."""
    methods = []
    monkeypatch.setattr(multiprocessing, "get_start_method", lambda allow_none: chosen)
    monkeypatch.setattr(multiprocessing, "set_start_method", lambda m, force: methods.append(m))
    monkeypatch.setattr(multiprocessing, "set_forkserver_preload", lambda modules: None)
    monkeypatch.setattr(sys, "path", [*sys.path])
    Inheritance.of_this_process().use()
    assert methods == [used]
