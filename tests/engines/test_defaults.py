"""The defaults that depend on the run, and the earlier defaults of stored runs."""

import json

import pytest
import torch
import yaml
from torch import nn

import decentral
from decentral.algorithms import PRESETS
from decentral.analysis.results import groups
from decentral.analysis.results.runs import read_all
from decentral.analysis.sweeps.places import differences
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import dump, load
from decentral.config.storing import to_json
from decentral.engines.checkpoints import checkpoint_writer
from decentral.engines.experiment import with_defaults
from decentral.errors import RunError, UserError
from decentral.training.optim import schedule_preview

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
    assert [run.release for run in runs] == [(0, 15), (0, 16)]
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
    (path,) = tmp_path.glob("sweep/points/*/format.json")
    path.write_text(json.dumps(json.loads(path.read_text()) | {"version": "0.14.0"}))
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
