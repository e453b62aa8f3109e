"""The state machine of sites, under random schedules of kills, delays and failed requests."""

import math
import random
from collections import Counter

import pytest
import torch

from decentral import Bucket
from decentral.wrapper.site.schedule import Follower
from tests.helpers.site_schedules import SIZE, World

TOTAL = 150  # steps of a run with a learning rate schedule


def play(seed):
    draws = random.Random(seed)
    over = Bucket(
        "",
        quorum=draws.choice([1, 1, 1, 2]),
        grace_s=draws.choice([None, None, 0, 2]),
        patience_s=40,
        delay=draws.choice([None, None, 0, 2]),
    )
    if over.quorum > 1:  # a site that must wait for one that is dead does so for ever
        over = Bucket("", 2, over.grace_s, 40)
    places = draws.choice([(0, SIZE), (0, SIZE), (0, 2, SIZE)])
    is_long = seed % 25 == 0  # so that models are saved, and old files removed
    world = World(
        over,
        period=draws.choice([2, 4]),
        places=places,
        outer=draws.choice(["plain", "diloco"]),
        seed=seed,
        piece=draws.choice([3, 100]),
        spread=draws.choice([0.0, 0.5]),
        leaves_out_outliers=False,
    )
    rate = draws.choice([0.0, 0.03, 0.1])

    def fault(kind, name):
        if draws.random() < rate:
            return draws.choices(["fails", "lost", "race", "kill"], [8, 8, 16, 1])[0]
        return None

    for _ in range(draws.choice([2, 3, 3, 5])):
        link_s, steps = draws.choice([0.2, 0.5, 1.5]), draws.randrange(1, 90 if is_long else 9)
        start_s, step_s = draws.choice([0, 0, 9]), draws.choice([3.0, 5.0, 11.0])
        process = world.start(steps, start_s, step_s=step_s, link_s=link_s)
        process.store.fault = fault
    world.go(draws.uniform(0, 40))
    draws.choice(world.processes).asleep_until = world.now + draws.choice([0, 20, 250 * is_long])
    world.go().check()
    return world


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [300, pytest.param(1000, marks=pytest.mark.nightly)])
def test_all_sites_agree_and_no_work_counts_twice_or_is_lost_without_a_word(seeds):
    seen = Counter()
    for seed in range(seeds):
        try:
            world = play(seed)
        except AssertionError as error:
            raise AssertionError(f"with the seed {seed}: {error}") from error
        seen.update({process.status for process in world.processes})
        seen["merged"] += any(closed.mergers for closed in world.rounds())
        seen["jumped"] += any("given up" in text for p in world.processes for text in p.said)
        seen["thinned"] += len(world.rounds()) > 20
    assert all(seen[what] for what in ("ended", "killed", "failed", "merged", "jumped", "thinned"))


def follow_a_cosine(process, seen, saved=None):
    """Check the learning rate before each step of the process. Return its optimizer."""
    world, optimizer = process.world, torch.optim.SGD([torch.zeros(1)], lr=0.1)
    if saved is not None:
        optimizer.load_state_dict(saved)
    follower = Follower(torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, TOTAL), [])
    estimates = [0]

    def check():
        site = process.site
        step = min(int(site.trained()[0]), TOTAL)
        follower.move(step, step / TOTAL)
        expected = 0.05 * (1 + math.cos(math.pi * step / TOTAL))
        assert optimizer.param_groups[0]["lr"] == pytest.approx(expected, abs=1e-12)
        closed = [rounds.now.head.steps for rounds in site.rounds]
        most_open = len(world.processes) * (site.open_steps + world.plan.period)
        assert min(closed) <= step <= max(closed) + most_open, "the estimate is near the rounds"
        seen["went back"] += step < estimates[-1]
        seen["restarted"] += saved is not None and step > 0
        estimates.append(step)

    process.before_step = check
    return optimizer


def play_with_a_schedule(seed, seen):
    draws = random.Random(seed)
    over = Bucket("", grace_s=draws.choice([None, None, 0]), delay=draws.choice([None, None, 0]))
    places = draws.choice([(0, SIZE), (0, SIZE), (0, 2, SIZE)])
    world = World(over, 4, places, seed=seed, total_steps=TOTAL, leaves_out_outliers=False)

    def start(saved=None):
        process = world.start(10**6, step_s=draws.choice([0.5, 1.0, 3.0]), link_s=0.05)
        return process, follow_a_cosine(process, seen, saved)

    sites = [start() for _ in range(draws.choice([2, 3]))]
    for _ in range(4):
        world.go(world.now + draws.uniform(3, 15))
        event, number = draws.choice(["pause", "restart", "rollback"]), draws.randrange(len(sites))
        process, optimizer = sites[number]
        if event == "restart":
            process.status = "killed"
            sites[number] = start(optimizer.state_dict())
        else:
            process.asleep_until = world.now + draws.choice([0, 9, 60])
        if event == "rollback":
            world.roll_back()
    world.go().check()
    seen["jumped"] += any("far behind" in text for p in world.processes for text in p.said)


@pytest.mark.slow
@pytest.mark.nightly
def test_the_learning_rate_follows_the_run_through_pauses_restarts_and_rollbacks():
    seen = Counter()
    for seed in range(30):
        try:
            play_with_a_schedule(seed, seen)
        except AssertionError as error:
            raise AssertionError(f"with the seed {seed}: {error}") from error
    assert all(seen[what] for what in ("went back", "restarted", "jumped"))
