"""Laws that hold for every valid config, and need no reference result.

LAWS_SEEDS=1000:1500 pytest tests/test_laws.py -m "" checks other seeds.
"""

import math
import os
import random
import re
from contextlib import suppress

import pandas
import pytest
import torch

import decentral
from tests.helpers.random_configs import draw, tiny
from tests.helpers.runs import Diary

SEEDS = range(*map(int, os.environ.get("LAWS_SEEDS", "0:300").split(":")))
# Methods with options that few random configs have.
SENDING = "gossip_pga bits", "gossip_pga overlap", "gossip_pga bits overlap", "local_sgd overlap"
TOTALS = ("bytes_sent", "sim_time_s", "communication_rounds")


def run(config, changes=(), out=None, stop_at=None):
    return decentral.run(config, out=out, watcher=Diary(stop_at), **dict(changes))


def assert_same(found, expected, columns=TOTALS):
    models = (result.model.state_dict() for result in (found, expected))
    torch.testing.assert_close(*models, rtol=0, atol=0, equal_nan=True)
    ours, theirs = ({c: r.summary["final"].get(c) for c in columns} for r in (found, expected))
    assert ours == pytest.approx(theirs, rel=1e-9, nan_ok=True)


def task_of(config):
    return tiny(1, config.get("seed", 0), config["task"].get("layer", "none"))


def distance_moved(config, result):
    pairs = zip(result.model.parameters(), task_of(config).model.parameters(), strict=True)
    return max((now - first.to(now)).abs().max().item() for now, first in pairs)


def a_resumed_run_is_the_uninterrupted_one(config, whole, step, folder):
    """It also starts from the stored config, which must repeat the run."""
    run(whole.directory / "config.yaml", {"checkpoint.every": step}, folder, stop_at=step)
    resumed = decentral.resume(folder, watcher=Diary(), checkpoint=None)
    assert_same(resumed, whole, (*TOTALS, "loss", "consensus_distance", "lr", "eval_loss"))
    assert [*resumed.metrics.step] == [*whole.metrics.step]
    ours, theirs = (run.metrics.filter(like="_before_average") for run in (resumed, whole))
    pandas.testing.assert_frame_equal(ours, theirs, rtol=1e-9)
    assert resumed.summary.get("best") == whole.summary.get("best")


def observing_changes_nothing(config, whole, step, folder):
    more = {"record": {"every": 1, "evaluate_every": 11, "timeline": 9}}
    more["record"]["batch_size"] = whole.config.record.batch_size  # it limits a recalibration
    more |= {"diagnostics": {"every": 13, "drift": True, "gradient_norms": {"batches": 2}}}
    try:
        observed = run(config, more)
    except decentral.UserError:
        observed = run(config, more | {"diagnostics": None})
    assert_same(observed, whole)


def only_the_learning_rate_moves_the_model(config, whole, step, folder):
    # With a bucket, the model stays as it was if no round closes.
    lacks_all_steps = r"lacks (\d+) of the workers' \1 steps"
    if not re.search(lacks_all_steps, " ".join(whole.summary.get("warnings", ()))):
        assert distance_moved(config, whole) > 0
    # These move or round the parameters by themselves.
    moves = "cbo", "max_lr", "bfloat16", "'wire'", "'outer'", "rprop", "*.bias"
    if not any(word in str(config) for word in moves):
        with suppress(decentral.UserError):
            assert distance_moved(config, run(config, {"optimizer.lr": 1e-12})) < 1e-4


def a_slower_network_changes_only_the_time(config, whole, step, folder):
    if "communication_rounds" in whole.metrics:  # otherwise the clock orders the steps
        slow = run(config, {"network.bandwidth_gbps": 1e-4})
        assert_same(slow, whole, ("bytes_sent", "loss", "consensus_distance"))
        final = slow.summary["final"]
        assert final["sim_time_s"] >= whole.summary["final"]["sim_time_s"] * 0.999
        carried = final["sim_time_s"] * whole.config.workers * 1e5 / 8
        assert final["bytes_sent"] < 1.2 * carried or whole.config.network.nodes  # some in flight


def the_saved_model_has_the_reported_loss(config, whole, step, folder):
    task = task_of(config)
    x, y = task.test[:]
    is_rounded = whole.config.dtype == "bfloat16" or "'base'" in str(config)
    losses = whole.metrics.set_index("step").eval_loss
    last = whole.summary["final"]["step"]
    assert last == whole.config.steps or "epochs" in config  # absent workers lengthen an epoch
    steps = {"model.pt": last}
    steps |= {"best_model.pt": whole.summary["best"]["step"]} if whole.best_model else {}
    for file, step in steps.items():
        task.model.double().eval().load_state_dict(torch.load(whole.directory / file))
        expected = task.loss(task.model(x.double()), y).item()
        assert losses[step] == pytest.approx(expected, rel=0.03 if is_rounded else 1e-4)


def totals_never_fall(config, whole, step, folder):
    assert all(whole.metrics[c].is_monotonic_increasing for c in TOTALS if c in whole.metrics)
    assert all(map(math.isfinite, [*whole.metrics.loss, *whole.metrics.consensus_distance]))


LAWS = (
    totals_never_fall,
    the_saved_model_has_the_reported_loss,
    a_resumed_run_is_the_uninterrupted_one,
    observing_changes_nothing,
    only_the_learning_rate_moves_the_model,
    a_slower_network_changes_only_the_time,
)


@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.nightly_except(*map(str, SEEDS[:8]))
def test_a_random_config_keeps_all_laws(seed, tmp_path):
    check_laws(draw(seed), seed, tmp_path)


@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS[:8])
@pytest.mark.parametrize("case", SENDING)
@pytest.mark.nightly_except(*(f"{case}-{seed}" for case in SENDING for seed in SEEDS[:2]))
def test_a_random_config_with_bits_or_overlap_keeps_all_laws(case, seed, tmp_path):
    method, *options = case.split()
    config = draw(f"{case} {seed}", (2, 3, 4, 5, 8), [method], options)
    assert all(config["algorithm"][option] for option in options)
    check_laws(config, seed, tmp_path)


def check_laws(config, seed, tmp_path):
    print(config)
    try:
        whole = run(config, out=tmp_path / "whole")
    except decentral.WorkerError as error:
        if "are left" not in str(error):
            raise
        pytest.skip("not applicable: the drawn faults leave too few workers")
    for law in LAWS:
        law(config, whole, random.Random(seed).randrange(1, whole.config.steps), tmp_path / "other")


WARM_UP = {"name": "cosine", "warmup": 4}
RARE = {
    "a scalar in the optimizer's state": {"optimizer.name": "nadam", "dtype": "bfloat16"},
    "a schedule that starts after the resume": {"pace": "by_speed", "lr_schedule": WARM_UP},
    "a norm test in a step without a gradient": {
        "algorithm": {"name": "dpa_1g", "steps": 24, "pause": 2},
        "optimizer.name": "sgd",
        "gradient.accumulate": 2,
        "norm_test": {"tolerance": 0.3, "max_accumulate": 5, "every": 3},
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("name", RARE)
def test_a_rarely_drawn_config_resumes_exactly(name, tmp_path):
    config = {"workers": 3, "steps": 24, "task": "tests.helpers.random_configs:tiny"}
    config |= {"optimizer": {"name": "adam", "lr": 0.01}, "network": {"compute_ms": 1}}
    config |= {"algorithm": {"name": "local_sgd", "period": 4}, "topology": "ring"}
    whole = run(config, RARE[name], tmp_path / "whole")
    a_resumed_run_is_the_uninterrupted_one(config, whole, 2, tmp_path / "other")
