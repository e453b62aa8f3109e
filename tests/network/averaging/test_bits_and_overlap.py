"""`bits` and `overlap`: against a loop written by hand, with faults, and on the clock."""

import math
from itertools import pairwise

import pytest
import torch
from torch import nn

import decentral
from decentral.algorithms import PRESETS, Algorithm, Averaging, StepRule
from decentral.config.reading import load
from decentral.core.averaging.buffers import BufferAverages
from decentral.core.averaging.models import ModelAverage
from decentral.core.measurements import sketch
from decentral.core.schedules import Every
from decentral.core.stacked import StackedComm
from decentral.engines.coordinator.run_coordinator import RunCoordinator
from decentral.engines.experiment import build
from decentral.engines.preflight import prepare
from decentral.engines.simulator.engine import Simulator
from decentral.network.codecs.quantization import Quantizer
from decentral.utils.counter_random import hash64
from decentral.utils.states import copy_to_host
from tests.helpers.method_cases import CASES

pytestmark = pytest.mark.slow

ROWS, WIDTH, LR = 5, 64, 0.1
BOTH = {"bits": 2, "overlap": True}
OPTIONS = pytest.mark.parametrize("options", [{"bits": 2}, {"overlap": True}, BOTH], ids=str)


class Point(nn.Module):
    def __init__(self):
        super().__init__()
        self.x = nn.Parameter(torch.linspace(-3, 3, ROWS * WIDTH).view(ROWS, WIDTH))

    def forward(self, target):
        return 0.5 * (self.x.flatten() - target).square().sum(-1)


def targets(n):
    return torch.randn(n, ROWS * WIDTH, generator=torch.Generator().manual_seed(0)).double()


def config_of(n=5, name="gossip_pga", config=(), **options):
    """Worker i has the gradient x - targets[i]."""
    data = targets(n), torch.zeros(n)
    shards = [*torch.arange(n).view(n, 1)]
    task = decentral.Task(Point(), lambda losses, _: losses.mean(), data, shards=shards)
    return {
        "workers": n,
        "steps": 14,
        "engine": "sim",
        "dtype": "float64",
        "task": {"name": task, "batch_size": 1},
        "optimizer": {"name": "sgd", "lr": LR},
        "algorithm": {"name": name, **options},
        "topology": "one_peer_exponential",
        "network": {"compute_ms": 1, "codec_ms": 0},
        "record": {"every": 1},
        **dict(config),
    }


def steps_of(config):
    """Yield the simulator's replica after each step."""
    simulator = Simulator(experiment := prepare(load(config)))
    for _ in RunCoordinator(experiment, simulator).records():
        yield simulator.replica


def by_hand(n, matrices, period, bits=None, overlap=False, outer_lr=1.0):
    """Yield the models after each step. `matrices` is empty for Local SGD."""

    def quantize(v, unbiased):
        codec = Quantizer(bits, WIDTH, 32, unbiased)
        groups = v.float().unflatten(-1, (ROWS, WIDTH))
        return codec.decode(codec.encode(groups)).flatten(-2) if bits else v

    errors = {}

    def with_feedback(u, stage):
        u = u.float().unflatten(-1, (ROWS, WIDTH))
        error = errors.get(stage, torch.zeros_like(u)).float()
        is_kept = u.any(dim=-1, keepdim=True)
        v = (is_kept * 0.6 * error + u).flatten(-2)
        q = quantize(v, unbiased=True)
        errors[stage] = (v - q).bfloat16().view_as(u)
        return q

    feeds = bits == 2
    anchor = Point().x.detach().double().flatten()
    x = anchor.repeat(n, 1)
    arrivals = {}
    for step in range(14):
        x = x - LR * (x - targets(n)) + arrivals.pop(step, 0)
        if (step + 1) % period == 0:
            if feeds and not overlap:
                q = with_feedback(x - anchor, "own")
            else:
                q = quantize(x - anchor, unbiased=not overlap)
            mean = sum(q) * (1 / n)
            if n > 2:
                mean = with_feedback(mean, "mean") if feeds else quantize(mean, unbiased=True)
            mean = mean.double()
            anchor = anchor + outer_lr * mean
            if overlap:
                arrivals[step + min(2, period)] = mean - q
            else:
                x = anchor.repeat(n, 1)
        elif matrices and not arrivals:
            q = quantize(x - anchor, unbiased=False).double()
            change = torch.tensor(matrices[step % len(matrices)].toarray()) @ q - q
            if overlap:
                arrivals[step + 1] = change
            else:
                x = x + change
        yield x


