"""Schedules that count epochs, and what a run says about its schedule before it starts."""

import pytest
import torch

import decentral
from decentral import UserError
from decentral.analysis.sweeps.spec import read_sweep
from decentral.config.reading import load
from decentral.engines.experiment import build
from decentral.training.optim import lr_schedules
from decentral.training.optim.lr_schedules import check_schedule
from decentral.training.optim.schedule_preview import preview
from tests.helpers.runs import Diary

pytestmark = pytest.mark.slow


def task(workers, seed):
    data = torch.randn(60, 2), torch.randn(60, 1)
    return decentral.Task(torch.nn.Linear(2, 1), torch.nn.functional.mse_loss, data)


CONFIG = {
    "workers": 3,
    "epochs": 6,  # of 5 steps
    "task": {"name": task, "batch_size": 4},
    "optimizer": {"name": "sgd", "lr": 0.1},
    "lr_schedule": {"name": "step", "interval": "epoch", "warmup": 1, "milestones": [2, 4]},
    "algorithm": "parallel_sgd",
    "network": {"compute_ms": 1},
    "record": {"every": 1},
}


def expected_rates(epoch):
    warmup = [0.1 * (k + 1) / epoch for k in range(epoch)]
    return pytest.approx(warmup + [0.1] * 2 * epoch + [0.01] * 2 * epoch + [0.001] * epoch)


@pytest.mark.parametrize(("workers", "epoch"), [(3, 5), (7, 3)])
def test_one_schedule_suits_any_number_of_workers(workers, epoch):
    result = decentral.run(CONFIG, workers=workers, watcher=(diary := Diary()))
    assert [*result.metrics.lr] == expected_rates(epoch)
    assert "0.1 after epoch 1, 0.01 after epoch 3, 0.001 after epoch 5" in "".join(diary.said)
    assert "warnings" not in result.summary


def test_an_incomplete_last_epoch_has_its_own_rate():
    schedule = {"name": "linear_to_zero", "interval": "epoch"}
    rates = decentral.run(CONFIG, epochs=2.4, lr_schedule=schedule).metrics.lr
    assert [*rates] == pytest.approx([0.1] * 5 + [0.2 / 3] * 5 + [0.1 / 3] * 2)


def test_a_sweep_stretches_the_epochs():
    points = read_sweep(CONFIG | {"compare": {"one_machine": [1, 2]}}).points
    for point, epoch in zip(points, (5, 5, 10), strict=True):
        made = build(point.config)
        rates = check_schedule(made.make_scheduler, made.make_optimizer, point.config.steps)
        assert rates == expected_rates(epoch)


@pytest.mark.parametrize("options", [{"warmup_ratio": 0.1}, {"warmup": 1, "T_max": 5}])
def test_a_resume_within_an_epoch_follows_the_longer_run(tmp_path, options):
    cosine = {"name": "cosine", "interval": "epoch"}
    decentral.run(CONFIG, lr_schedule=cosine | options, out=tmp_path, watcher=Diary(stop_at=13))
    with pytest.raises(UserError, match="must stay 5"):
        decentral.resume(tmp_path, epochs=11, steps_per_epoch=4)
    whole = decentral.run(CONFIG, epochs=11, lr_schedule=cosine | {"warmup": 1}).metrics.lr
    assert [*decentral.resume(tmp_path, epochs=11).metrics.lr[13:]] == pytest.approx([*whole[13:]])


@pytest.mark.parametrize(
    ("schedule", "warning"),
    [
        ({"name": "every", "step_size": 2}, "stays below 1e-06"),
        ({"name": "polynomial"}, None),
        ({"name": "polynomial", "total_iters": 5}, "falls to 0;"),
        ({"name": "step", "milestones": [1, 2]}, "stays below 0.002"),
        ({"name": "step", "milestones": [24, 25], "warmup": 5}, "never drops at [25]"),
        ({"name": "cosine", "T_max": 6}, "rises again"),
        ({"name": "linear", "warmup": 3, "start_factor": 1.0, "end_factor": 0.5}, None),
        ({"name": "every", "step_size": 2, "interval": "epoch"}, None),
        ({"name": "one_cycle"}, None),
    ],
)
def test_a_schedule_that_does_not_fit_the_run_causes_a_warning(schedule, warning, said):
    made = build(load(CONFIG, {"lr_schedule": {"interval": "step"} | schedule}))
    preview(made.config, made.make_scheduler, made.make_optimizer)
    _, *warnings = said
    assert [warning in line for line in warnings] == ([True] if warning else [])


