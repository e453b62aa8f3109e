"""Laws that hold for every valid config, and need no reference result.

A law is left out only for the configs that its condition in LAWS excludes. Any error fails a test.

LAWS_SEEDS=1000:1500 pytest tests/test_laws.py -m "" checks other seeds.
"""

import math
import os
import random
from functools import cache

import pandas
import pytest
import torch

import decentral
from decentral.algorithms.selection import choose_algorithm
from decentral.config.reading import load, override
from decentral.engines.experiment import build
from tests.helpers.pretended_gpu import needs_compiler, run_on_gpu
from tests.helpers.random_configs import draw, tiny
from tests.helpers.runs import Diary, saved

DEFAULT_SEEDS = range(300)
SEEDS = DEFAULT_SEEDS
if "LAWS_SEEDS" in os.environ:
    SEEDS = range(*map(int, os.environ["LAWS_SEEDS"].split(":")))
CI_SEEDS = 4  # the number of seeds that are not nightly
GPU_SEEDS = 20  # the number of seeds that also run on the pretended GPU
# Evaluations in small batches would take minutes there.
ON_GPU = {"sim.device": "cuda", "record.batch_size": None}
# Methods with options that few random configs have.
SENDING = "gossip_pga bits", "gossip_pga overlap", "gossip_pga bits overlap", "local_sgd overlap"
RECIPES = "gossip_pga ddp_recipe", "gossip_aga ddp_recipe bits", "local_sgd ddp_recipe overlap"


def run(config, changes=(), out=None, stop_at=None):
    return decentral.run(config, out=out, watcher=Diary(stop_at), **dict(changes))


def has_common_steps(config):
    """Return whether all workers step together. Otherwise the clock orders their steps."""
    return config.get("over") is None and not choose_algorithm(load(config)).rule.asynchronous


def totals_of(config):
    """Return the columns that count from the start of the run."""
    if has_common_steps(config):
        return "bytes_sent", "sim_time_s", "communication_rounds"
    return "bytes_sent", "sim_time_s"


def assert_same(found, expected, columns):
    models = (result.model.state_dict() for result in (found, expected))
    torch.testing.assert_close(*models, rtol=0, atol=0, equal_nan=True)
    if expected.ema_model is not None:
        models = (result.ema_model.state_dict() for result in (found, expected))
        torch.testing.assert_close(*models, rtol=0, atol=0, equal_nan=True)
    ours, theirs = ({c: r.summary["final"][c] for c in columns} for r in (found, expected))
    assert ours == pytest.approx(theirs, rel=1e-9, nan_ok=True)


def task_of(config):
    return tiny(1, config.get("seed", 0), config["task"].get("layer", "none"))


def distance_moved(config, result):
    pairs = zip(result.model.parameters(), task_of(config).model.parameters(), strict=True)
    return max((now - first.to(now)).abs().max().item() for now, first in pairs)


def a_resumed_run_is_the_uninterrupted_one(config, whole, step, folder):
    """It also starts from the stored config, which must repeat the run."""
    stored = whole.directory / "config.yaml"
    stopped = run(stored, {"checkpoint.every": step}, folder, stop_at=step)
    assert stopped.summary["status"] == "stopped"
    assert saved(folder) == [f"step-{step:08}"]
    resumed = decentral.resume(folder, watcher=Diary(), checkpoint=None)
    columns = *totals_of(config), "loss", "consensus_distance", "lr", "eval_loss"
    assert_same(resumed, whole, columns)
    assert [*resumed.metrics.step] == [*whole.metrics.step]
    ours, theirs = (run.metrics.filter(like="_before_average") for run in (resumed, whole))
    assert not theirs.empty
    pandas.testing.assert_frame_equal(ours, theirs, rtol=1e-9)
    assert resumed.summary.get("best") == whole.summary.get("best")


def observing_changes_nothing(config, whole, step, folder):
    more = {"record": {"every": 1, "evaluate_every": 11, "timeline": 9}}
    more["record"]["batch_size"] = whole.config.record.batch_size  # it limits a recalibration
    more |= {"diagnostics": {"every": 13, "drift": True, "gradient_norms": {"batches": 2}}}
    observed = run(config, more)
    last = whole.summary["final"]["step"]
    assert [*observed.metrics.step] == [*range(1, last + 1)]
    assert_same(observed, whole, totals_of(config))


