"""Warm-up-stable-decay, a user's own schedule, and warnings about torch's defaults."""

import math

import pytest
import torch
from torch.optim import lr_scheduler

import decentral
from decentral import UserError
from decentral.analysis.sweeps.spec import read_sweep
from decentral.training.optim.lr_schedules import check_schedule, lr_schedule, stretch_options


def sgd(parameters):
    return torch.optim.SGD(parameters, 1.0)


def rates(name, steps, **options):
    return check_schedule(lr_schedule(name, options, steps), sgd, steps)


def inverse_root(optimizer, shift: int = 1):
    return lr_scheduler.LambdaLR(optimizer, lambda k: 1 / math.sqrt(k + shift))


def two_phases(optimizer, steps):
    """Its state has nested schedulers, and the second phase derives each rate from the last."""
    first, second = lr_scheduler.LinearLR(optimizer), lr_scheduler.ExponentialLR(optimizer, 0.9)
    return lr_scheduler.SequentialLR(optimizer, [first, second], [steps // 4])


def test_wsd_warms_up_holds_the_rate_and_decays():
    expected = [0.5, 1, 1, 1, 1, 1, 1, 0.8, 0.6, 0.4]
    found = rates("wsd", 10, warmup=2, decay_ratio=0.5, min_lr_ratio=0.2)
    assert found == pytest.approx(expected, rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("decay_type", ["linear", "cosine", "1-sqrt"])
def test_wsd_equals_that_of_transformers(decay_type):
    transformers = pytest.importorskip("transformers")
    options = {"decay_type": decay_type, "min_lr_ratio": 0.1}

    def make(optimizer):
        return transformers.get_wsd_schedule(optimizer, 0, 8, num_training_steps=40, **options)

    assert rates("wsd", 40, **options) == pytest.approx(check_schedule(make, sgd, 40), rel=1e-12)


def test_an_own_schedule_takes_options_and_follows_a_warm_up():
    found = rates(f"{__name__}:inverse_root", 5, warmup=2, shift=4)
    assert found == pytest.approx([0.25, 0.5, 0.5, 5**-0.5, 6**-0.5], rel=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("step", [1, 7, 14])
def test_a_resumed_run_continues_an_own_schedule(small, tmp_path, step):
    small |= {"steps": 20, "lr_schedule": {"name": two_phases, "warmup": 3}, "record": {"every": 1}}
    whole = decentral.run(small)
    stop = [lambda progress: progress.stop() if progress.step == step else None]
    decentral.run(small, out=tmp_path / "run", callbacks=stop)
    resumed = decentral.resume(tmp_path / "run")
    assert whole.metrics.lr.nunique() > 15
    assert resumed.metrics[["lr", "loss"]].equals(whole.metrics[["lr", "loss"]])


def test_a_race_stretches_an_own_schedule_that_does_not_know_the_length(small):
    name = f"{__name__}:inverse_root"
    stretched = rates(name, 30, **stretch_options(name, {}, 10, 30))
    assert (stretched[0], stretched[-1]) == (1, rates(name, 10)[-1])
    assert stretch_options(f"{__name__}:two_phases", {}, 10, 30) == {}
    race = {key: value for key, value in small.items() if key not in ("steps", "seed")}
    race |= {"lr_schedule": name, "compare": {"budget": {"seconds": 1}}}
    with pytest.raises(UserError, match="depends on the length of the run; set steps"):
        read_sweep(race)


@pytest.mark.parametrize(
    ("schedule", "message"),
    [
        (lambda step: 0.5, "must return a scheduler"),
        (lambda step: 1 / (step + 1), "fails: TypeError"),
        (lr_scheduler.StepLR(sgd([torch.zeros(1)]), 1), "must be a function that takes the optim"),
        (lambda optimizer: lr_scheduler.ReduceLROnPlateau(optimizer), "set plateau instead"),
        ({"name": inverse_root, "shif": 2}, "did you mean 'shift'"),
    ],
)
def test_what_is_no_schedule_is_refused(small, schedule, message):
    with pytest.raises(UserError, match=message):
        decentral.run(small, lr_schedule=schedule)


def ramp(optimizer, warmup=2):
    return lr_scheduler.LambdaLR(optimizer, lambda k: min(1, k / warmup))


def ramp_by_ratio(optimizer, steps, warmup_ratio):
    return ramp(optimizer, steps * warmup_ratio)


def test_an_own_schedule_gets_the_warmup_that_it_takes():
    expected = [0, 0.25, 0.5, 0.75, 1, 1, 1, 1]
    assert rates(f"{__name__}:ramp", 8, warmup=4) == expected
    assert rates(f"{__name__}:ramp_by_ratio", 8, warmup_ratio=0.5) == expected
    assert stretch_options(f"{__name__}:ramp", {"warmup": 4}, 8, 16) == {"stretched_from": 8}


def test_an_own_warmup_resumes_also_from_the_state_of_0_8():
    make, state = lr_schedule(f"{__name__}:ramp", {"warmup": 4}, 8), {"finished": 3}
    for stored in state | {"schedule": {"last_epoch": 0}}, state:
        schedule = make(optimizer := sgd([torch.zeros(1)]))
        schedule.load_state_dict(stored)
        assert (optimizer.param_groups[0]["lr"], schedule.state_dict()) == (0.75, state)


@pytest.mark.slow
def test_a_warm_up_to_the_rate_zero_is_refused(small):
    with pytest.raises(UserError, match="0 during the whole warm-up"):
        decentral.run(small, steps=10, lr_schedule={"name": ramp, "warmup_ratio": 0.3})


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sgd", "lamb"])
def test_each_group_gets_its_function_in_the_order_of_the_config(small, name):
    def freeze_second(optimizer):
        return lr_scheduler.LambdaLR(optimizer, [lambda k: 1, lambda k: 0, lambda k: 1])

    model = torch.nn.Sequential(*(torch.nn.Linear(2, 2) for _ in range(3)))
    task = decentral.Task(model, torch.nn.functional.mse_loss, tuple(torch.randn(2, 40, 2)))
    groups = {"slow": {"params": ["2"], "lr": 0.01}, "fast": {"params": ["0"], "lr": 0.2}}
    optimizer = {"name": name, "lr": 0.1, "param_groups": groups}
    trained = decentral.run(small, task=task, optimizer=optimizer, lr_schedule=freeze_second).model
    pairs = zip(trained.float(), model, strict=True)
    assert [a.weight.allclose(b.weight) for a, b in pairs] == [False, False, True]