@pytest.mark.parametrize(
    "options", [{"bits": 1}, {"bits": 8}, {"overlap": True}, BOTH, BOTH | {"bits": 4}], ids=str
)
@pytest.mark.parametrize(
    ("n", "name", "period"),
    [(5, "gossip_pga", 4), (2, "gossip_pga", 3), (3, "local_sgd", 5), (3, "local_sgd", 1)],
)
def test_steps_equal_a_loop_written_by_hand(n, name, period, options):
    config = config_of(n, name, period=period, **options)
    matrices = build(load(config)).topology.matrices if name == "gossip_pga" else ()
    for replica, x in zip(steps_of(config), by_hand(n, matrices, period, **options), strict=True):
        torch.testing.assert_close(replica.x, x, rtol=0, atol=1e-12)


def test_diloco_steps_along_the_quantized_mean_and_leaves_all_workers_equal():
    *_, replica = steps_of(config_of(3, "diloco", period=7, bits=2, lr=0.7, momentum=0.0))
    *_, x = by_hand(3, (), 7, bits=2, outer_lr=0.7)
    torch.testing.assert_close(replica.x, x, rtol=0, atol=1e-12)
    assert (replica.x == replica.x[0]).all()


def test_choco_with_overlap_applies_each_message_one_step_later():
    options = {"compression": {"name": "bfloat16"}, "consensus_step": 0.6, "overlap": True}
    config = config_of(5, "choco_sgd", {"topology": "ring"}, **options)
    W = torch.tensor(build(load(config)).topology.matrices[0].toarray())
    x = public = Point().x.detach().double().flatten().repeat(5, 1)
    for replica in steps_of(config):
        x = x - LR * (x - targets(5)) + 0.6 * (W @ public - public)
        public = public + (x - public).bfloat16()
        torch.testing.assert_close(replica.x, x, rtol=0, atol=1e-12)


@pytest.mark.parametrize(
    "options", [{"bits": 1}, BOTH, {"overlap": True, "wire": {"name": "int8"}}], ids=str
)
def test_gossip_keeps_the_mean_with_lost_links_and_messages_in_flight(options):
    faults = [{"kind": "lose", "probability": 0.3, "of": "exchanges"}]
    config = config_of(config={"topology": "ring", "faults": faults}, period=99, **options)
    result, optimum = decentral.run(config), targets(5).mean(0)
    expected = optimum + (1 - LR) ** 14 * (Point().x.flatten() - optimum)
    torch.testing.assert_close(result.model.x.flatten(), expected, rtol=0, atol=1e-12)
    alone = decentral.run(config_of(5, "local_sgd", period=99)).metrics
    assert result.metrics.consensus_distance.iloc[-1] < 0.8 * alone.consensus_distance.iloc[-1]


@OPTIONS
def test_a_state_from_any_step_continues_exactly(options):
    config = config_of(period=4, config={"task": CASES["own layers"]["task"]}, **options)
    states = [copy_to_host(replica.state_dict()) for replica in steps_of(config)]
    for replica, state in zip(steps_of(config), states, strict=True):
        for name in "x", "buffers", "bytes_sent":
            torch.testing.assert_close(replica.state_dict()[name], state[name], rtol=0, atol=0)
        replica.x.zero_()
        replica.reset_state()
        replica.load_state_dict(state)


@OPTIONS
@pytest.mark.parametrize("name", ["gossip_pga", "local_sgd"])
@pytest.mark.parametrize("step", range(2, 6))
def test_a_nan_spoils_no_other_worker_and_no_anchor(options, name, step, caplog):
    momentum = {"optimizer": {"name": "sgd", "lr": LR, "momentum": 0.5}}
    for replica in steps_of(config_of(5, name, momentum, period=4, **options)):
        if replica.step == step:
            replica.x[0, 70] = math.nan
        assert replica.x[1:].isfinite().all()
        if "bits" in options:
            torch.testing.assert_close(replica.anchor, replica.anchor[1].expand(5, -1))
    assert (replica.x - targets(5).mean(0)).square().mean(-1).max() < 0.5  # 3 at the start
    assert "Worker 0 is not finite" in caplog.text


def test_anchors_that_a_failure_has_left_different_are_made_equal():
    for replica in steps_of(config_of(period=4, **BOTH)):
        if replica.step == 4:
            replica.anchor[2, 7] += 1
            replica.forget_exchanges()
    assert (replica.anchor == replica.anchor[0]).all()


