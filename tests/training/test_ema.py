"""`ema` equals torch's `AveragedModel` of the mean model, and changes nothing else."""

import math

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import decentral
from decentral.analysis.results.groups import group
from decentral.analysis.results.ranking import main_columns
from decentral.analysis.results.runs import read, read_all
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.ema import Ema, plan_merges
from tests.helpers.runs import crash, stop_at

pytestmark = pytest.mark.slow

DECAY = 0.8
PGA = {"name": "gossip_pga", "period": 5}
RING = {"topology": "ring"}


def task(workers, seed, nan=False):
    x = torch.randn(90, 4)
    y = x[:, :3].argmax(1)
    if nan:
        x[20] = math.nan
    model = nn.Sequential(nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 3))
    shards = torch.arange(60).tensor_split([10 * i + i * i for i in range(1, workers)])
    metrics = {"margin": lambda output, target: output.std()}
    test, validation = (x[60:75], y[60:75]), (x[75:], y[75:])
    return decentral.Task(
        model,
        F.cross_entropy,
        (x[:60], y[:60]),
        test,
        shards,
        metrics=metrics,
        validation=validation,
    )


CONFIG = {
    "workers": 4,
    "steps": 17,
    "dtype": "float64",
    "ema": DECAY,
    "task": {"name": task, "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.2, "momentum": 0.5},
    "algorithm": {"name": "local_sgd", "period": 5},
    "record": {"every": 1, "evaluate_every": 4, "greater_is_better": {"margin": True}},
    "network": {"compute_ms": 1},
}


def floats_of(model):
    return {name: t for name, t in model.state_dict().items() if t.is_floating_point()}


def assert_close(found, expected, tolerance=1e-9):
    torch.testing.assert_close(floats_of(found), floats_of(expected), rtol=0, atol=tolerance)


def beside_torch(average=None, **keys):
    """Return a run's result, and torch's moving average of its mean models."""
    averages = []

    def update(progress):
        if not averages:
            options = {"avg_fn": average}
            if average is None:
                options = {"multi_avg_fn": get_ema_multi_avg_fn(DECAY)}
            averages.append(AveragedModel(progress.model, use_buffers=True, **options))
        averages[0].update_parameters(progress.model)

    return decentral.run(CONFIG, callbacks=[update], **keys), averages[0].module


METHODS = {
    "local": {},
    "parallel": {"algorithm": "parallel_sgd"},
    "pga": {"algorithm": PGA} | RING,
    "bits and overlap": {"algorithm": PGA | {"bits": 4, "overlap": True}} | RING,
    "ddp_recipe": {"algorithm": PGA | {"ddp_recipe": True}} | RING,
    "diloco": {"algorithm": {"name": "diloco", "period": 5}},
    "tracking": {"algorithm": "gradient_tracking", "optimizer.momentum": 0} | RING,
    "weighted": {"weighting": "samples"},
    "sampled": {"participation": 0.5},
    "weighted and sampled": {"participation": 0.5, "weighting": "samples"},
}


@pytest.mark.parametrize("keys", METHODS.values(), ids=METHODS)
def test_it_is_torchs_average_of_the_mean_model_and_does_not_change_the_training(keys):
    result, expected = beside_torch(**keys)
    assert_close(result.ema_model, expected)
    without = decentral.run(CONFIG, **keys, ema=None)
    assert without.ema_model is None
    assert_close(result.model, without.model, tolerance=0)
    for column in "loss", "bytes_sent", "sim_time_s", "eval_loss":
        assert result.metrics[column].equals(without.metrics[column])


def test_the_warmup_limits_the_decay():
    def average(old, new, k):
        decay = min(0.6, (1 + int(k)) / (10 + int(k)))
        return decay * old + (1 - decay) * new

    result, expected = beside_torch(average, **{"ema": 0.6, "ema.warmup": True})
    assert_close(result.ema_model, expected)


def test_small_updates_of_a_bfloat16_model_are_not_rounded_away():
    x = torch.ones(3, dtype=torch.bfloat16)
    ema = Ema(x, x[:0], decay=0.999)
    ema.update(0)
    x.fill_(2)
    for step in range(1, 101):
        ema.update(step)
    assert ema.x.tolist() == pytest.approx([2 - 0.999**100] * 3, rel=1e-5)


def test_masks_stay_and_a_running_minimum_becomes_finite():
    buffers = torch.tensor([-math.inf, math.inf])
    ema = Ema(torch.ones(1), buffers, decay=0.5)
    for step, minimum in enumerate([4.0, 2.0, math.nan]):
        buffers[1] = minimum
        ema.update(step)
    assert ema.buffers.tolist() == [-math.inf, 3.0]


def test_records_files_and_callbacks_have_the_same_model(tmp_path):
    seen = {}
    keep = [lambda progress: seen.update({progress.step: progress.ema_model})]
    keys = {"record.metric_for_best_model": "margin_ema", "out": tmp_path, "auto_resume": True}
    result = decentral.run(CONFIG, callbacks=keep, **keys)
    x, y = build(result.config).task.test[:]
    records = result.metrics.set_index("step")
    for step in 4, 17:
        output = seen[step].eval()(x.double())
        assert records.eval_loss_ema[step] == pytest.approx(F.cross_entropy(output, y).item())
        assert records.eval_margin_ema[step] == pytest.approx(output.std().item())
    torch.testing.assert_close(torch.load(tmp_path / "ema.pt"), seen[17].state_dict())

    best = records.validation_margin_ema.idxmax()
    for each in result, decentral.run(CONFIG, **keys):  # the second reads the files
        assert_close(each.ema_model, seen[17], tolerance=0)
        assert_close(each.best_model, seen[best], tolerance=0)
    columns = read(tmp_path).columns
    assert columns["best_eval_loss_ema"][-1] == records.eval_loss_ema[best]
    assert "best_eval_loss" not in columns


def test_a_resume_evaluates_the_best_average_again(tmp_path):
    keys = {"record.metric_for_best_model": "loss_ema"}
    first = decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(8), **keys)
    resumed = decentral.resume(tmp_path, **{"record.batch_size": 5, "task.name": task})
    assert resumed.summary.get("warnings") == first.summary.get("warnings")
    assert_close(resumed.best_model, decentral.run(CONFIG, **keys).best_model)


