"""Averages that weigh workers by their samples, and rounds in which only drawn workers train."""

import numpy as np
import pytest
import torch
from torch import nn

import decentral
from decentral.algorithms import PRESETS, typical
from decentral.config.reading import load
from decentral.core.pace import trains
from decentral.core.stacked import StackedComm
from decentral.core.weighting import Participation, start_weighted_mean
from decentral.engines.evaluation.diagnostics import diagnostics_of
from decentral.engines.experiment import build
from decentral.training.optim.optimizers import OPTIMIZERS
from tests.helpers.method_cases import ASYNCHRONOUS, METHODS

SIZES, TARGETS = np.array([3, 9, 1, 6, 4]), np.array([1.0, -2.0, 5.0, 0.5, 3.0])
LR, PERIOD = 0.2, 3


def constants(sizes=SIZES, targets=TARGETS):
    """f_i(x) = (x - target_i)^2 / 2, with exact gradients."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    y = torch.tensor(np.repeat(targets, sizes)).unsqueeze(1)
    shards = torch.arange(len(y)).split([*map(int, sizes)])
    train = torch.ones_like(y), y
    return decentral.Task(model, lambda out, y: (out - y).square().mean() / 2, train, shards=shards)


def config(task=None, **keys):
    task = task or constants()
    return {
        "workers": len(task.shards),
        "steps": 11,
        "dtype": "float64",
        "task": task,
        "optimizer": {"name": "sgd", "lr": LR},
        "algorithm": {"name": "local_sgd", "period": PERIOD},
        "network": {"compute_ms": 1},
        "record": {"every": 1},
    } | keys


@pytest.mark.parametrize(
    "algorithm",
    [
        {"name": "parallel_sgd"},
        {"name": "local_sgd", "period": 4},
        {"name": "hierarchical_sgd", "period": 4, "group_period": 2, "groups": 2},
        {"name": "diloco", "period": 4, "momentum": 0.3},
        {"name": "fedprox", "period": 4},
        {"name": "scaffold", "period": 4},
        {"name": "proxskip", "probability": 0.3},
        {"name": "streaming_diloco", "period": 4, "fragments": 1, "delay": 1, "keep": 0.0}
        | {"outer": {"name": "diloco", "momentum": 0.3}},
        {"name": "zo_sgd", "directions": 3},
    ],
    ids=lambda algorithm: algorithm["name"],
)
@pytest.mark.nightly_except("scaffold", "parallel_sgd")
def test_weights_by_samples_find_the_pooled_optimum(algorithm):
    keys = config(constants([90, 10], [0.0, 1.0]), algorithm=algorithm, steps=203, record={})
    for weighting, optimum in ("equal", 0.5), ("samples", 0.1):
        found = decentral.run(keys, weighting=weighting).model.weight.item()
        assert found == pytest.approx(optimum, abs=1e-9)


WITH_NEIGHBOURS = [name for name, make in PRESETS.items() if make(**typical(make)).needs_topology]


@pytest.mark.parametrize("name", WITH_NEIGHBOURS)
@pytest.mark.nightly_except("gossip_pga", "gradient_tracking")
def test_weights_by_samples_scale_the_losses_where_neighbours_average(name):
    options = {} if name in ASYNCHRONOUS else METHODS[name][0]
    options = {key: options[key] for key in options.keys() - {"clip_changes", "wire"}}
    keys = config(algorithm={"name": name, **options}, topology={"name": "path", "weights": "lazy"})
    roots = torch.tensor(np.repeat(SIZES / SIZES.mean(), SIZES)).sqrt().unsqueeze(1)
    scaled = constants()
    scaled.train = torch.utils.data.TensorDataset(*(roots * t for t in scaled.train.tensors))
    found, expected = decentral.run(keys, weighting="samples"), decentral.run(keys, task=scaled)
    assert found.model.weight.item() == pytest.approx(expected.model.weight.item(), rel=1e-10)


def test_adam_does_not_undo_the_weights_of_gossip():
    keys = config(weighting="samples", optimizer={"name": "adam", "lr": LR})
    gossip = decentral.run(keys, algorithm={"name": "gossip_sgd"}, topology={"name": "complete"})
    local = decentral.run(keys, **{"algorithm.period": 1})
    assert gossip.model.weight.item() == pytest.approx(local.model.weight.item(), rel=1e-10)


@pytest.mark.parametrize("weighting", ["equal", "samples"])
@pytest.mark.parametrize(("share", "server_lr"), [(0.4, 1.0), (0.6, 1.5), (1.0, 0.7)])
def test_scaffold_by_hand(weighting, share, server_lr, tmp_path):
    """Algorithm 1 of the paper, with option II. The run is resumed within a round."""
    curvatures = np.array([1.0, 0.25, 2.25, 0.5, 1.5])  # if equal, corrections hardly matter
    weights = SIZES / SIZES.sum() if weighting == "samples" else np.full(5, 0.2)
    x, c, controls = 0.0, 0.0, np.zeros(5)
    for start in range(0, 18, PERIOD):
        drawn = np.flatnonzero(Participation(share, PERIOD, seed=0).drawn(start, range(5)))
        x_changes, c_change = [], 0.0
        for i in drawn:
            y = x
            for _ in range(PERIOD):
                y -= LR * (curvatures[i] * (y - TARGETS[i]) - controls[i] + c)
            control = controls[i] - c + (x - y) / (PERIOD * LR)
            x_changes.append(y - x)
            c_change += weights[i] * (control - controls[i])
            controls[i] = control
        x += server_lr * np.average(x_changes, weights=weights[drawn])
        c += c_change
    task, roots = constants(), torch.tensor(np.repeat(curvatures, SIZES)).sqrt().unsqueeze(1)
    task.train = torch.utils.data.TensorDataset(*(roots * t for t in task.train.tensors))
    algorithm = {"name": "scaffold", "period": PERIOD, "server_lr": server_lr}
    keys = config(task, algorithm=algorithm, participation=share, weighting=weighting)
    decentral.run(keys, steps=7, checkpoint={"every": 7}, out=tmp_path)
    found = decentral.resume(tmp_path, steps=18, **{"task.name": task}).model.weight.item()
    assert found == pytest.approx(x, rel=1e-12)


@pytest.mark.parametrize("name", ["parallel_sgd", "ad_psgd"])
def test_a_full_batch_has_each_sample_of_a_worker_once(name, tmp_path):
    """Two workers have the same size. The saved config can be resumed."""
    sizes = np.array([3, 9, 3, 6, 4])
    keys = config(algorithm={"name": name}, topology={"name": "ring"}, weighting="samples")
    expected = decentral.run(keys, task=constants(sizes)).model.weight.item()
    task = constants(sizes)
    for shard in task.shards:  # noise that cancels only in a full batch
        task.train.tensors[1][shard, 0] += torch.arange(len(shard)) - (len(shard) - 1) / 2
    keys |= {"task": {"name": task, "sampling": "full"}, "checkpoint": {"every": 11}}
    keys["diagnostics"] = {"every": 11, "gradient_norms": {"batches": 2}}
    result = decentral.run(keys, out=tmp_path)
    assert result.model.weight.item() == pytest.approx(expected, rel=1e-12)
    assert result.metrics.gradient_square_noise.iloc[-1] == 0
    again = decentral.resume(tmp_path, **{"task.name": task})
    assert torch.equal(again.model.weight, result.model.weight)


@pytest.mark.parametrize("weighting", ["equal", "samples"])
@pytest.mark.parametrize("mu", [0.0, 0.5])
def test_fedavg_by_hand(weighting, mu):
    """With momentum, which an idle worker keeps. The run ends within a round."""
    x, momentum, rows = np.zeros(5), np.zeros(5), []
    for step in range(11):
        drawn = Participation(0.4, PERIOD, seed=3).drawn(step, range(5))
        weights = drawn * (SIZES if weighting == "samples" else 1)
        server = x.copy() if step % PERIOD == 0 else server  # noqa: F821
        loss = ((x - TARGETS) ** 2 / 2)[drawn].mean()
        momentum = np.where(drawn, 0.5 * momentum + x - TARGETS + mu * (x - server), momentum)
        x = x - LR * momentum * drawn
        mean = np.average(x, weights=weights)
        rows.append([loss, np.sqrt(((x - mean)[drawn] ** 2).mean())])
        x = np.full(5, mean) if (step + 1) % PERIOD == 0 else x
    keys = config(seed=3, participation=0.4, weighting=weighting)
    keys["algorithm"] |= {"name": "fedprox", "mu": mu} if mu else {}
    result = decentral.run(keys, **{"optimizer.momentum": 0.5})
    assert result.model.weight.item() == pytest.approx(mean, rel=1e-12)
    np.testing.assert_allclose(result.metrics[["loss", "consensus_distance"]], rows, rtol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize("skipping", ["participation", "pace"])
@pytest.mark.parametrize(
    "options",
    [
        {"name": "adam"},
        {"name": "adamw", "amsgrad": True, "weight_decay_exclude": "norms_and_biases"},
        {"name": "radam"},
        {"name": "adagrad", "lr_decay": 0.1},
        {"name": "rmsprop", "momentum": 0.5},
        {"name": "sgd", "momentum": 0.5, "dampening": 0.3},
        {"name": "lion"},
    ],
    ids=lambda options: options["name"],
)
def test_a_worker_that_skips_steps_has_an_optimizer_of_its_own(options, skipping, tmp_path):
    """The learning rate follows the run's steps. The run is resumed within a round."""
    own = {key: options[key] for key in options.keys() - {"name", "weight_decay_exclude"}}
    xs = [torch.zeros(1, dtype=torch.float64) for _ in TARGETS]
    optimizers = [OPTIMIZERS[options["name"]]([x], lr=LR, **own) for x in xs]
    for step in range(18):
        if skipping == "pace":
            works, counts = trains((1, 0.5, 1, 0.25, 1), step), np.ones(5, dtype=bool)
        else:
            works = counts = Participation(0.4, PERIOD, seed=0).drawn(step, range(5))
        for i in np.flatnonzero(works):
            xs[i].grad, optimizers[i].param_groups[0]["lr"] = (
                xs[i] - TARGETS[i],
                LR / (1 + (step > 4)),
            )
            optimizers[i].step()
        if (step + 1) % PERIOD == 0:
            mean = torch.cat(xs)[torch.from_numpy(counts)].mean()
            for x in xs:
                x.fill_(mean)
    slow = [{"kind": "slow", "worker": i, "factor": factor} for i, factor in ((1, 2.0), (3, 4.0))]
    keys = {"pace": "by_speed", "faults": slow} if skipping == "pace" else {"participation": 0.4}
    keys = config(optimizer={"lr": LR, **options}, checkpoint={"every": 7}, record={}, **keys)
    keys["lr_schedule"] = {"name": "step", "milestones": [5], "gamma": 0.5}
    decentral.run(keys, steps=7, out=tmp_path)
    found = decentral.resume(tmp_path, steps=18, **{"task.name": keys["task"]}).model.weight.item()
    assert found == pytest.approx(mean.item(), rel=1e-11)