@pytest.mark.parametrize("overlap", [False, True])
def test_bits_weight_workers_by_their_samples(overlap):
    config = config_of(3, "local_sgd", {"steps": 120}, period=4, bits=8, overlap=overlap)
    shards = [*torch.arange(9).split([1, 2, 6])]
    data = targets(9), torch.zeros(9)
    task = decentral.Task(Point(), lambda losses, _: losses.mean(), data, shards=shards)
    config |= {"task": {"name": task, "sampling": "full"}, "weighting": "samples"}
    assert (decentral.run(config).model.x.flatten() - targets(9).mean(0)).abs().max() < 0.02


ROTATED = {"compression": {"name": "rotated"}, "consensus_step": 1.0}
COMPRESSING = [
    {"name": "choco_sgd", **ROTATED},
    {"name": "choco_sgd", **ROTATED, "overlap": True},
    {"name": "gossip_pga", "period": 8, "bits": 1},
    {"name": "gossip_pga", "period": 8, **BOTH},
    {"name": "local_sgd", "period": 2, **BOTH},
    {"name": "diloco", "period": 4, "bits": 2},
]
WITH_GRADIENTS = [name for name in PRESETS if name in CASES and name not in ("cbo", "zo_sgd")]


@pytest.mark.parametrize(
    "case",
    [{"algorithm": each, "topology": "ring"} for each in COMPRESSING]
    + [CASES[name] for name in WITH_GRADIENTS],
    ids=lambda case: case["algorithm"]["name"],
)
def test_no_method_damages_a_trained_model_at_the_start_or_when_workers_change(case):
    faults = [{"kind": "kill", "worker": 1, "step": 4}, {"kind": "join", "worker": 1, "step": 9}]
    changes = {"faults": faults, "on_worker_failure": "shrink", "optimizer.lr": 1e-6}
    changes |= {key: case[key] for key in ("algorithm", "topology")}
    for replica in steps_of(load(config_of(5, "gossip_sgd"), changes)):
        # A step of the wire int8 is 0.024. Two bits on the whole model would move it by 0.5.
        assert (replica.x - Point().x.flatten()).abs().max() < 0.03


@OPTIONS
def test_bfloat16_follows_float64(options):
    config = config_of(period=4, config={"steps": 80}, **options)
    errors = [
        (decentral.run(config, dtype=dtype).model.x.flatten() - targets(5).mean(0)).std()
        for dtype in ("float64", "bfloat16")
    ]
    assert errors[1] < 1.2 * errors[0] + 0.01 < 0.1


def test_a_late_average_adds_the_change_of_buffers_but_makes_no_variance_negative():
    sent, now = torch.tensor([2.0, 9.0, 1.0]), torch.tensor([2.5, 1.0, -1.0])
    BufferAverages(sent).apply_late_(now, sent, torch.tensor([4.0, 3.0, 0.5]), 4)
    assert now.tolist() == [4.5, 1.0, -1.5]


