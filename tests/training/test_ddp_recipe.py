"""`algorithm.ddp_recipe` follows its equations, also across stops and failures."""

import math

import pytest
import torch

import decentral
from decentral.algorithms.selection import choose_algorithm
from decentral.analysis.sweeps.budget import probe_steps
from decentral.config.reading import load
from decentral.core.layout import Layout
from decentral.records.budget import Budget
from decentral.training.ddp_recipe import AveragingPattern, DdpRecipe
from decentral.training.parameter_steps import ParameterSteps
from tests.helpers.bucketed_task import assert_same_weights
from tests.helpers.recipe_by_hand import ADAMW, CONFIG, LOCAL, RARE, RECIPE, WARMUP, by_hand
from tests.helpers.runs import Diary, command, crash


def assert_as_by_hand(config, **keys):
    result = decentral.run(config, **keys)
    trained = dict(result.model.named_parameters())
    torch.testing.assert_close(trained, by_hand(config), rtol=1e-8, atol=1e-11)
    assert [*result.metrics.lr] == pytest.approx([0.01 * 0.9**step for step in range(10)])


SGD = {"optimizer": {"name": "sgd", "lr": 0.01}, "gradient.clip_norm": 0.3}
CASES = {
    "gossip_pga": {},
    "local_sgd": LOCAL,
    "gossip_sgd": {"algorithm.name": "gossip_sgd", "algorithm.period": None},
    "no warm-up": {"algorithm.ddp_warmup": 0},
    "no clipping": {"gradient.clip_norm": None},
    "each step is clipped": {"gradient.clip_norm": 0.01},
    "coupled decay": {"optimizer.name": "adam"},
    "amsgrad": {"optimizer.amsgrad": True},
    "beta2 at its limit": {"optimizer.betas": [0.9, 0.998]},
    "beta2 above its limit": {"optimizer.betas": [0.9, 0.9999]},
    "k < n": RARE,
    "k < n, amsgrad": RARE | {"optimizer.amsgrad": True},
    "k < n on a ring": {"workers": 12, "algorithm.period": 6},
    "clipped sgd": SGD,
    "clipped sgd, k < n": RARE | SGD,
}


@pytest.mark.parametrize("name", CASES)
def test_the_simulator_follows_the_equations(name):
    assert_as_by_hand(load(CONFIG, CASES[name]))


MACHINES = {"ray.processes_per_worker": 2, "ray.fsdp": False, "workers": 2}
ON_RAY = {
    "early": {"workers": 3},
    "after the backward pass": {"workers": 3, "ray.send_early": False},
    "local_sgd": LOCAL | {"workers": 2},
    "machines": MACHINES,
    "fsdp": MACHINES | {"ray.fsdp": True, "task.feature": "no_scalar"},
}


@pytest.mark.parametrize("name", ON_RAY)
@pytest.mark.slow
@pytest.mark.nightly_except("early", "machines")
def test_real_workers_follow_the_equations(cluster, name):
    assert_as_by_hand(load(CONFIG, ON_RAY[name]), engine="ray")


def assert_as_by_hand_after_a_death_and_a_resume(out, keys, engine):
    faults = [{"kind": "kill", "worker": 3, "step": WARMUP + 2}]
    config = load(CONFIG, keys | {"faults": faults, "on_worker_failure": "shrink"})
    crash(load(config, {"engine": engine, "checkpoint.every": 7}), out, 8)
    watcher = Diary()
    assert_as_by_hand(config, engine=engine, out=out, auto_resume=True, watcher=watcher)
    assert sum("of 3 workers, who mix slowly" in line for line in watcher.said) == 1


@pytest.mark.parametrize("keys", [RARE, RARE | SGD], ids=["adamw", "sgd"])
@pytest.mark.slow
def test_k_follows_the_present_workers_in_the_simulator(tmp_path, keys):
    assert_as_by_hand_after_a_death_and_a_resume(tmp_path, keys, "sim")


@pytest.mark.nightly
def test_k_follows_the_present_real_workers(cluster, tmp_path):
    assert_as_by_hand_after_a_death_and_a_resume(tmp_path, RARE, "ray")


@pytest.mark.parametrize(
    ("keys", "lines"),
    [
        ({}, []),
        (RARE, ["ddp_recipe: counts k = 2.41 of 4 workers, who mix slowly"]),
        (
            RARE | {"topology": "complete"},
            ["ddp_recipe: counts k = 2.41 of 4 workers, who mix slowly"],
        ),
    ],
    ids=["k = n", "k < n", "a topology for the clock"],
)
def test_the_run_prints_a_k_below_n(keys, lines):
    decentral.run(load(CONFIG, keys), watcher=(watcher := Diary()))
    assert [line for line in watcher.said if "k = " in line] == lines


