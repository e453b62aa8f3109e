"""Programs that were written for earlier releases, and data that these have stored."""

import json
import pickle
import re
import shutil
import tarfile
from collections import namedtuple
from pathlib import Path

import pytest
import ray
import torch

import decentral
from decentral.algorithms import PRESETS, Algorithm, Averaging, StepRule
from decentral.compat.runs import is_same_object_name
from decentral.config.objects import name_of
from tests.helpers.layered import as_format
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import Diary, contents
from tests.released.elastic import make as elastic
from tests.released.machines import make as machines
from tests.released.make import OPTIONS, SAVED, STEPS, WRAPPED, train, wrapped
from tests.released.programs import make as programs

QUICK = {
    "engine": "sim",
    "workers": 4,
    "steps": 6,
    "task": {"name": "quadratic", "dim": 3},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "gossip_sgd"},
    "topology": {"name": "ring"},
    "network": {"compute_ms": 1},
    "record": {"every": 1},
}

PROGRAMS = {
    "a codec that shapes its result as `like`": """
import dataclasses, torch
from decentral.algorithms.with_neighbours import gossip_sgd

class Half:
    def encode(self, x, key): return x.half().view(torch.uint8)
    def decode(self, message, like): return message.view(torch.half).to(like).view_as(like)
    def size(self, like): return 2 * like.shape[-1]

run = decentral.run(QUICK, algorithm=dataclasses.replace(gossip_sgd(), wire=Half()))
assert (run.metrics.loss / decentral.run(QUICK).metrics.loss - 1).abs().max() < 0.01
""",
    "another outer optimizer": """
outer = {"name": "diloco", "lr": 0.5}
same = [decentral.run(QUICK, algorithm={"name": name, "period": 2, "outer": outer})
        for name in ("local_sgd", "slowmo", "diloco")]
assert same[0].metrics.loss.equals(same[1].metrics.loss)
assert same[0].metrics.loss.equals(same[2].metrics.loss)
""",
    # The rate is 0.03 for 4 steps, and then 0.1: H = 2, and later (0.2 / 0.1)^2 = 4.
    "qsr with a warm-up": """
rates = {"name": "constant", "factor": 0.3, "total_iters": 4}
qsr = {"name": "qsr", "base_period": 2, "alpha": 0.2, "warmup": 4}
for method in (qsr, {"name": "gossip_sgd", "schedule": qsr}):
    run = decentral.run(QUICK, algorithm=method, lr_schedule=rates)
    assert run.metrics.period.tolist() == [2, 2, 2, 2, 4, 4]
""",
    "qsr while the learning rate is low at first": """
rates = {"name": "constant", "factor": 0.3, "total_iters": 4}
run = decentral.run(
    QUICK, algorithm={"name": "qsr", "base_period": 2, "alpha": 0.2}, lr_schedule=rates
)
assert (run.metrics.period == 2).all()
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_a_program_for_an_earlier_release_works(program):
    exec(program, {"decentral": decentral, "QUICK": QUICK})


@pytest.mark.slow
def test_a_pickled_comparison_computes_its_results_again(runner, tmp_path):
    grid = {"algorithm.name": ["gossip_sgd", "parallel_sgd"]}
    comparison = decentral.compare(QUICK, out=tmp_path / "sweep", compare={"grid": grid})
    shutil.rmtree(comparison.directory)
    assert b"verdicts" not in (pickled := pickle.dumps(comparison))
    assert pickle.loads(pickled)._repr_html_() == comparison._repr_html_()


SAMPLES = sorted((Path(__file__).parents[1] / "released").glob("*.tar.xz"))


def unpack(path, folder):
    with tarfile.open(path) as archive:
        archive.extractall(folder)
    return folder


@pytest.mark.system
def test_the_tutorial_and_examples_of_the_previous_release_write_what_they_did(tmp_path):
    for package in "accelerate", "matplotlib", "sklearn":
        pytest.importorskip(package)
    release = unpack(programs.ARCHIVE, tmp_path / "release")
    expected = {*(release / "expected.txt").read_text().splitlines()}
    assert "runs/first/summary.json: final.loss" in expected
    expected = {re.sub(r"/code/.*", "/code.json", name) for name in expected}  # hashes, no source
    main_figure = re.compile(r"/(eval_accuracy|consensus_before_average)-(step|time)\.")
    expected -= {name for name in expected if "/figures/" in name and not main_figure.search(name)}
    assert any(map(main_figure.search, expected))
    assert sorted(expected - programs.run_programs(release, tmp_path)) == []


@pytest.fixture(params=SAMPLES, ids=[path.name.partition(".")[0] for path in SAMPLES])
def stored(request, tmp_path):
    """A folder with what a release has stored. released/make.py made it."""
    return unpack(request.param, tmp_path)


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("name", machines.RUNS)
def test_workers_of_several_processes_keep_the_fragments_of_their_release(cluster, tmp_path, name):
    """The second resume reads a checkpoint of this version, with the config of the first script."""
    unpack(Path(machines.__file__).with_name("00c5504.tar.xz"), tmp_path)
    decentral.resume(tmp_path / name, steps=machines.SAVED + 4)
    with pytest.raises(decentral.UserError, match=r"keeps its ray\.fragments_per_shard"):
        decentral.resume(tmp_path / name, steps=20, **{"ray.fragments_per_shard": False})
    config = machines.config(name)
    run = decentral.run(config, out=tmp_path / name, steps=machines.STEPS, auto_resume=True)
    right = json.loads((tmp_path / "expected.json").read_text())[name]
    assert [*run.metrics.loss] == pytest.approx(right, rel=1e-9)


@pytest.mark.slow
@pytest.mark.parametrize("name", elastic.RUNS)
@pytest.mark.parametrize("release", ["789bbda", "f8347cf"])
@pytest.mark.nightly_except("789bbda-halved", "f8347cf-halved")
def test_runs_with_absent_workers_keep_the_plan_of_their_release(request, tmp_path, release, name):
    """The second resume reads a checkpoint of this version. 789bbda read other samples."""
    unpack(Path(elastic.__file__).with_name(f"{release}.tar.xz"), tmp_path)
    config, keys = elastic.COMMON | elastic.RUNS[name], {}
    if config["engine"] == "ray":
        request.getfixturevalue("cluster")
        keys["ray.cpus_per_worker"] = ray.cluster_resources()["CPU"] // 2
    decentral.resume(tmp_path / name, callbacks=[elastic.stop_after(elastic.SAVED + 2)], **keys)
    metrics = decentral.resume(tmp_path / name, **keys).metrics
    right = json.loads((tmp_path / "expected.json").read_text())[name]
    assert [*metrics.loss[: elastic.SAVED]] == pytest.approx(right["loss"][: elastic.SAVED])
    for column in ["lr"] if release == "789bbda" else elastic.COLUMNS:
        first = elastic.SAVED + 2 if column == "eval_loss" else 0  # a stop adds an evaluation
        expected = pytest.approx(right[column][first:], rel=1e-9, nan_ok=True)
        assert [*metrics[column][first:]] == expected, column


@pytest.mark.slow
def test_runs_of_an_earlier_release_continue_as_they_would_have(stored):
    right = json.loads((stored / "expected.json").read_text())
    for method in OPTIONS:
        run = decentral.resume(stored / "runs" / method, steps=STEPS)
        assert [*run.metrics.loss] == pytest.approx(right[method], rel=1e-4), method


@pytest.mark.slow
def test_optimizers_of_an_earlier_release_continue_as_they_would_have(stored):
    right = json.loads((stored / "expected.json").read_text())["wrapped"]
    for found, of_rank in zip(run_on_ranks(2, load_wrapped, stored), right, strict=True):
        for method in WRAPPED:
            assert found[method] == pytest.approx(of_rank[method], rel=1e-4), method


def load_wrapped(rank, folder):
    losses = {}
    for method in WRAPPED:
        state = torch.load(folder / f"wrapped/{method}-{rank}.pt", weights_only=True)
        for _ in range(2):  # a state that this release saves again keeps the old defaults too
            model, optimizer = wrapped(method)
            model.load_state_dict(state["model"])
            optimizer.load_state_dict(state["optimizer"])
            state["optimizer"] = optimizer.state_dict()
        assert optimizer.steps == SAVED
        losses[method] = train(model, optimizer, rank, range(SAVED, STEPS))
    return losses


def test_a_method_given_as_an_object_keeps_the_name_that_its_runs_have_stored():
    assert name_of(PRESETS["gossip_pga"](4)) == (
        "__main__:<Algorithm rule=<AdaptThenCombine> between='neighbours'"
        " schedule=<Every _period=4> gossip_period=1>"
    )
    choco = PRESETS["choco_sgd"]({"name": "sign"}, 0.5)
    assert "rule=<Choco compressor=<Sign> consensus_step=0.5> " in name_of(choco)


@pytest.mark.slow
def test_a_sweep_repeats_and_keeps_runs_for_which_an_earlier_release_derived_other_values(
    runner, tmp_path, monkeypatch, caplog
):
    sweep = QUICK | {"compare": {"grid": {"gradient.accumulate": [1, 2]}}}
    with monkeypatch.context() as earlier:
        earlier.setattr("decentral.analysis.sweeps.spec.with_step_time", lambda _, keys, __: keys)
        decentral.compare(sweep, out=tmp_path)
    before = contents(tmp_path / "points")
    for seeds in (1, 2):
        assert (
            len(
                decentral.compare(
                    sweep, out=tmp_path, resume=True, **{"compare.seeds": seeds}
                ).table
            )
            == 2 * seeds
        )
        kept = contents(tmp_path / "points") | contents(tmp_path / ".outdated")
        assert {*before.values()} <= {*kept.values()}
    assert "network.compute_ms is 1.0 there and 2.0 now" in caplog.text
    with pytest.raises(decentral.UserError, match="not part of this sweep"):
        decentral.compare(sweep, out=tmp_path, **{"network.compute_ms": 3})


@pytest.mark.parametrize("field", [{"remembers": ("trail",)}, {"starts_anew": True}])
def test_a_rule_with_a_field_of_keeps_as_its_own_attribute_is_refused(field):
    rule = type("Mine", (StepRule,), field)
    with pytest.raises(decentral.UserError, match=r"Mine has the attribute .* into keeps ="):
        Algorithm(rule(), Averaging.NOBODY)


def test_objects_match_the_names_that_0_5_stored():
    stored = (
        "__main__:<Algorithm rule=<OuterSteps outer=<TorchOptimizer _make=make equation='d = x_old"
        " - ... (d + beta u)' _starts_from_zeros=True remembers=('outer_model',)> fragments=1"
        " delay=0 keep=0.0 wire=<TopKTwoBits fraction=0.03> decay=0.95 _neighbours=False period=30"
        " uses_lr=False _every=30 _has_error=True remembe>"
    )
    for period in 30, 31:
        assert is_same_object_name(stored, name_of(PRESETS["sparseloco"](period))) == (period == 30)
    stored = "__main__:<Task model=Linear loss=<lambda> train=[P(x=1.0, y=1)] 1 take_model>"
    for model, is_same in (torch.nn.Linear(1, 1), True), (torch.nn.PReLU(), False):
        task = decentral.Task(model, lambda model, batch: 0, [namedtuple("P", "x y")(1.0, 1)])
        assert is_same_object_name(stored, name_of(task)) == is_same


@pytest.mark.slow
def test_a_run_with_the_first_dirichlet_split_continues_with_todays(quick, tmp_path):
    config = quick | {"task": quick["task"] | {"partition": {"kind": "dirichlet", "alpha": 1.0}}}
    decentral.run(config, steps=2, checkpoint={"every": 2}, out=tmp_path)
    for file in tmp_path / "config.yaml", *tmp_path.glob("checkpoints/*/coordinator.json"):
        file.write_text(file.read_text().replace("dirichlet", "dirichlet_5bfc166"))
    as_format(tmp_path, 14)
    watcher = Diary()
    assert decentral.resume(tmp_path, steps=4, watcher=watcher).summary["final"]["step"] == 4
    assert any("Dirichlet split gives the workers other samples" in each for each in watcher.said)


def test_a_watcher_that_is_no_subclass_is_refused_before_the_run(quick):
    with pytest.raises(decentral.UserError, match=r"must be a decentral\.Watcher"):
        decentral.run(quick, watcher=object())
