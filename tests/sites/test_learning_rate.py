"""A site's learning rate depends on the progress of the run, whatever happened before."""

import copy
import warnings

import pytest
import torch
from torch.optim import lr_scheduler as lrs

from decentral.wrapper.site.schedule import Follower

TOTAL = 450
PATH = [310, 311, 305, 449, 0, 1, 199, 200, 40, 401, 400]  # estimates, rollbacks and jumps


def sequential(optimizer):
    parts = [lrs.LinearLR(optimizer, 0.1, total_iters=50), lrs.CosineAnnealingLR(optimizer, 400)]
    return lrs.SequentialLR(optimizer, parts, [50])


def two(optimizer):
    return [lrs.ConstantLR(optimizer, 0.5, 100), lrs.ExponentialLR(optimizer, 0.99)]


SCHEDULERS = {
    "cosine": lambda o: [lrs.CosineAnnealingLR(o, TOTAL)],
    "warm restarts": lambda o: [lrs.CosineAnnealingWarmRestarts(o, 30, 2)],
    "linear": lambda o: [lrs.LinearLR(o, 0.1, total_iters=350)],
    "step": lambda o: [lrs.StepLR(o, 100)],
    "multistep": lambda o: [lrs.MultiStepLR(o, [0, 100, 308])],
    "polynomial": lambda o: [lrs.PolynomialLR(o, 400, 2)],
    "multiplicative": lambda o: [lrs.MultiplicativeLR(o, lambda step: 0.99)],
    "lambda": lambda o: [lrs.LambdaLR(o, lambda step: 1 - step / TOTAL)],
    "one cycle": lambda o: [lrs.OneCycleLR(o, 0.5, TOTAL)],
    "cyclic": lambda o: [lrs.CyclicLR(o, 0.01, 0.2, 70)],
    "sequential": lambda o: [sequential(o)],
    "chained": lambda o: [lrs.ChainedScheduler(two(o))],
    "two of one optimizer": two,
}


def new_optimizer(rate=float):
    groups = [{"params": [torch.zeros(1)], "lr": rate(lr)} for lr in (0.1, 0.03)]
    return torch.optim.SGD(groups, momentum=0.5)


def options(optimizer):
    return [float(group[key]) for group in optimizer.param_groups for key in ("lr", "momentum")]


def step_by_hand(optimizer, schedulers, steps):
    """Return the options before each step."""
    found = []
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", r".*`optimizer\.step\(\)`")
        for _ in range(steps):
            found.append(options(optimizer))
            for scheduler in schedulers:
                scheduler.step()
    return found


@pytest.mark.parametrize("loop", ["plain", "steps the scheduler", "sets the rate"])
@pytest.mark.parametrize("loaded", ["", "optimizer", "scheduler", "optimizer and scheduler"])
@pytest.mark.parametrize("make", SCHEDULERS.values(), ids=SCHEDULERS)
def test_the_rate_is_that_of_a_plain_loop_at_the_same_step(make, loaded, loop):
    plain, old, optimizer = new_optimizer(), new_optimizer(), new_optimizer()
    expected = step_by_hand(plain, make(plain), TOTAL)
    step_by_hand(old, saved := make(old), 320)
    if "optimizer" in loaded:
        optimizer.load_state_dict(old.state_dict())
    schedulers = make(optimizer)
    if "scheduler" in loaded:
        for scheduler, each in zip(schedulers, saved, strict=True):
            scheduler.load_state_dict(copy.deepcopy(each.state_dict()))
    [follower] = Follower.of_each_optimizer(schedulers, [])
    for step in PATH:
        follower.move(step, step / TOTAL)
        assert options(optimizer) == pytest.approx(expected[step], rel=1e-12), step
        if loop == "steps the scheduler":  # as the Trainer of transformers does
            step_by_hand(optimizer, schedulers, 1)
        elif loop == "sets the rate":
            optimizer.param_groups[0]["lr"] = 7.0


@pytest.mark.parametrize("rate", [float, torch.tensor])
def test_a_function_applies_to_the_initial_rate_also_after_a_restart(rate):
    optimizer = new_optimizer(rate)
    for share in (0.5, 0.75, 0.25):
        saved, optimizer = copy.deepcopy(optimizer.state_dict()), new_optimizer(rate)
        optimizer.load_state_dict(saved)
        follower = Follower(lambda done: 1 - done, optimizer.param_groups)
        follower.move(0, 0.9)
        follower.move(0, share)
        assert options(optimizer)[0] == pytest.approx(0.1 * (1 - share))


def test_a_scheduler_with_its_own_counter_follows_and_warns_if_it_was_loaded(caplog):
    class Counting(lrs.LRScheduler):
        calls = 0

        def step(self):
            self.calls += 1
            self.last_epoch += 1
            self.optimizer.param_groups[0]["lr"] = 1 / self.calls

    scheduler = Counting(optimizer := new_optimizer())
    follower = Follower(scheduler, [])
    for step in PATH:
        follower.move(step, 0.0)
        assert options(optimizer)[0] == 1 / (step + 1)
    assert not caplog.text
    Follower(scheduler, [])
    assert "Counting has its own step method and is already at step 400" in caplog.text
