"""The defaults that depend on the run, and the earlier defaults of stored runs."""

import itertools
import json
from dataclasses import replace

import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral.algorithms import PRESETS, Algorithm, Averaging
from decentral.analysis.results import groups
from decentral.analysis.results.runs import read_all
from decentral.analysis.sweeps.places import differences
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.object_hashes import hashes_of
from decentral.config.reading import dump, load
from decentral.config.storing import to_json
from decentral.core.adapt_then_combine import AdaptThenCombine
from decentral.core.schedules import Never
from decentral.engines.checkpoints import checkpoint_writer
from decentral.engines.resolving import with_defaults
from decentral.errors import RunError, UserError
from decentral.training.optim import schedule_preview
from tests.helpers.runs import Diary, crash

RUN = {
    "workers": 2,
    "steps": 8,
    "task": {"name": "quadratic", "dim": 3},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "algorithm": {"name": "diloco", "period": 2},
    "record": {"every": 1},
    "checkpoint": {"every": 100},
    "network": {"compute_ms": 1},
}
DELAYED = {"period": 4, "delay": 2}
OUTER = {"period": 2, "outer": {"name": "diloco"}}
OTHER_DILOCOS = [  # with the key of their momentum
    ({"name": "isoloco", "period": 2}, "algorithm.momentum"),
    ({"name": "local_sgd", **OUTER}, "algorithm.outer.momentum"),
    (
        {"name": "streaming_diloco", "fragments": 1, "delay": 0, "keep": 0, **OUTER},
        "algorithm.outer.momentum",
    ),
]


def losses(config, **keys):
    return decentral.run(config, **keys).metrics.loss.tolist()


@pytest.mark.parametrize(
    ("keys", "momentum"),
    [
        ({}, 0.5),
        ({"workers": 5}, 0.5),
        ({"workers": 5, "steps": 40}, 0.7),
        ({"workers": 5, "epochs": 60, "task.samples_per_worker": 4, "task.batch_size": 2}, 0.8),
    ],
)
def test_diloco_has_the_advised_momentum(keys, momentum):
    result = decentral.run(RUN, **keys)
    assert result.config.algorithm.options["momentum"] == momentum
    assert result.metrics.loss.tolist() == losses(RUN, **keys, **{"algorithm.momentum": momentum})


@pytest.mark.parametrize(("keys", "momentum"), [({}, 0.5), ({"workers": 5, "steps": 40}, 0.7)])
@pytest.mark.parametrize(("method", "key"), OTHER_DILOCOS)
def test_the_variants_of_diloco_have_its_momentum(method, key, keys, momentum):
    config = RUN | {"algorithm": method} | keys
    assert losses(config) == losses(config, **{key: momentum}) != losses(config, **{key: 0.9})


def test_streaming_diloco_that_keeps_a_share_has_the_papers_momentum():
    config = load(RUN | {"algorithm": {"name": "streaming_diloco"}})
    assert with_defaults(config, 2).algorithm.options["outer"]["momentum"] == 0.9


def test_a_resume_refuses_another_outer_rate(tmp_path):
    config = RUN | {"algorithm": OTHER_DILOCOS[1][0]}
    decentral.run(config, out=tmp_path)
    with pytest.raises(UserError, match=r"keeps its algorithm\.outer\.lr"):
        decentral.run(config, out=tmp_path, auto_resume=True, **{"algorithm.outer.lr": 0.1})


def test_a_resume_with_more_steps_keeps_the_momentum(tmp_path):
    decentral.run(RUN, workers=5, out=tmp_path)
    longer = losses(RUN, workers=5, steps=40, out=tmp_path, auto_resume=True)
    assert longer == losses(RUN, workers=5, steps=40, **{"algorithm.momentum": 0.5})