def test_gossip_aga_counts_with_its_first_period():
    method = {"name": "gossip_aga", "initial_period": 5, "ddp_recipe": True, "gossip_period": 2}
    algorithm = choose_algorithm(load(CONFIG, {"algorithm": method}))
    algorithm.schedule.state["period"] = 40  # as after a resume
    assert algorithm.averaging_pattern == AveragingPattern(period=5, gossip_period=2)


@pytest.mark.parametrize("keys", [{}, {"bits": 4}, {"bits": 16, "overlap": True}], ids=str)
def test_the_warmup_has_the_steps_the_bytes_and_the_time_of_parallel_sgd(keys):
    config = load(CONFIG, {"network.bandwidth_gbps": 0.01, "task.feature": "batch_norm"})
    result = decentral.run(config, algorithm=RECIPE | keys | {"ddp_warmup": 6})
    ddp = decentral.run(config, algorithm={"name": "parallel_sgd", "bits": keys.get("bits")})
    for column in ("loss", "bytes_sent", "sim_time_s", "gradient_norm"):
        assert [*result.metrics[column][:6]] == [*ddp.metrics[column][:6]], column
    assert result.metrics.bytes_sent.iloc[-1] != ddp.metrics.bytes_sent.iloc[-1]


def test_clipped_steps_take_no_more_simulated_time_than_unclipped_ones():
    def seconds(**keys):
        config = load(CONFIG, {"network.bandwidth_gbps": 1, "algorithm.ddp_warmup": 0} | keys)
        return decentral.run(config).summary["final"]["sim_time_s"]

    without = {"algorithm.ddp_recipe": False}
    assert seconds() == seconds(**without, **{"gradient.clip_norm": None}) < seconds(**without)


def test_other_optimizers_keep_their_settings_and_the_run_says_so(tmp_path):
    sgd = {"optimizer": {"name": "sgd", "lr": 0.05}, "gradient.clip_norm": None}
    config = load(CONFIG, sgd | {"algorithm.ddp_warmup": 0})
    plain = load(config, {"algorithm.ddp_recipe": False})
    assert_same_weights(decentral.run(config), decentral.run(plain))
    code, said = command(
        "run", "quickstart", "engine=sim", "steps=9", "algorithm.ddp_recipe=true", "--out", tmp_path
    )
    assert code == 0
    assert "other optimizers keep their settings" in said


def test_adam_beside_an_optimizer_that_needs_shapes_is_converted_too():
    def trained(matrices):
        optimizer = {"matrices": {"name": matrices, "lr": 0.0}, "others": ADAMW}
        return decentral.run(CONFIG, optimizer=optimizer)

    assert_same_weights(trained("lamb"), trained("sgd"))


def test_a_gradient_that_is_not_finite_does_not_enter_the_coefficient():
    result = decentral.run(load(CONFIG, {"task.feature": "nan", "task.at": WARMUP + 2}))
    (warning,) = (each for each in result.summary["warnings"] if "finite" in each)
    assert "Worker 1 is not finite after step 5" in warning
    assert result.metrics.gradient_norm[WARMUP + 2 :].notna().all()


@pytest.mark.parametrize("stop", [WARMUP - 1, WARMUP, WARMUP + 1])
@pytest.mark.parametrize("keys", [{}, {"bits": 4, "overlap": True}], ids=str)
def test_a_resume_around_the_switch_changes_nothing(tmp_path, stop, keys):
    config = load(CONFIG, {"algorithm": RECIPE | keys, "checkpoint.every": stop})
    crash(config, tmp_path, stop + 1)
    assert_same_weights(
        decentral.run(config, out=tmp_path, auto_resume=True), decentral.run(config)
    )


def test_a_longer_run_keeps_the_steps_of_a_warmup_that_was_a_share(tmp_path):
    config = load(CONFIG, {"algorithm.ddp_warmup": 0.3})
    for steps in (10, 50, 60):
        watcher = Diary()
        result = decentral.run(config, steps=steps, out=tmp_path, auto_resume=True, watcher=watcher)
    assert any(f"keeps its {WARMUP} steps" in line for line in watcher.said)
    assert result.config.algorithm.options["ddp_warmup"] == WARMUP
    assert_same_weights(result, decentral.run(CONFIG, steps=60))


