"""The clock and `plan` send buckets during the backward pass, where real workers do."""

import json

import numpy as np
import pytest

import decentral
from decentral.analysis.sweeps.spec import identify
from decentral.config.reading import load
from decentral.core.events import Event
from decentral.engines.clock.backward import early_sending
from decentral.engines.experiment import build
from decentral.topology.timing.clock import Clock
from tests.helpers.command_line import call
from tests.helpers.layered import LAYERED, as_format
from tests.helpers.runs import Diary, rows_of

pytestmark = pytest.mark.slow
STEP_S, LATENCY_S = 0.03, 1e-4
BUCKETS = 8 * np.array([190 * 210, 200 * 190, 170 * 200])  # bytes, in the order in which they leave
# The config of each method, and the models and latencies in one exchange of three workers.
METHODS = {
    "gossip": ({"algorithm": "gossip_sgd", "topology": "ring"}, 2, 1),
    "parallel": ({"algorithm": "parallel_sgd"}, 4 / 3, 4),
    "local": ({"algorithm": {"name": "local_sgd", "period": 1}}, 4 / 3, 4),
    "diloco": ({"algorithm": {"name": "diloco", "period": 1}}, 4 / 3, 4),
}
PARALLEL = LAYERED | METHODS["parallel"][0]
AFTER = {"network.overlap": False}


def step_s(config, **changes):
    return decentral.run(config, steps=2, **changes).metrics.sim_time_s.iloc[-1] / 2


def queued_s(sizes, byte_s, backward_s=STEP_S * 2 / 3):
    """Return when a link has sent buckets that become ready one after another."""
    ready, free = STEP_S - backward_s, 0.0
    for size in sizes:
        ready += backward_s * size / sum(sizes)
        free = max(free, ready) + size * byte_s
    return free


@pytest.mark.parametrize(("gbps", "batches"), [(5, 1), (0.1, 1), (0.1, 3)])
@pytest.mark.parametrize("method", METHODS)
def test_a_step_ends_when_its_last_bucket_has_arrived(method, gbps, batches):
    config, models, latencies = METHODS[method]
    changes = {"network.bandwidth_gbps": gbps, "gradient.accumulate": batches}
    sent_s = queued_s(BUCKETS, models * 8e-9 / gbps, STEP_S * 2 / 3 / batches)
    assert step_s(LAYERED | config, **changes) == pytest.approx(sent_s + latencies * LATENCY_S)


def two_stages_s(sizes, byte_s, latency_s):
    """Play through a quantized mean on one link: each bucket is sent, and then the previous one."""
    now, free, arrivals = STEP_S / 3, 0.0, []

    def send(size):
        nonlocal free
        free = max(free, now) + size * byte_s
        return free + latency_s

    for k, size in enumerate(sizes):
        now += STEP_S * 2 / 3 * size / sum(sizes)
        arrivals.append(send(size))
        if k:
            now = max(now, arrivals[k - 1])
            send(sizes[k - 1])
    now = max(now, arrivals[-1])
    return send(sizes[-1])


@pytest.mark.parametrize(("size", "latency_s"), [(10**5, 0), (10**3, 0), (1, 0.008)])
@pytest.mark.parametrize(("count", "merged"), [(5, [1] * 5), (20, [3] * 6 + [2])])
def test_a_quantized_mean_sends_both_stages_in_buckets(count, merged, size, latency_s):
    experiment, bandwidth = build(load(PARALLEL, {"algorithm.bits": 4})), 1e8
    early = early_sending(experiment.config, experiment.algorithm, [25 * 2**20] * count)
    clock = Clock(np.full(3, STEP_S), latency_s, bandwidth, early=early)
    clock.advance(Event("compute", 0, 0))
    for _ in range(2):
        clock.advance(Event("direct", 0, count * size))
    expected = two_stages_s([n * size for n in merged], 2 / bandwidth, latency_s)
    assert clock.time_s == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize(
    "changes",
    [{"workers": 2}, {"algorithm": {"name": "gossip_pga", "period": 4}, "topology": "ring"}],
)
def test_a_quantized_message_of_one_stage_leaves_as_others_do(changes):
    config = load(PARALLEL, changes | {"algorithm.bits": 4, "network.bandwidth_gbps": 0.01})
    sending_s = step_s(config, **AFTER) - STEP_S - LATENCY_S
    expected = queued_s(BUCKETS, sending_s / BUCKETS.sum()) + LATENCY_S
    assert step_s(config) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("bandwidth", [1e8, 8e8, 1e9, 1e10])