@pytest.mark.parametrize("name", ["noloco", "gasloc", "sparseloco"])
def test_a_delayed_outer_step_keeps_half_of_the_local_model(name):
    config = RUN | {"algorithm": {"name": name, **DELAYED}, "topology": "ring"}
    assert losses(config) == losses(config, **{"algorithm.keep": 0.5})
    assert PRESETS[name](**DELAYED).rule.keep == 0.5
    assert PRESETS[name]().rule.keep == 0


@pytest.mark.parametrize(
    ("schedule", "factors"),
    [
        ({"name": "polynomial"}, [1 - step / 8 for step in range(8)]),
        ({"name": "constant", "warmup": 2}, [0.5] + [1] * 7),
        ({"name": "constant", "total_iters": 2}, [1 / 3] * 2 + [1] * 6),
    ],
)
def test_named_schedules_follow_the_run(schedule, factors):
    rates = decentral.run(RUN, lr_schedule=schedule).metrics.lr
    assert rates.tolist() == pytest.approx([0.1 * factor for factor in factors])


def remove_option(directory, section, option):
    """Make the run in `directory` look like one of a release that did not store `option`."""
    config = yaml.safe_load((directory / "config.yaml").read_text())
    del config[section][option]
    (directory / "config.yaml").write_text(yaml.safe_dump(config))


@pytest.mark.parametrize(
    ("section", "keys", "option", "earlier"),
    [
        ("algorithm", RUN["algorithm"], "momentum", 0.9),
        ("algorithm", {"name": "sparseloco", **DELAYED}, "keep", 0.0),
        ("lr_schedule", {"name": "polynomial"}, "total_iters", 5),
        ("lr_schedule", {"name": "constant"}, "factor", 1 / 3),
    ],
)
def test_a_stored_run_without_the_option_keeps_the_earlier_default(
    tmp_path, monkeypatch, section, keys, option, earlier
):
    def without_option(config):
        stored = to_json(config)
        del stored[section][option]
        return stored

    old = RUN | {section: keys | {option: earlier}}
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_writer, "to_json", without_option)
        decentral.run(old, out=tmp_path, callbacks=[lambda p: p.stop() if p.step == 4 else None])
    remove_option(tmp_path, section, option)
    resumed = losses(RUN | {section: keys}, out=tmp_path, auto_resume=True)
    assert resumed == losses(old)


def set_version(directory, version):
    stored = json.loads((directory / "format.json").read_text())
    (directory / "format.json").write_text(json.dumps(stored | {"version": version}))
    config = directory / "config.yaml"
    config.write_text(config.read_text().replace("codec_ms: auto", "codec_ms: 0.0"))


@pytest.mark.parametrize(
    ("method", "key", "version"),
    [(RUN["algorithm"], "algorithm.momentum", "0.14.0"), *((*m, "0.15.0") for m in OTHER_DILOCOS)],
)
def test_an_earlier_run_is_repeated_and_resumed_with_its_momentum(
    tmp_path, monkeypatch, method, key, version
):
    config = RUN | {"algorithm": method}
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_writer, "to_json", lambda c: to_json(c) | {"algorithm": method})
        expected = losses(config, out=tmp_path, **{key: 0.9})
    (tmp_path / "config.yaml").write_text(dump(load(config)))
    set_version(tmp_path, version)
    assert losses(tmp_path / "config.yaml") == expected
    assert losses(tmp_path / "config.yaml", **{key: 0.5}) == losses(config)
    longer = losses(config, steps=12, **{key: 0.9})
    assert losses(config, steps=12, out=tmp_path, auto_resume=True) == longer


def with_width(workers, seed, width=2):
    x = torch.randn(16, 2)
    return decentral.Task(nn.Linear(2, 2), nn.MSELoss(), (x, x), description=str(width))