def test_each_round_draws_its_share_and_each_worker_as_often():
    participation, members = Participation(0.3, 2, seed=0), [0, 1, 2, 4, 5, 7, 8, 9, 10, 12]
    drawn = np.array([participation.drawn(step, members) for step in range(2000)])
    assert (drawn.sum(axis=1) == 3).all()
    assert (drawn[::2] == drawn[1::2]).all()
    np.testing.assert_allclose(drawn.mean(axis=0), 0.3, atol=0.05)  # 3.4 standard deviations
    assert Participation(0.001, 2, seed=0).drawn(0, members).sum() == 1


def test_bytes_and_time_are_those_of_the_drawn_workers_and_a_server():
    slow = [{"kind": "slow", "worker": 4, "factor": 10.0}]
    network = {"compute_ms": 1, "latency_ms": 2.0, "bandwidth_gbps": 1e-3}
    keys = config(steps=30, participation=0.4, faults=slow, network=network)
    metrics = decentral.run(keys, **{"record.every": PERIOD}).metrics
    size = 2 * 8  # the model and its weight
    assert [*metrics.bytes_sent] == [rounds * 2 * 2 * size for rounds in range(1, 11)]
    has_slow = [Participation(0.4, PERIOD, 0).drawn(step, range(5))[4] for step in range(0, 30, 3)]
    assert 0 < sum(has_slow) < 10
    mean_of_three_s = 2 * (2e-3 + 2 * size / 3 / 125e3)
    expected = np.cumsum(PERIOD * np.where(has_slow, 10e-3, 1e-3) + mean_of_three_s)
    np.testing.assert_allclose(metrics.sim_time_s, expected, rtol=1e-12)