@pytest.mark.parametrize("keys", [{}, METHODS["weighted and sampled"]])
def test_a_resume_continues_it_exactly(keys, tmp_path):
    config = CONFIG | keys | {"checkpoint": {"every": 7}}
    crash(config, tmp_path, 9)
    resumed = decentral.run(config, out=tmp_path, auto_resume=True)
    assert_close(resumed.ema_model, decentral.run(config).ema_model, tolerance=0)


def test_a_resume_cannot_change_it(tmp_path):
    decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(8))
    for ema in None, 0.5:
        with pytest.raises(decentral.UserError, match="ema"):
            decentral.resume(tmp_path, ema=ema, **{"task.name": task})


@pytest.mark.parametrize("workers", [2, 6])
def test_it_survives_a_resume_with_other_workers(quick, workers, tmp_path):
    """The workers' averages are equal with `parallel_sgd`, so losing one changes nothing."""
    models = []
    keep = [lambda progress: models.append(progress.model)]
    keys = {"algorithm": "parallel_sgd", "topology": None, "record.every": 1, "ema": DECAY}
    decentral.run(quick, out=tmp_path, callbacks=keep + stop_at(7), steps=12, **keys)
    result = decentral.resume(tmp_path, workers=workers, callbacks=keep)
    expected = AveragedModel(models[0], multi_avg_fn=get_ema_multi_avg_fn(DECAY), use_buffers=True)
    for model in models:
        expected.update_parameters(model)
    assert_close(result.ema_model, expected.module)