def test_a_sweep_of_0_15_and_its_winner_keep_the_momentum_and_the_default_for_none(
    runner, tmp_path
):
    task = {"name": f"{__name__}:with_width", "batch_size": 2}
    sweep = RUN | {"task": task, "algorithm": OTHER_DILOCOS[0][0], "compare": {"seeds": [0]}}
    decentral.compare(sweep, out=tmp_path)
    (first,) = (tmp_path / "points").iterdir()
    remove_option(first, "algorithm", "momentum")
    set_version(first, "0.15.0")
    sweep |= {"task": task | {"width": None}, "compare": {"seeds": [0, 1]}}
    decentral.compare(sweep, out=tmp_path, resume=True)
    runs = read_all([tmp_path])
    assert [run.release for run in runs] == [(0, 15), (0, 17)]
    for each in *runs, decentral.run(tmp_path / "winner.yaml"):
        assert (each.config.algorithm.options["momentum"], each.config.task.options) == (0.9, {})


class WithHead(nn.Sequential):
    def forward(self, output, target):
        return (self[0](output) - target).square().mean()


def with_layer_in_loss(workers, seed):
    x = torch.randn(16, 2)
    return decentral.Task(nn.Linear(2, 2), WithHead(nn.Linear(2, 2)), (x, x))


def test_a_sweep_of_0_15_keeps_training_the_layers_of_its_loss(runner, tmp_path, monkeypatch):
    task = {"name": f"{__name__}:with_layer_in_loss", "batch_size": 2}
    sweep = RUN | {"task": task, "compare": {"seeds": [0]}}
    with monkeypatch.context() as patch:
        patch.setattr("decentral.engines.experiment.check_loss_layers", lambda *arguments: None)
        decentral.compare(sweep, out=tmp_path)
    (first,) = (tmp_path / "points").iterdir()
    set_version(first, "0.15.0")
    extended = decentral.compare(sweep, out=tmp_path, resume=True, **{"compare.seeds": 2})
    assert extended.failed.empty
    assert [len(each.runs) for each in groups.group(read_all([tmp_path]))] == [2]
    assert decentral.run(first / "config.yaml").loss_module is not None


def test_linear_without_arguments_is_refused_but_a_stored_run_resumes(tmp_path, monkeypatch):
    config = RUN | {"lr_schedule": {"name": "linear", "warmup": 2}}
    with pytest.raises(UserError, match="use linear_to_zero"):
        decentral.run(config)
    with monkeypatch.context() as patch:
        patch.setattr(schedule_preview, "_check_new_run", lambda *arguments: None)
        decentral.run(config, out=tmp_path)
    expected = losses(config, steps=12, **{"lr_schedule.total_iters": 5})
    assert decentral.resume(tmp_path, steps=12).metrics.loss.tolist() == expected


IN_EPOCHS = {key: RUN[key] for key in RUN.keys() - {"steps"}} | {
    "epochs": 4,
    "task": {"name": "quadratic", "dim": 3, "samples_per_worker": 8, "batch_size": 2},
}


def cosine_of_4(optimizer):
    return torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, T_max=4)


@pytest.mark.slow
@pytest.mark.parametrize(
    "schedule",
    [
        {"name": "every", "step_size": 1, "gamma": 0.7},
        {"name": "step", "milestones": [3]},
        {"name": "exponential", "gamma": 0.1},
        {"name": cosine_of_4},
    ],
)
def test_a_schedule_that_may_count_epochs_needs_its_unit(schedule):
    with pytest.raises(UserError, match=r"lr_schedule\.interval: is required"):
        decentral.run(IN_EPOCHS, lr_schedule=schedule)
    rates = [
        decentral.run(IN_EPOCHS, lr_schedule=schedule | {"interval": unit}).metrics.lr
        for unit in ("epoch", "step")
    ]
    assert [*rates[0][::4]] == pytest.approx([*rates[1][:4]])


@pytest.mark.parametrize("schedule", [{"name": "cosine"}, {"name": "step", "milestones": [12]}])
def test_a_schedule_that_fits_only_the_steps_needs_no_unit(schedule):
    assert decentral.run(IN_EPOCHS, lr_schedule=schedule).metrics.lr.is_monotonic_decreasing