def test_any_bucket_can_determine_the_end(bandwidth):
    experiment, sizes = build(load(PARALLEL)), [n * 10**6 for n in (3, 3, 3, 8, 1)]
    early = early_sending(experiment.config, experiment.algorithm, sizes[::-1])
    clock = Clock(np.full(2, STEP_S), 0.0, bandwidth, early=early)
    clock.advance(Event("compute", 0, 0))
    clock.advance(Event("everyone", 0, sum(sizes)))
    assert clock.time_s == pytest.approx(queued_s(sizes, 1 / bandwidth))


@pytest.mark.parametrize(("kind", "gpus"), [("everyone", 0), ("everyone", 1), ("group", 1)])
def test_distant_workers_send_early_only_over_nccl_and_groups_never(kind, gpus):
    config = load(PARALLEL, {"ray.gpus_per_worker": gpus})
    times = []
    for early in (early_sending(config, build(load(PARALLEL)).algorithm, [*BUCKETS]), None):
        clock = Clock(np.full(3, STEP_S), 0.015, 1e8, early=early, groups=[np.arange(3)])
        clock.advance(Event("compute", 0, 0))
        clock.advance(Event(kind, 0, 10**6))
        times.append(clock.time_s)
    assert (times[0] < times[1]) == (kind == "everyone" and gpus == 1)


@pytest.mark.parametrize(
    "changes",
    [
        {"gradient.clip_norm": 1, "gradient.clip_before_average": True},
        {"gradient.autocast": "float16", "dtype": "float32", "task.widths": [300, 300, 300]},
        {"weighting": "samples"},
        {"ray.send_early": False},
        {"ray.compile": True},
        {"task.widths": [300, 301]},
    ],
    ids=str,
)
def test_other_runs_send_after_the_step(changes):
    config = load(PARALLEL, changes)
    assert step_s(config) == step_s(config, **AFTER)


def test_an_explicit_overlap_hides_nothing_or_the_whole_backward_pass():
    config = load(PARALLEL, {"network.bandwidth_gbps": 0.1})
    plain_s = STEP_S + 4 / 3 * BUCKETS.sum() * 8e-8 + 4 * LATENCY_S
    assert step_s(config, **AFTER) == pytest.approx(plain_s)
    assert step_s(config, **{"network.overlap": True}) == pytest.approx(plain_s - STEP_S * 2 / 3)


def test_an_earlier_run_continues_with_todays_clock_and_says_so_once(tmp_path):
    config, watcher = load(PARALLEL, {"checkpoint.every": 2}), Diary()
    decentral.run(config, out=tmp_path, steps=2)
    as_format(tmp_path, 7)
    for steps in (4, 6):
        decentral.run(config, out=tmp_path, steps=steps, auto_resume=True, watcher=watcher)
    steps_s = np.diff([row["sim_time_s"] for row in rows_of(tmp_path)])[-4:]
    assert steps_s == pytest.approx(step_s(config))
    assert sum("the simulated clock lets more" in line for line in watcher.said) == 1


@pytest.mark.parametrize(
    ("model", "sizes"),
    [
        ("--parameters 1e6", [10**6] * 8),
        ("--parameters 1e6 --no-send-early", [8 * 10**6]),
        ("--task tests.helpers.layered:task --no-send-early", [BUCKETS.sum()]),
        ("--task tests.helpers.layered:task", BUCKETS),
        ("--task tests.helpers.layered:task gradient.clip_norm=1", BUCKETS),
        (
            "--task tests.helpers.layered:task gradient.clip_norm=1"
            " gradient.clip_before_average=true",
            [BUCKETS.sum()],
        ),
    ],
)
def test_a_plan_knows_the_buckets(model, sizes, capsys):
    cluster = "--workers 3 --bandwidth-gbps 1 --latency-ms 0.1 --compute-ms 30 --dtype float64"
    said = call(capsys, *f"plan {cluster} --method parallel_sgd --json {model}".split())
    (exact,) = [each for each in json.loads(said)["estimates"] if each["bits"] is None]
    assert exact["step_s"] == pytest.approx(queued_s(sizes, 4 / 3 * 8e-9) + 4 * LATENCY_S)


def test_a_sweep_does_not_reuse_a_run_that_sends_at_another_time():
    late = load(PARALLEL, {"ray.send_early": False})
    assert identify(late, str) != identify(load(PARALLEL), str)