def assert_resume_keeps_it(directory, workers, keys):
    """The resumed steps have the learning rate 0, and begin with equal models."""

    def schedule(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: float(step < 10))

    objects = {"task.name": linear_task, "lr_schedule.name": schedule}
    keys = keys | objects | {"workers": 5, "steps": 20}
    first = decentral.run(CONFIG, out=directory, callbacks=stop_at(10), **keys)
    resumed = decentral.resume(directory, workers=workers, callbacks=stop_at(11), **objects)
    assert resumed.summary["final"]["step"] == 11
    stored, model = floats_of(first.ema_model), floats_of(first.model)
    expected = {name: DECAY * stored[name] + (1 - DECAY) * model[name] for name in stored}
    torch.testing.assert_close(floats_of(resumed.ema_model), expected, rtol=0, atol=1e-12)


def linear_task(workers, seed):
    """Return `task` without BatchNorm, whose statistics change even at the learning rate 0."""
    x = torch.randn(90, 4)
    model = nn.Sequential(nn.Linear(4, 7), nn.Tanh(), nn.Linear(7, 3))
    shards = torch.arange(90).tensor_split([5 * i + i * i for i in range(1, workers)])
    data = x, x[:, :3].argmax(1)
    metrics = {"margin": lambda output, target: output.std()}
    return decentral.Task(model, F.cross_entropy, data, data, shards, metrics=metrics)


@pytest.mark.parametrize("workers", [1, 2, 3, 7])
@pytest.mark.parametrize("method", ["local", "weighted", "weighted and sampled"])
def test_a_resume_with_other_workers_keeps_the_mean_of_all_stored_ones(method, workers, tmp_path):
    assert_resume_keeps_it(tmp_path, workers, METHODS[method])


RESIZED_ON_RAY = {
    "fewer": (2, {}),
    "more": (6, {}),
    "fsdp": (2, {"ray.processes_per_worker": 2, "ray.fsdp": True}),
    "replicated": (2, {"ray.processes_per_worker": 2, "ray.fsdp": False}),
}


@pytest.mark.system
@pytest.mark.parametrize(("workers", "keys"), RESIZED_ON_RAY.values(), ids=RESIZED_ON_RAY)
@pytest.mark.nightly_except("fewer")
def test_a_resume_on_ray_keeps_the_mean_of_all_stored_workers(cluster, workers, keys, tmp_path):
    on_ray = {"engine": "ray", "ray.cpus_per_worker": 0, "weighting": "samples"}
    assert_resume_keeps_it(tmp_path, workers, on_ray | keys)


def test_all_stored_workers_have_the_same_share_in_the_merged_averages():
    for stored in [0, 2, 3], [*range(7)], [*range(12)]:
        for count in range(1, len(stored) + 1):
            sources = stored[:count]
            unit = dict(zip(stored, torch.eye(len(stored), dtype=torch.float64), strict=True))
            total = torch.zeros(len(stored), dtype=torch.float64)
            for source in sources:
                merged = unit[source]
                for worker, share in plan_merges(source, sources, stored):
                    merged = merged.lerp(unit[worker], share)
                total += merged
            assert total.tolist() == pytest.approx([count / len(stored)] * len(stored))


REPLACED = {"faults": [{"kind": "kill", "worker": 0, "step": 14}]}
REJOINED = {
    "on_worker_failure": "shrink",
    "faults": [{"kind": "kill", "worker": 0, "step": 7}, {"kind": "join", "worker": 0, "step": 14}],
}
FAULTS = {
    "replaced": REPLACED,
    "rejoined": REJOINED,
    "nan": {"task.nan": True},
    "nan with overlap": {"task.nan": True} | METHODS["bits and overlap"],
}