def with_evaluate(workers, seed):
    x = torch.randn(16, 2)
    return decentral.Task(nn.Linear(2, 2), nn.MSELoss(), (x, x), evaluate=lambda _: {"score": 1})


PLATEAU = {
    "task": {"name": f"{__name__}:with_evaluate", "batch_size": 2},
    "lr_schedule": {"name": "plateau", "patience": 1},
    "record": {"evaluate_every": 2},
}


def test_plateau_asks_which_number_of_evaluate_it_follows(tmp_path):
    with pytest.raises(UserError, match=r"record\.metric_for_best_model: .*monitor=loss"):
        decentral.run(RUN | PLATEAU, out=tmp_path / "run")
    assert not (tmp_path / "run" / "config.yaml").exists()
    keys = {"record.metric_for_best_model": "score", "lr_schedule.mode": "max"}
    assert decentral.run(RUN | PLATEAU, **keys).summary["final"]["plateaus"] == 1


# The config that an earlier release has accepted, and the keys that its upgrade step sets.
UPGRADES = {
    "linear": ("0.15.0", RUN | {"lr_schedule": "linear"}, {"lr_schedule.total_iters": 5}),
    "loss module": (
        "0.15.0",
        RUN | {"task": {"name": f"{__name__}:with_layer_in_loss", "batch_size": 2}},
        {"optimizer.train_loss_module": True},
    ),
    "interval": (
        "0.16.0",
        IN_EPOCHS | {"lr_schedule": {"name": "every", "step_size": 1}},
        {"lr_schedule.interval": "step"},
    ),
    "plateau": ("0.16.0", RUN | PLATEAU, {"lr_schedule.monitor": "loss"}),
    "codec": (
        "0.16.0",
        RUN | {"algorithm": {"name": "parallel_sgd", "bits": 2}},
        {"network.codec_ms": 0},
    ),
}


def as_earlier_release(patch):
    for check in (
        "engines.experiment.check_loss_layers",
        "engines.loop.advice.check_plateau_metric",
        "training.optim.schedule_preview._check_new_run",
        "training.optim.schedule_preview._check_unit",
    ):
        patch.setattr(f"decentral.{check}", lambda *arguments: None)
    patch.setattr("decentral.engines.clock.options.CODEC_SHARE", 0.0)


@pytest.mark.slow
@pytest.mark.parametrize(("version", "config", "step"), UPGRADES.values(), ids=UPGRADES)
def test_a_stored_sweep_grows_with_or_without_an_upgrade_step(
    runner, tmp_path, monkeypatch, version, config, step
):
    sweep = config | {"compare": {"seeds": 1}}
    with monkeypatch.context() as patch:
        as_earlier_release(patch)
        decentral.compare(sweep, out=tmp_path)
    (first,) = tmp_path.glob("points/*")
    set_version(first, version)
    records = (first / "metrics.jsonl").read_text()
    for seeds, keys in enumerate([step, {}, step], 2):
        keys = keys | {"compare.seeds": seeds}
        assert decentral.compare(sweep, out=tmp_path, resume=True, **keys).failed.empty
        assert [len(each.runs) for each in groups.group(read_all([tmp_path]))] == [seeds]
    assert (first / "metrics.jsonl").read_text() == records
    right = decentral.run(config, **step).metrics
    for stored in first / "config.yaml", tmp_path / "winner.yaml":
        found = decentral.run(stored, seed=0).metrics
        assert [*found.loss] == [*right.loss]
        assert found.sim_time_s.iloc[-1] == right.sim_time_s.iloc[-1]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["linear", "interval", "plateau"])