def test_a_run_that_is_resumed_within_a_round_has_the_same_result(tmp_path):
    keys = config(participation=0.4, weighting="samples", checkpoint={"every": 1})
    whole = decentral.run(keys).model.weight
    decentral.run(keys, steps=7, out=tmp_path)
    for _ in range(2):  # the second time it takes no step
        again = decentral.resume(tmp_path, steps=11, **{"task.name": keys["task"]})
        assert torch.equal(again.model.weight, whole)


@pytest.mark.parametrize("name", ["local_sgd", "gossip_pga"])
def test_the_samples_of_a_worker_that_has_left_count_for_the_one_that_gets_them(name):
    faults = [{"kind": "kill", "worker": 1, "step": 4}]
    task = constants([2, 6, 8], [0.0, 0.0, 1.0])
    keys = config(task, steps=150, faults=faults, on_worker_failure="shrink", weighting="samples")
    keys |= {"algorithm": {"name": name, "period": PERIOD}, "topology": {"name": "complete"}}
    assert decentral.run(keys).model.weight.item() == pytest.approx(0.5, abs=1e-9)


def test_a_worker_that_is_not_finite_loses_its_weight():
    x, weights = torch.tensor([[1.0], [torch.nan], [4.0]]), torch.tensor([1.0, 5.0, 2.0])
    comm = StackedComm(3, None, torch.float32)
    assert start_weighted_mean(comm, x, weights, 0)().item() == pytest.approx(3.0)
    assert comm.left_out.tolist() == [False, True, False]
    alone = start_weighted_mean(comm, x, torch.tensor([0.0, 1.0, 0.0]), 0)()
    torch.testing.assert_close(alone, x, equal_nan=True)


def test_diagnostics_are_of_the_weighted_loss():
    keys = config(weighting="samples", diagnostics={"every": 1, "gradient_norms": {}})
    x = torch.zeros(1, dtype=torch.float64)
    found = diagnostics_of(build(load(keys)), "cpu").measure(1, x, x[:0])
    assert found["gradient_square_full"] == pytest.approx(np.average(TARGETS, weights=SIZES) ** 2)