@pytest.mark.parametrize("keys", FAULTS.values(), ids=FAULTS)
def test_it_stays_near_the_average_of_the_mean_model_after_a_fault(keys):
    """It is not exact, because the other workers never see a lost worker's own past."""
    result, expected = beside_torch(**keys)
    models = result.ema_model, expected, result.model
    found, exact, last = (nn.utils.parameters_to_vector(m.parameters()) for m in models)
    assert (found - exact).norm() < 0.25 * (last - exact).norm()
    assert math.isfinite(result.summary["final"]["eval_loss_ema"])


ON_RAY = {
    "pga": METHODS["pga"] | REPLACED | {"ray.send_early": True},
    "nan": FAULTS["nan"],
    "rejoined": REJOINED,
    "sampled": METHODS["weighted and sampled"],
    "parallel": METHODS["parallel"] | REPLACED,
}


@pytest.mark.system
@pytest.mark.parametrize("keys", ON_RAY.values(), ids=ON_RAY)
@pytest.mark.nightly_except("pga")
def test_ray_agrees_with_the_simulator(cluster, keys, tmp_path):
    config = load(CONFIG, keys | {"workers": 3, "checkpoint.every": 8, "ray.cpus_per_worker": 0})
    on_ray = load(config, {"engine": "ray"})
    crash(on_ray, tmp_path, 10)
    found = decentral.run(on_ray, out=tmp_path, auto_resume=True)
    expected = decentral.run(config)
    assert_close(found.ema_model, expected.ema_model)
    for column in "eval_loss_ema", "eval_margin_ema", "eval_loss":
        values = [*expected.metrics[column]]
        assert [*found.metrics[column]] == pytest.approx(values, nan_ok=True)


@pytest.mark.system
@pytest.mark.nightly
@pytest.mark.parametrize("fsdp", [True, False])
def test_each_process_averages_its_shard(cluster, quick, fsdp):
    keys = {"workers": 2, "ema": DECAY, "steps": 12}
    keys["faults"] = [{"kind": "kill", "worker": 0, "step": 7}]
    ray = {"processes_per_worker": 2, "fsdp": fsdp, "cpus_per_worker": 0}
    found = decentral.run(quick, engine="ray", ray=ray, **keys)
    expected = decentral.run(quick, **keys)
    assert_close(found.ema_model, expected.ema_model)
    assert_close(found.model, expected.model)


@pytest.mark.parametrize("pick", [None, {"keys": ["ema"], "by": "loss_ema"}])
@pytest.mark.nightly_except("None")
def test_it_ranks_a_sweep(pick, tmp_path):
    compare = {"grid": {"ema": [0.5, 0.999]}, "processes": 1, "pick": pick}
    config = CONFIG | {"task": {"name": f"{__name__}:task", "batch_size": 4}, "compare": compare}
    comparison = decentral.compare(config, out=tmp_path)
    assert comparison.failed.empty
    groups = group(read_all([tmp_path]))
    main = "eval_accuracy_ema" if pick is None else "eval_loss_ema"
    assert main_columns(groups)[0].name == main
    if pick is not None:
        assert [each.values["ema"]["decay"] for each in comparison.picked] == [0.5]


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"ema": 1}, "ema.decay"),
        ({"ema": True}, "ema.decay"),
        ({"ema": {"decay": 0.9, "every": 2}}, "ema.every"),
        ({"algorithm": "ad_psgd"} | RING, "ema: needs common steps"),
        ({"algorithm": {"name": "diloco", "period": 5}, "over": {}}, "there are none with over"),
    ],
)
def test_bad_input_is_refused(keys, message):
    with pytest.raises(decentral.UserError, match=message):
        decentral.run(CONFIG, **keys)


def test_a_metric_cannot_have_the_name_of_an_ema_column():
    x = torch.randn(8, 2)
    metrics = {"loss_ema": F.l1_loss}
    clashing = decentral.Task(nn.Linear(2, 2), F.mse_loss, (x, x), (x, x), metrics=metrics)
    with pytest.raises(decentral.UserError, match="ema: records loss_ema, but the task has"):
        decentral.run(CONFIG, **{"task.name": clashing, "task.batch_size": 2, "record": None})