@pytest.mark.parametrize("follows_step", [False, True])
def test_a_stored_run_resumes_with_or_without_an_upgrade_step(
    tmp_path, monkeypatch, name, follows_step
):
    _, config, step = UPGRADES[name]
    with monkeypatch.context() as patch:
        as_earlier_release(patch)
        decentral.run(config, out=tmp_path, watcher=Diary(stop_at=4))
    keys = step if follows_step else {}
    assert losses(config, out=tmp_path, auto_resume=True, **keys) == losses(config, **step)


@pytest.mark.parametrize(
    ("method", "steps"),
    [
        ({"name": "parallel_sgd", "bits": 2}, 0.12),
        ({"name": "gossip_sgd", "wire": {"name": "int8"}}, 0.12),
        ({"name": "gossip_sgd", "wire": {"name": "bfloat16"}}, 0),
        ({"name": "parallel_sgd", "bits": 16}, 0),
        ({"name": "parallel_sgd"}, 0),
    ],
)
def test_the_clock_charges_a_share_of_a_step_for_a_codec(method, steps):
    config = RUN | {"algorithm": method, "topology": "ring"}
    default, stated = (
        decentral.run(config, **keys).summary["final"]["sim_time_s"]
        for keys in ({}, {"network.codec_ms": steps * RUN["network"]["compute_ms"]})
    )
    assert default == pytest.approx(stated, rel=1e-12)


def test_runs_of_0_16_without_a_codec_are_seeds_of_later_ones(tmp_path):
    for seed in 0, 1:
        decentral.run(RUN, seed=seed, out=tmp_path / str(seed))
    set_version(tmp_path / "0", "0.16.0")
    assert len(groups.group(read_all([*tmp_path.iterdir()]))) == 1


def test_null_in_a_grid_reaches_the_users_function(runner, tmp_path):
    task = {"name": f"{__name__}:with_width", "batch_size": 2}
    grid = {"task.width": [None, 2]}
    decentral.compare(RUN | {"task": task, "compare": {"grid": grid, "seeds": 1}}, out=tmp_path)
    summaries = [json.loads(path.read_text()) for path in tmp_path.glob("points/*/summary.json")]
    assert {summary["data"] for summary in summaries} == {"None", "2"}


def test_a_method_needs_no_schedule():
    method = Algorithm(AdaptThenCombine(), Averaging.NEIGHBOURS)
    config = RUN | {"topology": "ring"}
    assert losses(config, algorithm=method) == losses(config, algorithm={"name": "gossip_sgd"})
    assert hashes_of(method) == hashes_of(replace(method, schedule=Never()))


def test_a_run_with_a_period_of_one_epoch_starts_again_without_a_checkpoint(tmp_path):
    config = IN_EPOCHS | {"algorithm": {"name": "local_sgd", "period": "epoch"}}
    crash(config, tmp_path, 2)
    assert losses(config, out=tmp_path, auto_resume=True) == losses(config)


@pytest.mark.slow
@pytest.mark.parametrize("step", [0, 4, 8])
def test_a_failure_of_evaluate_after_a_request_to_stop_is_that_stop(tmp_path, step):
    calls, is_signalled = itertools.count(0, 4), False

    def evaluate(model):
        nonlocal is_signalled
        if next(calls) == step:
            is_signalled = True
            raise RuntimeError("DataLoader worker is killed by signal: Terminated")
        return {"score": 1.0}

    class Signalled(decentral.Watcher):
        def wants_stop(self):
            return is_signalled

    def task(workers, seed):
        return replace(with_evaluate(workers, seed), evaluate=evaluate)

    config = RUN | {"task": {"name": task, "batch_size": 2}, "record": {"evaluate_every": 4}}
    assert decentral.run(config, out=tmp_path, watcher=Signalled()).summary["status"] == "stopped"
    metrics = decentral.resume(tmp_path, **{"task.name": task}).metrics
    assert [*metrics.dropna(subset="eval_score").step] == [4, 8]