@pytest.mark.parametrize("stop", [WARMUP - 1, WARMUP, WARMUP + 2])
def test_a_resume_with_other_workers_stays_in_its_phase(tmp_path, stop):
    config = load(
        CONFIG, LOCAL | {"task": {"name": "digits"}, "algorithm.period": 50, "checkpoint.every": 1}
    )
    decentral.run(config, steps=stop, out=tmp_path)
    metrics = decentral.run(config, workers=6, out=tmp_path, auto_resume=True).metrics
    assert [*(metrics.consensus_distance > 1e-9)] == [step >= WARMUP for step in range(10)]
    assert metrics.consensus_distance[WARMUP:].diff()[1:].min() > 0  # nobody has taken the mean


@pytest.mark.parametrize("step", [WARMUP - 2, WARMUP - 1, WARMUP, WARMUP + 1])
@pytest.mark.slow
@pytest.mark.nightly_except(str(WARMUP))
def test_both_engines_agree_after_a_death_and_a_join_around_the_switch(cluster, step):
    faults = [
        {"kind": "kill", "worker": 1, "step": step},
        {"kind": "join", "worker": 1, "step": step + 1},
    ]
    keys = {"workers": 3, "faults": faults, "on_worker_failure": "shrink", "algorithm.bits": 16}
    config = load(CONFIG, keys)
    assert_same_weights(decentral.run(config, engine="ray"), decentral.run(config))


def test_the_second_moment_stays_when_the_number_of_workers_changes():
    def step_length(workers_by_step):
        x = torch.zeros(1, dtype=float)
        optimizer = torch.optim.Adam([x], lr=1.0, betas=(0.0, 0.9), eps=0.0)
        recipe = DdpRecipe(0, None, None, optimizer)
        for workers in workers_by_step:
            x.zero_().grad = torch.full_like(x, math.sqrt(workers))  # so g^2 / n is 1
            with recipe.converted(workers, workers):
                optimizer.step()
        return -x.item()

    assert step_length([1, 1, 4, 4, 9]) == pytest.approx(3, rel=1e-12)
    assert step_length([9, 4]) == pytest.approx(2, rel=1e-12)


def test_float16_converts_each_workers_own_number_of_steps():
    x = torch.zeros(2, 3, dtype=float)
    optimizer = torch.optim.Adam([x], betas=(0.0, 0.9))
    steps = ParameterSteps(optimizer, x, Layout({"weight": x[0]}))
    optimizer.state[x] = {"step": torch.tensor(1.0), "exp_avg_sq": torch.ones_like(x)}
    steps.load_state_dict({"step": torch.tensor([[5.0], [9.0]])})
    with DdpRecipe(0, None, None, optimizer).converted(4, 4, steps):
        expected = [4 * (1 - 0.9 ** (steps / 4)) / (1 - 0.9**steps) for steps in (5, 9)]
        assert optimizer.state[x]["exp_avg_sq"][:, 0].tolist() == pytest.approx(expected)


@pytest.mark.parametrize("warmup", [0.5, 30, 5000])
@pytest.mark.nightly_except("0.5")
def test_a_race_counts_the_warmup(tmp_path, warmup):
    keys = {"task": {"name": "digits"}, "algorithm.ddp_warmup": warmup, "lr_schedule": None}
    config = load(CONFIG, LOCAL | keys | {"network.bandwidth_gbps": 0.1, "record.every": 50})
    steps = probe_steps(config, Budget(seconds=5))[1].steps
    assert decentral.run(config, steps=steps).metrics.sim_time_s.iloc[-1] == pytest.approx(5, 0.03)


@pytest.mark.parametrize("warmup", [-1, 1.0, 2.5, True, "10%"])
def test_a_warmup_must_be_steps_or_a_share(warmup):
    with pytest.raises(decentral.UserError, match=r"algorithm\.ddp_warmup: must be a whole number"):
        decentral.run(CONFIG, algorithm=RECIPE | {"ddp_warmup": warmup})


def test_the_warmup_needs_the_recipe_and_the_recipe_one_of_its_methods():
    with pytest.raises(decentral.UserError, match="ddp_warmup: is the warm-up of ddp_recipe"):
        decentral.run(load(CONFIG, {"algorithm.ddp_recipe": None}))
    with pytest.raises(decentral.UserError, match=r"diloco takes no option .* local_sgd"):
        decentral.run(CONFIG, algorithm={"name": "diloco", "ddp_recipe": True})