def training_moves_the_model(config, whole, step, folder):
    assert distance_moved(config, whole) > 0


def only_the_learning_rate_moves_the_model(config, whole, step, folder):
    changes = {"optimizer.lr": 1e-12}
    if groups := config["optimizer"].get("param_groups"):
        changes["optimizer.param_groups"] = [
            group | {"lr": 1e-12} if "lr" in group else group for group in groups
        ]
    assert distance_moved(config, run(config, changes)) < 1e-4


def steps_are_proportional_to_the_learning_rate(config):
    """Return False if something else than the optimizer's `lr` moves or rounds the parameters."""
    exceptions = (
        config["algorithm"]["name"] == "cbo",  # it searches at random
        config["optimizer"]["name"] == "rprop",  # it has a minimum step size
        "max_lr" in config.get("lr_schedule", {}),  # the schedule replaces the optimizer's rate
        config.get("dtype") == "bfloat16",  # each average rounds the parameters
        "wire" in config["algorithm"],  # the codec rounds the parameters
    )
    return not any(exceptions)


def a_slower_network_changes_only_the_time(config, whole, step, folder):
    slow = run(config, {"network.bandwidth_gbps": 1e-4})
    assert_same(slow, whole, ("bytes_sent", "loss", "consensus_distance"))
    final = slow.summary["final"]
    assert final["sim_time_s"] >= whole.summary["final"]["sim_time_s"] * 0.999
    carried = final["sim_time_s"] * whole.config.workers * 1e5 / 8
    assert final["bytes_sent"] < 1.2 * carried or whole.config.network.nodes  # some in flight


def the_saved_model_has_the_reported_loss(config, whole, step, folder):
    task = task_of(config)
    x, y = task.test[:]
    is_rounded = whole.config.dtype == "bfloat16" or config["task"].get("layer") == "base"
    records = whole.metrics.set_index("step")
    last = whole.summary["final"]["step"]
    assert last == whole.config.steps or "epochs" in config  # absent workers lengthen an epoch
    losses = {"model.pt": records.eval_loss[last]}
    if whole.config.ema is not None:
        losses["ema.pt"] = records.eval_loss_ema[last]
    if whole.config.record.metric_for_best_model is not None:
        losses["best_model.pt"] = records.eval_loss[whole.summary["best"]["step"]]
    for file, loss in losses.items():
        task.model.double().eval().load_state_dict(torch.load(whole.directory / file))
        expected = task.loss(task.model(x.double()), y).item()
        assert loss == pytest.approx(expected, rel=0.03 if is_rounded else 1e-4)


def totals_never_fall(config, whole, step, folder):
    assert all(whole.metrics[c].is_monotonic_increasing for c in totals_of(config))
    assert all(map(math.isfinite, [*whole.metrics.loss, *whole.metrics.consensus_distance]))


def always(config):
    return True


# Each law, with the condition on a config under which it holds.
LAWS = {
    totals_never_fall: always,
    the_saved_model_has_the_reported_loss: always,
    a_resumed_run_is_the_uninterrupted_one: always,
    observing_changes_nothing: always,
    training_moves_the_model: always,
    only_the_learning_rate_moves_the_model: steps_are_proportional_to_the_learning_rate,
    a_slower_network_changes_only_the_time: has_common_steps,
}


def check_laws(config, seed, tmp_path):
    print(config)
    whole = run(config, out=tmp_path / "whole")
    step = random.Random(seed).randrange(1, whole.summary["final"]["step"])
    for law, applies_to in LAWS.items():
        if applies_to(config):
            law(config, whole, step, tmp_path / "other")