def test_a_run_says_nothing_of_an_evaluation_that_it_was_not_asked_for():
    def loss(output, target):
        return output.std() + (output - target).square().mean()

    x = torch.randn(256, 2)
    for evaluate in None, lambda model: {"score": 1.0}:
        task = decentral.Task(nn.Linear(2, 2), loss, (x, x), evaluate=evaluate)
        decentral.run(RUN, task={"name": task, "batch_size": 2}, watcher=(diary := Diary()))
        assert any("depends on its batch" in line for line in diary.said) == (evaluate is None)


def test_a_sweep_of_an_earlier_release_adds_runs_with_its_defaults(runner, tmp_path):
    sweep = RUN | {"compare": {"seeds": [0]}}
    decentral.compare(sweep, out=tmp_path)
    (first,) = (tmp_path / "points").iterdir()
    remove_option(first, "algorithm", "momentum")
    set_version(first, "0.14.0")
    decentral.compare(sweep | {"compare": {"seeds": [0, 1]}}, out=tmp_path, resume=True)
    (second,) = {*(tmp_path / "points").iterdir()} - {first}
    assert yaml.safe_load((second / "config.yaml").read_text())["algorithm"]["momentum"] == 0.9
    assert differences(second, read_sweep(sweep | {"compare": {"seeds": [1]}}).points) == []


def in_float64(workers, seed):
    x = torch.randn(16, 2, dtype=torch.float64)
    return decentral.Task(nn.Linear(2, 2).double(), nn.MSELoss(), (x, x))


def test_a_sweep_recognizes_the_runs_of_a_float64_model(tmp_path, runner):
    sweep = RUN | {"task": {"name": f"{__name__}:in_float64", "batch_size": 2}}
    sweep |= {"compare": {"seeds": [0]}}
    decentral.compare(sweep, out=tmp_path)
    (run,) = (tmp_path / "points").iterdir()
    assert yaml.safe_load((run / "config.yaml").read_text())["dtype"] == "float64"
    assert differences(run, read_sweep(sweep).points) == []


def test_a_sweep_recognizes_its_runs_after_their_data_have_changed(runner, tmp_path):
    table = tmp_path / "table.csv"
    task = {"name": "table", "file": str(table), "batch_size": 2}
    sweep = RUN | {"task": task, "compare": {"seeds": [0]}}
    table.write_text("a,label\n" + "".join(f"{n * 7 % 5},{n % 2}\n" for n in range(20)))
    decentral.compare(sweep, out=tmp_path / "sweep")
    table.write_text(table.read_text() + "1,1\n")
    with pytest.raises(decentral.UserError, match=r"table\.csv has changed"):
        decentral.compare(sweep, out=tmp_path / "sweep", resume=True)


def regression(dtype):
    torch.manual_seed(0)
    x = torch.randn(8, 3, dtype=dtype)
    return nn.Linear(3, 1).to(dtype), (x, x[:, :1].sin())


def test_a_float64_model_trains_in_float64(tmp_path):
    model, (x, y) = regression(torch.float64)
    keys = {"algorithm": "parallel_sgd", "workers": 1, "task.sampling": "full"}
    config = RUN | {"task": decentral.Task(model, nn.MSELoss(), (x, y))}
    decentral.run(config, steps=4, out=tmp_path, **keys)
    found = decentral.run(config, out=tmp_path, auto_resume=True, **keys).model
    assert decentral.run(config, dtype="float32", **keys).model.weight.dtype == torch.float32
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for _ in range(8):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(found.weight, model.weight, rtol=0, atol=1e-14)


@pytest.mark.parametrize("name", ["parallel_sgd", "local_sgd", "diloco", "gossip_sgd"])
def test_a_run_fails_once_no_worker_is_finite(tmp_path, name):
    method = {"name": name} | ({"period": 4} if name in ("local_sgd", "diloco") else {})
    config = RUN | {"algorithm": method, "topology": "ring", "steps": 200}
    with pytest.raises(RunError, match=r"no worker is left with a finite model; stopped after \d "):
        decentral.run(config, out=tmp_path, **{"optimizer.lr": 1e20})
    assert json.loads((tmp_path / "summary.json").read_text())["status"] == "failed"
    assert not (tmp_path / "model.pt").exists()