@pytest.mark.parametrize(
    ("options", "message_steps", "period_steps"),
    [
        ({"bits": 2}, 1.0, 8 + 7 + 2 * 0.8),
        (BOTH, 1.0, 8),  # all is hidden, also both stages of the global average
        (BOTH, 1.1, 6 * 1.1 + 2),
        (BOTH, 3.0, (6 + 2 * 0.8) * 3),  # the link is always busy
    ],
)
def test_the_clock_hides_what_fits_into_a_step(options, message_steps, period_steps):
    size = ROWS * (WIDTH // 4 + 3)
    gbps = size * 8e-9 / (message_steps * 1e-3)
    network = {"compute_ms": 1, "latency_ms": 0, "overhead": 0, "bandwidth_gbps": gbps}
    changes = {"network": network | {"codec_ms": 0}, "steps": 24, "record": {"every": 8}}
    metrics = decentral.run(config_of(period=8, config=changes, **options)).metrics
    assert metrics.sim_time_s.diff().iloc[-1] == pytest.approx(period_steps * 1e-3)
    gossips = 6 if "overlap" in options else 7
    assert metrics.bytes_sent.diff().iloc[-1] == (5 * gossips + 2 * 4) * size


@pytest.mark.parametrize("accumulate", [1, 4])
def test_gradients_may_travel_during_the_last_backward_pass(accumulate):
    config = config_of(5, "parallel_sgd", {"gradient": {"accumulate": accumulate}}, bits=2)
    slow = {"compute_ms": 1, "bandwidth_gbps": 1e-4, "codec_ms": 0}
    waiting, hiding = (
        decentral.run(config, network=slow | {"overlap": overlap}).metrics.sim_time_s.iloc[-1]
        for overlap in (None, True)
    )
    assert waiting - hiding == pytest.approx(14 * 2e-3 / 3 / accumulate)


@OPTIONS
def test_records_need_no_exchange(options, monkeypatch):
    sizes, start_mean = [], StackedComm.start_mean

    def counting(comm, x, step, counted=True, *others):
        sizes.extend([] if counted else [x.shape[-1]])
        return start_mean(comm, x, step, counted, *others)

    monkeypatch.setattr(StackedComm, "start_mean", counting)
    for replica in steps_of(config_of(period=4, **options)):
        assert sizes in ([], [64]) or replica.step == 13  # a checksum; the last step evaluates


def test_the_recorded_consensus_distance_is_that_of_the_models():
    config = config_of(period=4, **BOTH)
    exact = [float((r.x - r.x.mean(0)).square().sum(1).mean().sqrt()) for r in steps_of(config)]
    assert [*decentral.run(config).metrics.consensus_distance] == pytest.approx(exact, rel=0.06)


def test_a_sketch_estimates_the_consensus_distance_within_a_few_percent():
    generator = torch.Generator().manual_seed(0)
    left, right = torch.randn(2, 8, 256, generator=generator)
    x = 5 + 1e-3 * (left[:, :, None] * right[:, None, :]).flatten(1)  # as after a batch of one
    sketches = [sketch(x, hash64(key)) for key in range(30)]
    ratios = torch.stack([(s - s.mean(0)).norm() for s in sketches]) / (x - x.mean(0)).norm()
    assert ratios.mean() == pytest.approx(1, abs=0.01)
    assert ratios.std() < 0.03
    assert all(a != b for a, b in pairwise(ratios))


@pytest.mark.parametrize("name", ["noloco", "sparseloco", "gasloc"])
def test_a_delay_that_discards_steps_is_warned_of(name):
    def warnings(**options):
        config = config_of(4, name, {"topology": "complete"}, period=4, **options)
        return " ".join(decentral.run(config).summary.get("warnings", ()))

    discarding = warnings(delay=2, keep=0)
    assert "discards the steps that workers take during an exchange, 2 of" in discarding
    assert "discards" not in warnings()
    assert "discards" not in warnings(delay=2)


class OwnPGA(StepRule):
    requires, plain_average = "doubly stochastic", True

    def step(self, replica):
        replica.local_step()
        replica.start_average()()


def own_pga(period: int):
    return Algorithm(OwnPGA(), Averaging.NEIGHBOURS, Every(period))


def result_of(name, **options):
    result = decentral.run(config_of(3, name, {"topology": "ring"}, **options))
    return result.model.x.tolist(), result.summary["final"]["sim_time_s"]


@OPTIONS
def test_a_users_copy_of_gossip_pga_takes_both_options(options):
    assert result_of(own_pga, period=4, **options) == result_of("gossip_pga", period=4, **options)


def test_bits_selects_the_compiled_codec_of_choco_and_streaming_diloco():
    for name, codec, options in (
        ("choco_sgd", "compression", {"consensus_step": 0.5}),
        ("streaming_diloco", "wire", {"period": 4, "delay": 2}),
    ):
        spelled_out = options | {codec: {"name": "rotated", "bits": 4}}
        assert result_of(name, bits=4, **options) == result_of(name, **spelled_out)
        assert PRESETS[name](**spelled_out).compiles_codec(10**7)


def test_a_users_rule_may_have_its_own_gossip():
    class Plain(ModelAverage):
        def encode(self, models):
            return models.x.clone()

        def apply(self, models, sent, received):
            models.x.add_(received(lambda message: message)[1] - sent)

    class Own(OwnPGA):
        custom_gossip = Plain()

    for options in {}, {"overlap": True}:
        own = result_of(Algorithm(Own(), Averaging.NEIGHBOURS, Every(4)), **options)
        torch.testing.assert_close(own, result_of("gossip_pga", period=4, **options))


def test_a_run_warns_that_bits_do_not_use_the_all_reduce():
    result = decentral.run(config_of(3, period=4, bits=2), **{"network.all_reduce": "tree"})
    assert "network.all_reduce=tree does not apply" in result.summary["warnings"][0]