def faults_end_the_run(config):
    """Return whether the faults leave no workers, or workers for which there is no topology."""
    experiment = build(load(config))
    members = set(range(experiment.config.workers))
    steps = experiment.config.steps
    if "epochs" in config:
        steps *= 2  # absent workers lengthen an epoch
    for step in range(steps):
        changes = experiment.faults.changes(step, members)
        members -= {*changes.killed, *changes.left}
        if not members:
            return True
        members |= {*changes.joined}
        if experiment.config.on_worker_failure == "replace":
            members |= {*changes.killed}
        try:
            experiment.topology_of(sorted(members))
        except decentral.UserError:
            return True
    return False


def without_fatal_faults(config):
    """Return `config`, without its faults if they would end the run."""
    if faults_end_the_run(config):
        return config | {"faults": []}
    return config


@cache
def config_of(seed):
    return without_fatal_faults(draw(seed))


@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.nightly_except(*map(str, SEEDS[:CI_SEEDS]))
def test_a_random_config_keeps_all_laws(seed, tmp_path):
    check_laws(config_of(seed), seed, tmp_path)


@pytest.mark.system
@needs_compiler
@pytest.mark.parametrize("seed", SEEDS[:GPU_SEEDS])
@pytest.mark.nightly
def test_a_random_config_keeps_all_laws_on_a_gpu(gpu_process, seed, tmp_path):
    run_on_gpu(check_laws, override(config_of(seed), ON_GPU), seed, tmp_path)


@pytest.mark.system
@pytest.mark.timeout(600)  # if it runs alone, it has to draw all configs
@pytest.mark.parametrize("count", [CI_SEEDS, len(DEFAULT_SEEDS)])
@pytest.mark.nightly_except(str(CI_SEEDS))
def test_each_law_is_checked_on_most_configs_of_the_default_seeds(count):
    configs = [config_of(seed) for seed in DEFAULT_SEEDS[:count]]
    with_faults = [config for config in configs if config.get("faults")]
    for law, applies_to in LAWS.items():
        assert sum(map(applies_to, configs)) > count / 2, law.__name__
        assert sum(map(applies_to, with_faults)) > count / 4, law.__name__


@pytest.mark.system
@pytest.mark.parametrize("seed", SEEDS[:8])
@pytest.mark.parametrize("case", SENDING + RECIPES)
@pytest.mark.nightly_except("gossip_pga bits overlap-1")
def test_a_random_config_with_rare_options_keeps_all_laws(case, seed, tmp_path):
    method, *options = case.split()
    config = draw(f"{case} {seed}", (2, 3, 4, 5, 8), [method], options)
    assert all(config["algorithm"][option] for option in options)
    check_laws(without_fatal_faults(config), seed, tmp_path)


PLAIN = {
    "workers": 3,
    "steps": 24,
    "task": {"name": "tests.helpers.random_configs:tiny"},
    "optimizer": {"name": "adam", "lr": 0.01},
    "algorithm": {"name": "local_sgd", "period": 4},
    "topology": "ring",
    "network": {"compute_ms": 1},
}
# Few random configs have no common steps.
WITHOUT_COMMON_STEPS = {
    "asynchronous": {"algorithm": {"name": "ad_psgd"}},
    "bucket": {"over": {"quorum": 2}, "topology": None},
}


@pytest.mark.system
@pytest.mark.parametrize("name", WITHOUT_COMMON_STEPS)
def test_a_config_without_common_steps_keeps_all_laws(name, tmp_path):
    check_laws(PLAIN | WITHOUT_COMMON_STEPS[name], 0, tmp_path)


ON_GPU_TOO = WITHOUT_COMMON_STEPS | {
    "bfloat16": {"gradient": {"autocast": "bfloat16"}},
    "float16": {"gradient": {"autocast": "float16"}},
}


@pytest.mark.nightly
@needs_compiler
@pytest.mark.parametrize("name", ON_GPU_TOO)
def test_a_rarely_drawn_config_keeps_all_laws_on_a_gpu(gpu_process, name, tmp_path):
    run_on_gpu(check_laws, override(PLAIN | ON_GPU_TOO[name], ON_GPU), 0, tmp_path)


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
    config = override(PLAIN, RARE[name])
    whole = run(config, out=tmp_path / "whole")
    a_resumed_run_is_the_uninterrupted_one(config, whole, 2, tmp_path / "other")