def test_a_parameter_may_be_infinite_on_purpose():
    model = nn.Linear(2, 3)
    model.bias.data[2] = -torch.inf
    task = decentral.Task(model, nn.functional.cross_entropy, (torch.eye(2), torch.arange(2)))
    result = decentral.run(RUN | {"task": {"name": task}, "algorithm": "parallel_sgd"})
    assert result.summary["status"] == "done"


def test_a_sweep_of_an_earlier_release_keeps_its_links_undirected(runner, tmp_path):
    (file := tmp_path / "links.csv").write_text(
        "Source,Target,Type\n0,1,Directed\n1,2,Directed\n2,0,Directed"
    )
    keys = RUN | {"workers": 3, "algorithm": "gossip_sgd", "topology": {"file": str(file)}}
    decentral.compare(keys | {"compare": {"seeds": [0]}}, out=tmp_path / "sweep")
    set_version(*tmp_path.glob("sweep/points/*"), "0.14.0")
    decentral.compare(keys | {"compare": {"seeds": [0, 1]}}, out=tmp_path / "sweep", resume=True)
    runs = read_all([tmp_path / "sweep"])
    assert [run.config.topology.options for run in runs] == [{}, {"both_ways": True}]
    assert len(groups.group(runs)) == 1


def test_a_diverged_run_is_a_result_of_a_sweep(runner, tmp_path):
    decentral.compare(RUN | {"compare": {"grid": {"optimizer.lr": [0.1, 1e20]}}}, out=tmp_path)
    summaries = [json.loads(path.read_text()) for path in tmp_path.glob("points/*/summary.json")]
    assert {summary["status"] for summary in summaries} == {"done"}


def test_a_text_that_means_false_is_refused_for_a_flag():
    def task(workers, seed, augment=False):
        model, data = regression(torch.float32)
        return decentral.Task(model, nn.MSELoss(), data)

    with pytest.raises(UserError, match="must be true or false; got the text 'no'"):
        decentral.run(RUN, task={"name": task, "augment": "no", "batch_size": 2})
    decentral.run(RUN, task={"name": task, "augment": "flips", "batch_size": 2})


class Clamping(torch.optim.SGD):
    def __init__(self, params, lr, momentum=0.0, weight_decay=0.0):
        super().__init__(params, lr, momentum=momentum, weight_decay=weight_decay)

    @torch.no_grad()
    def step(self):
        super().step()
        for group in self.param_groups:
            for parameter in group["params"]:
                parameter.clamp_(-0.2, 0.2)


class ClampingLookahead(Clamping):
    @torch.no_grad()
    def step(self):
        super().step()
        for parameter in self.param_groups[0]["params"]:
            slow = self.state[parameter].setdefault("slow", parameter.clone())
            parameter.copy_(slow.lerp_(parameter, 0.5))


def test_an_optimizer_may_project_the_weights_but_not_keep_a_copy():
    model, (x, y) = regression(torch.float32)
    options = {"lr": 0.1, "momentum": 0.9, "weight_decay": 0.1}
    config = RUN | {"task": decentral.Task(model, nn.MSELoss(), (x, y))}
    keys = {"algorithm": "parallel_sgd", "task.sampling": "full"}
    found = decentral.run(config, optimizer={"name": Clamping, **options}, **keys).model
    with pytest.raises(UserError, match="keeps its own copy"):
        decentral.run(config, optimizer={"name": ClampingLookahead, "lr": 0.1}, **keys)
    optimizer = Clamping(model.parameters(), **options)
    for _ in range(8):
        optimizer.zero_grad()
        nn.functional.mse_loss(model(x), y).backward()
        optimizer.step()
    torch.testing.assert_close(found.weight, model.weight)