@pytest.mark.parametrize(("options", "peak"), [({"max_lr": 0.3}, 0.3), ({}, 0.2)])
def test_one_cycle_takes_an_optimizer_that_rescales_its_rate(small, options, peak):
    optimizer = {"name": "tests.helpers.own_optimizers:Rescaling", "lr": 0.1}
    schedule = {"name": "one_cycle", "cycle_momentum": False, **options}
    keys = {"optimizer": optimizer, "lr_schedule": schedule, "record.every": 1}
    result = decentral.run(small, **keys)
    assert result.metrics.lr.max() == pytest.approx(peak)


def test_one_cycle_is_refused_if_it_cannot_cycle_the_momentum_of_two_optimizers():
    def layers(workers, seed):
        model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
        return decentral.Task(model, torch.nn.MSELoss(), (torch.randn(60, 2),) * 2)

    two = {"matrices": {"name": "muon", "lr": 0.02}, "others": {"name": "adamw", "lr": 0.01}}
    config = CONFIG | {"optimizer": two, "lr_schedule": "one_cycle"}
    with pytest.raises(UserError, match=r"lr_schedule: .*cycle_momentum"):
        decentral.run(config, **{"task.name": layers})


def test_an_optimizer_with_little_noise_runs_with_a_warning(small):
    noisy = {"name": "tests.helpers.own_optimizers:SlightlyNoisy", "lr": 0.1}
    first, second = (decentral.run(small, optimizer=noisy) for _ in range(2))
    assert "adds noise" in str(first.summary["warnings"])
    torch.testing.assert_close(
        first.model.state_dict(), second.model.state_dict(), atol=1e-3, rtol=0
    )


@pytest.mark.parametrize("length", [{"total_steps": 12}, {"epochs": 3, "steps_per_epoch": 4}])
def test_a_run_that_outlasts_a_long_cycle_keeps_its_last_rate(small, tmp_path, monkeypatch, length):
    monkeypatch.setattr(lr_schedules, "MAX_CHECKED_STEPS", 10)
    config = small | {"lr_schedule": {"name": "one_cycle", "max_lr": 0.1, "warmup": 2, **length}}
    keys = {"record.every": 1}
    rates = [*decentral.run(config, **keys).metrics.lr]
    assert rates[:14] == [*decentral.run(config, steps=14, **keys).metrics.lr]
    assert rates[15:] == [rates[13]] * 5

    stop = [lambda progress: progress.stop() if progress.step == 6 else None]
    decentral.run(config, out=tmp_path, callbacks=stop)
    assert decentral.resume(tmp_path).summary["status"] == "done"


def test_an_own_schedule_that_fails_late_is_refused(small, monkeypatch):
    def from_table(optimizer):
        return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: ([1.0] * 15)[step])

    monkeypatch.setattr(lr_schedules, "MAX_CHECKED_STEPS", 10)
    with pytest.raises(UserError, match="after step 15: list index"):
        decentral.run(small, lr_schedule={"name": from_table})


def test_a_milestone_between_two_steps_is_refused(small):
    with pytest.raises(UserError, match="milestones: must be whole numbers"):
        decentral.run(small, lr_schedule={"name": "step", "milestones": [5.0, 7.5]})
    decentral.run(small, lr_schedule={"name": "step", "milestones": [5.0, 7]})


def test_one_cycle_has_a_peak_for_each_group():
    def peaks(**options):
        keys = {"optimizer.param_groups": [{"params": "weight", "lr": 0.5}]}
        made = build(load(CONFIG, keys | {"lr_schedule": {"name": "one_cycle", **options}}))
        made.make_scheduler(optimizer := made.make_optimizer([torch.zeros(3)]))
        return {len(group["params"][0]): group["max_lr"] for group in optimizer.param_groups}

    assert (peaks(), peaks(max_lr=[0.3, 0.2])) == ({1: 0.1, 2: 0.5}, {1: 0.3, 2: 0.2})
    with pytest.raises(UserError, match="one value for each"):
        peaks(max_lr=0.3)
