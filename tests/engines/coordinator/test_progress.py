"""With `epochs`, the samples decide when a run evaluates, saves and ends, and its learning rate."""

import math
import random

import numpy as np
import pandas
import pytest
import ray
import torch

import decentral
from decentral import UserError
from decentral.analysis.results import runs
from decentral.config.reading import load
from tests.helpers.running import running
from tests.helpers.runs import Diary, assert_same_records, same_model, stop_at

pytestmark = pytest.mark.slow

SAMPLES, BATCH, LR = 48, 2, 0.1
CONFIG = {
    "engine": "sim",
    "workers": 4,
    "epochs": 3,  # of 6 planned steps
    "dtype": "float64",
    "task": {"name": f"{__name__}:constant_gradient", "batch_size": BATCH},
    "optimizer": {"name": "sgd", "lr": LR},
    "lr_schedule": {"name": "cosine"},
    "algorithm": {"name": "parallel_sgd"},
    "network": {"compute_ms": 1},
    "record": {"every": 1, "evaluate_every": "epoch"},
    "on_worker_failure": "shrink",
}
ELASTIC = {"workers": {"min": 1, "max": 4}, "scale_lr": {"rule": "linear", "reference_batch": 2}}


def mean_output(output, target):
    return output.mean()


def constant_gradient(workers, seed):
    """The gradient is 1, so with SGD the weight is minus the sum of the learning rates."""
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    data = torch.ones(SAMPLES, 1), torch.zeros(SAMPLES)
    return decentral.Task(model, mean_output, data, data)


def fault(kind, worker, step):
    return {"kind": kind, "worker": worker, "step": step}


HALVED = [fault("kill", 1, 4), fault("kill", 2, 4)]  # the epochs end at steps 8, 20 and 32


def cosine(position, length):
    return LR * (1 + np.cos(np.pi * position / length)) / 2


def evaluated_steps(result):
    return result.metrics.dropna(subset="eval_loss").step.tolist()


def assert_follows_samples(result, planned_per_epoch, accumulate=1, scales=False):
    """Check a run of three epochs with a cosine schedule against its numbers of workers."""
    metrics = result.metrics
    after = (metrics.workers * BATCH * accumulate).cumsum()
    before = after.shift(fill_value=0)
    assert before.iloc[-1] < 3 * SAMPLES <= after.iloc[-1]
    assert evaluated_steps(result) == [*metrics.step[after // SAMPLES > before // SAMPLES]]
    rates = cosine(before * planned_per_epoch // SAMPLES, 3 * planned_per_epoch)
    if scales:
        rates *= metrics.workers
    assert [*metrics.lr] == pytest.approx([*rates])
    assert result.model.weight.item() == pytest.approx(-rates.sum())
    assert result.summary["status"] == "done"
    assert not {"warnings", "stopped_early"} & result.summary.keys()


@pytest.mark.nightly_except("0", "1")
@pytest.mark.parametrize("seed", range(30))
def test_the_end_the_schedule_and_the_evaluations_follow_the_samples(tmp_path, seed):
    rng = random.Random(seed)
    left, joined = sorted(rng.sample(range(8), 2))
    accumulate = rng.choice([1, 2])
    config = CONFIG | {"faults": [fault("kill", 1, left), fault("join", 1, joined)]}
    config |= {"gradient": {"accumulate": accumulate}}
    first, second = sorted(rng.sample(range(1, 5), 2))
    for workers, stop in (4, first), (rng.randint(2, 7), second), (rng.randint(2, 9), None):
        keys = {"workers": workers, "watcher": Diary(stop)}
        result = decentral.run(config, out=tmp_path, auto_resume=True, **keys)
    assert_follows_samples(result, 6 // accumulate, accumulate)


@pytest.mark.parametrize(
    ("keys", "evaluations"),
    [
        ({}, [8, 20, 32]),
        ({"task.sampling": "replacement"}, [8, 20, 32]),
        ({"record": {"every": 3, "evaluations": 2}}, [14, 32]),
        ({"record.evaluate_every": 15}, [15, 30, 32]),
        ({"steps": 32}, [8, 20, 32]),
    ],
)
def test_epochs_end_between_records(tmp_path, keys, evaluations):
    config = CONFIG | {"faults": HALVED, "checkpoint": {"every": "epoch", "keep": 9}}
    result = decentral.run(config, out=tmp_path, **{"record.every": 7} | keys)
    assert evaluated_steps(result) == evaluations
    assert sorted(int(path.name[5:]) for path in tmp_path.glob("checkpoints/step-*")) == [8, 20, 32]


@pytest.mark.parametrize("keys", [{}, {"steps_per_epoch": 6}])
@pytest.mark.parametrize(
    ("evaluate_every", "save_every", "evaluations", "checkpoints"),
    [(6, "epoch", [6, 12, 18, 21], [8, 20, 21]), ("epoch", 6, [8, 20, 21], [6, 12, 18, 21])],
)
def test_with_steps_a_number_counts_steps_even_if_it_equals_an_epoch(
    tmp_path, keys, evaluate_every, save_every, evaluations, checkpoints
):
    config = CONFIG | keys | {"faults": HALVED, "checkpoint": {"every": save_every, "keep": 9}}
    config = load(config, {"steps": 21, "record.evaluate_every": evaluate_every})
    assert evaluated_steps(decentral.run(config)) == evaluations
    decentral.run(config, out=tmp_path, callbacks=stop_at(2))
    assert evaluated_steps(decentral.resume(tmp_path)) == [2, *evaluations]
    saved = sorted(int(path.name[5:]) for path in tmp_path.glob("checkpoints/step-*"))
    assert saved == [2, *checkpoints]


def test_a_schedule_that_counts_epochs_drops_after_each_pass():
    schedule = {"name": "exponential", "gamma": 0.5, "interval": "epoch"}
    rates = decentral.run(CONFIG, faults=HALVED, lr_schedule=schedule).metrics.lr
    assert [*rates] == [LR] * 8 + [LR / 2] * 12 + [LR / 4] * 12


def test_a_resume_at_every_step_is_exact(tmp_path):
    config = CONFIG | ELASTIC | {"epochs": 2, "faults": [*HALVED, fault("join", 1, 8)]}
    whole = decentral.run(config)
    for step in whole.metrics.step:
        result = decentral.run(config, out=tmp_path, auto_resume=True, watcher=Diary(step))
    assert same_model(result, whole)
    assert_same_records(result.metrics, whole.metrics)


@pytest.mark.parametrize("repeats_config", [True, False])
def test_a_resume_may_name_the_steps_of_a_pass_of_the_new_workers(tmp_path, repeats_config):
    decentral.run(CONFIG, out=tmp_path, watcher=Diary(7))
    keys = {"workers": 12, "steps_per_epoch": 2}
    if repeats_config:
        result = decentral.run(CONFIG, out=tmp_path, auto_resume=True, **keys)
    else:
        result = decentral.resume(tmp_path, **keys)
    assert_follows_samples(result, 6)


@pytest.mark.nightly_except("11")
@pytest.mark.parametrize("workers", [1, 11])
def test_a_resized_run_that_has_finished_can_be_read_and_extended(tmp_path, workers):
    decentral.run(CONFIG, out=tmp_path, watcher=Diary(5))
    steps = len(decentral.resume(tmp_path, workers=workers).metrics)
    decentral.resume(tmp_path, watcher=(diary := Diary()))
    assert "has already finished" in diary.said[-1]
    read = 5 * 4 * BATCH + (steps - 5) * workers * BATCH
    assert runs.read_all([tmp_path])[0].columns["epoch"][-1] == pytest.approx(read / SAMPLES)
    with pytest.raises(UserError, match="at least"):
        decentral.resume(tmp_path, epochs=2)
    longer = decentral.resume(tmp_path, epochs=4)
    assert longer.metrics.lr[steps] == pytest.approx(cosine(read // 8, 24))
    assert 4 <= longer.summary["passes"] < 4 + workers * BATCH / SAMPLES


@pytest.mark.parametrize("workers", [2, 8])
def test_a_resume_with_steps_returns_the_schedule_to_the_steps(tmp_path, workers):
    decentral.run(CONFIG, out=tmp_path, watcher=Diary(2))
    decentral.resume(tmp_path, workers=workers, watcher=Diary(6))
    rates = decentral.resume(tmp_path, steps=20).metrics.lr
    assert [*rates[6:]] == pytest.approx([*cosine(np.arange(6, 20), 20)])


def test_early_stopping_counts_the_epochs_but_not_the_evaluation_of_a_stop(tmp_path):
    best = {"metric_for_best_model": "loss", "early_stopping_patience": 2}
    config = CONFIG | {"epochs": 9, "faults": HALVED, "record": CONFIG["record"] | best}
    decentral.run(config, out=tmp_path, callbacks=stop_at(24), **{"optimizer.maximize": True})
    assert evaluated_steps(decentral.resume(tmp_path)) == [8, 20, 24, 32]


def test_the_progress_bar_gets_the_new_number_of_steps():
    diary, totals = Diary(), []
    diary.resize = lambda steps: totals.append(steps)
    decentral.run(CONFIG, faults=HALVED, watcher=diary)
    assert totals == [32]


@pytest.mark.parametrize(
    ("keys", "steps", "warning"),
    [
        ({"steps_per_epoch": 5}, 15, "each epoch of this run has 5 steps"),
        ({"steps": 18, "lr_schedule.interval": "epoch"}, 18, "still advances every 6 steps"),
    ],
)
def test_epochs_that_cannot_follow_the_samples_cause_a_warning(keys, steps, warning):
    result = decentral.run(CONFIG, faults=HALVED, **keys)
    assert len(result.metrics) == steps
    assert warning in result.summary["warnings"][-1]


@pytest.mark.parametrize("workers", [{"min": 1, "max": 7}, 3])
def test_an_elastic_run_scales_its_rate_by_the_present_workers(tmp_path, workers):
    config = CONFIG | ELASTIC | {"faults": HALVED}
    decentral.run(config, out=tmp_path, watcher=Diary(6))
    decentral.run(config, out=tmp_path, auto_resume=True, workers=workers, watcher=Diary(9))
    assert_follows_samples(decentral.resume(tmp_path), 6, scales=True)


@pytest.mark.nightly_except("adamw")
@pytest.mark.parametrize("name", ["adamw", "rmsprop"])
def test_two_of_four_workers_have_the_optimizer_of_two_workers(name):
    keys = {
        "steps": 5,
        "task": {"name": "digits", "batch_size": BATCH, "sampling": "replacement"},
        "optimizer": {"name": name, "lr": 0.01, "eps": 0.01},
        "optimizer.param_groups": [{"params": "*.bias", "lr": 0.03}],
        "faults": [fault("kill", 2, 0), fault("kill", 3, 0)],
    }
    scale = {"rule": "sqrt", "reference_batch": 2 * BATCH}
    elastic = decentral.run(CONFIG | ELASTIC, scale_lr=scale, **keys).model
    plain = decentral.run(CONFIG, **keys).model
    torch.testing.assert_close(elastic.state_dict(), plain.state_dict(), rtol=0, atol=1e-12)


def test_an_elastic_run_with_all_workers_equals_a_fixed_run():
    config = CONFIG | ELASTIC
    assert same_model(decentral.run(config), decentral.run(config, workers=4))


@pytest.mark.parametrize(
    ("options", "warmup"),
    [
        ({"name": "cosine", "warmup": 24}, 6),  # of the 72 steps of one worker
        ({"name": "cosine", "warmup": 18, "T_max": 18}, 9),  # of the 36 steps of two workers
    ],
)
def test_a_warmup_that_only_fewer_workers_can_finish_keeps_its_share(tmp_path, options, warmup):
    config = CONFIG | {"workers": {"min": 1, "max": 4}, "lr_schedule": options}
    stopped = decentral.run(config, out=tmp_path, auto_resume=True, watcher=Diary(4))
    assert any(f"shortened to warmup={warmup}" in line for line in stopped.summary["warnings"])
    result = decentral.run(config, out=tmp_path, auto_resume=True)
    rising = LR * np.arange(1, warmup + 1) / warmup
    falling = cosine(np.arange(18 - warmup), 18 - warmup)
    assert [*result.metrics.lr] == pytest.approx([*rising, *falling])


@pytest.mark.parametrize(
    ("keys", "warmup"),
    [
        ({"workers": 4}, 24),
        ({"workers": {"min": 1, "max": 4}}, 72),
        ({"workers": {"min": 1, "max": 4}, "steps_per_epoch": 5}, 24),
        ({"workers": {"min": 1, "max": 4}, "lr_schedule.interval": "epoch"}, 3),
    ],
)
def test_a_warmup_that_no_number_of_workers_can_finish_is_refused(keys, warmup):
    with pytest.raises(UserError, match="must be below"):
        decentral.run(CONFIG, **keys | {"lr_schedule.warmup": warmup})


def test_a_run_that_began_with_a_fixed_rate_keeps_it_and_warns(tmp_path):
    config = CONFIG | ELASTIC | {"faults": HALVED, "lr_schedule": None}
    decentral.run(config, out=tmp_path, workers=4, watcher=Diary(2))
    result = decentral.run(config, out=tmp_path, auto_resume=True)
    assert {*result.metrics.lr} == {4 * LR}
    assert "scale_lr does not follow" in result.summary["warnings"][0]


@pytest.mark.nightly
def test_both_engines_make_the_same_progress(cluster):
    faults = [fault("kill", 1, 3), fault("join", 1, 14)]
    config = CONFIG | ELASTIC | {"workers": {"min": 1, "max": 2}, "faults": faults}
    real = decentral.run(config, engine="ray")
    assert_follows_samples(real, 12, scales=True)
    assert_same_records(real.metrics, decentral.run(config).metrics)


def fitting(workers, **limits):
    """Return the keys of an elastic run on a cluster that has room for `workers`."""
    options = {"cpus_per_worker": ray.cluster_resources()["CPU"] // workers}
    return {"engine": "ray", "workers": limits, "ray": options}


@pytest.mark.nightly
def test_a_given_epoch_of_the_maximum_follows_the_samples(cluster):
    """An epoch of 20 workers has two steps, which would read 80 samples."""
    keys = fitting(2, min=2, max=20) | {"steps_per_epoch": 2}
    assert_follows_samples(decentral.run(CONFIG | ELASTIC | keys), 2, scales=True)


IN_STEPS = {"name": "step", "milestones": [5, 11], "gamma": 0.3, "warmup": 2}
IN_EPOCHS = {"name": "cosine", "interval": "epoch", "eta_min": 0.01}
UNEQUAL = {"task.partition": {"kind": "dirichlet", "alpha": 0.3}, "weighting": "samples"}
DIAGNOSED = {"diagnostics": {"every": 8, "gradient_norms": {}}}
SCALED = {"scale_lr": {"rule": "linear", "reference_batch": 100}}
UNCHANGING = {
    "epochs, steps": {"epochs": 2, "lr_schedule": IN_STEPS},
    "epochs, epochs": {"epochs": 2, "lr_schedule": IN_EPOCHS, "task.validation": 0.1, **SCALED},
    "steps, steps": {"steps": 17, "lr_schedule": IN_STEPS, **DIAGNOSED, **UNEQUAL},
    "steps, epochs": {"steps": 17, "lr_schedule": IN_EPOCHS, "task.sampling": "replacement"},
}


@pytest.mark.parametrize("name", UNCHANGING)
@pytest.mark.nightly
def test_an_elastic_run_whose_workers_never_change_equals_the_fixed_run(cluster, tmp_path, name):
    """The names give the units of the run and of its schedule. The elastic run is resumed."""
    config = CONFIG | {
        "task": {"name": "digits", "batch_size": 60, "model": {"name": "mlp", "hidden": [3]}},
        "algorithm": {"name": "gossip_pga", "period": 4},
        "topology": "ring",
    }
    keys = UNCHANGING[name] | fitting(3, min=2, max=6)
    fixed = decentral.run(config, **keys | {"workers": 3})
    decentral.run(config, out=tmp_path, watcher=Diary(4), **keys)
    elastic = decentral.run(config, out=tmp_path, auto_resume=True, **keys)
    assert same_model(elastic, fixed)
    assert elastic.summary.get("warnings") == fixed.summary.get("warnings")
    columns = fixed.metrics.columns.drop(["time_s", "workers_waiting"], errors="ignore")
    columns = [name for name in columns if not name.endswith(("_per_s", "_share"))]
    found, right = (run.metrics[columns].drop(index=3) for run in (elastic, fixed))  # the stop
    pandas.testing.assert_frame_equal(found, right, check_exact=True)


@pytest.mark.nightly
def test_an_elastic_run_whose_workers_change_keeps_the_plan_of_the_first(cluster, tmp_path):
    """The milestones count the steps of two workers, and the rate is 0.1 for each worker."""
    schedule = {"name": "step", "milestones": [3, 6, 10], "gamma": 0.5}
    config = CONFIG | ELASTIC | {"epochs": 1, "lr_schedule": schedule, "on_worker_failure": "stop"}
    for workers, stop in (2, 4), (1, 10), (3, None):
        keys = fitting(workers, min=1, max=8)
        result = decentral.run(config, out=tmp_path, auto_resume=True, watcher=Diary(stop), **keys)
    assert [*result.metrics.workers] == [2] * 4 + [1] * 6 + [3] * 4
    of_two = [0.2, 0.2, 0.2, 0.1]  # at the planned steps 0 to 3
    of_one = [0.05] * 4 + [0.025] * 2  # twice each at 4, 5 and 6
    of_three = [0.075] * 2 + [0.0375] * 2  # at 7, 8, 10 and 11
    assert [*result.metrics.lr] == pytest.approx([*of_two, *of_one, *of_three])
    assert result.summary["passes"] == 52 / SAMPLES


@pytest.mark.nightly
def test_an_elastic_run_on_a_busy_cluster_is_planned_for_the_free_resources(cluster):
    keys = fitting(2, min=1, max=8)
    taken = ray.util.placement_group([{"CPU": keys["ray"]["cpus_per_worker"]}])
    assert taken.wait(60)
    try:
        result = decentral.run(CONFIG | keys, epochs=1)
    finally:
        ray.util.remove_placement_group(taken)
    assert [*result.metrics.workers] == [1] * 24
    assert [*result.metrics.lr] == pytest.approx([*cosine(np.arange(24), 24)])


@pytest.mark.nightly
def test_a_failure_within_the_last_segment_postpones_the_end(cluster):
    config = CONFIG | {"workers": 2, "record": {"every": 100, "evaluate_every": "epoch"}}
    with running(config) as run:
        run.until(24)
        run.kill(1)
        while not run.coordinator.is_last_step:
            run.until(run.coordinator.step + 1)
        weight = run.coordinator.average_model().weight.item()
    (failure,) = run.coordinator.failures
    step = failure.step
    assert [record["step"] for record in run.records] == [12, 24, step + 2 * (36 - step)]
    sim = decentral.run(config, faults=[fault("kill", 1, step)])
    assert math.isclose(weight, sim.model.weight.item())
