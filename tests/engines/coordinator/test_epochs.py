"""An epoch is one pass over the data, however the workers change."""

import json
import random

import pytest
import ray
import torch

import decentral
from decentral import UserError
from decentral.config.reading import load
from decentral.core.data_order import DataOrder
from decentral.engines.experiment import build
from tests.helpers.layered import as_format
from tests.helpers.running import running
from tests.helpers.runs import assert_same_records, same_model, sign, stop_at

pytestmark = pytest.mark.slow

SAMPLES, BATCH = 61, 2
CONFIG = {
    "engine": "sim",
    "workers": 4,
    "dtype": "float64",
    "task": {"name": f"{__name__}:counting", "batch_size": BATCH},
    "optimizer": {"name": "sgd", "lr": 1.0},
    "algorithm": {"name": "parallel_sgd"},
    "network": {"compute_ms": 1},
    "record": {"every": 1},
    "on_worker_failure": "shrink",
}


def negative_sum(output, target):
    return -output.sum()


def counting(workers, seed):
    """Each sample has a weight, which grows by 1 / workers whenever the sample is read."""
    model = torch.nn.Embedding.from_pretrained(torch.zeros(SAMPLES, 1), freeze=False)
    return decentral.Task(model, negative_sum, (torch.arange(SAMPLES), torch.zeros(SAMPLES)))


class Reads:
    """A callback that keeps how often each sample has been read, after each step."""

    def __init__(self, accumulate=1):
        self._weight, self._accumulate = torch.zeros(SAMPLES), accumulate
        self.counts = [torch.zeros(SAMPLES)]

    def __call__(self, progress):
        weight = progress.model.weight.detach().flatten().clone()
        added = (weight - self._weight) * progress.metrics["workers"] * self._accumulate
        self._weight = weight
        self.counts.append(self.counts[-1] + added.round())


def misplaced(counts):
    """Return the number of reads that came before the last epoch was complete."""
    return int((counts.sum() // SAMPLES - counts).clamp(min=0).sum())


def kill(worker, step):
    return {"kind": "kill", "worker": worker, "step": step}


@pytest.mark.nightly_except("0", "1", "2", "3")
@pytest.mark.parametrize("seed", range(40))
def test_each_epoch_reads_each_sample_once(tmp_path, seed):
    rng, faults, absent = random.Random(seed), [], set()
    for step in sorted(rng.sample(range(1, 60), 6)):
        worker = rng.choice([1, 2])
        faults.append(
            {"kind": "join" if worker in absent else "kill", "worker": worker, "step": step}
        )
        absent ^= {worker}
    accumulate = rng.choice([1, 2])
    config = CONFIG | {"steps": 70, "faults": faults, "gradient": {"accumulate": accumulate}}
    reads = Reads(accumulate)
    for stop in (*sorted(rng.sample(range(1, 60), 3)), None):
        keys = {"workers": rng.randint(3, 7), "seed": seed, "callbacks": [reads, *stop_at(stop)]}
        result = decentral.run(config, out=tmp_path, auto_resume=True, **keys)

    metrics = result.metrics
    assert [int(each.sum()) for each in reads.counts[1:]] == [
        *(metrics.workers * BATCH * accumulate).cumsum()
    ]
    assert result.summary["passes"] == metrics.passes.iloc[-1] == reads.counts[-1].sum() / SAMPLES
    # Shards differ by one sample, so some workers begin their next epoch a little earlier.
    epoch = int(reads.counts[metrics.passes.first_valid_index()].sum()) // SAMPLES
    for counts in reads.counts:
        is_settled = counts.sum() >= (epoch + 2) * SAMPLES
        assert misplaced(counts) <= (0 if is_settled else 7 * (epoch + 1))
        assert not is_settled or counts.max() - counts.min() <= 1
    assert is_settled


def test_a_resume_after_a_change_gives_the_same_batches(tmp_path):
    config = CONFIG | {"steps": 20, "faults": [kill(1, 3), kill(2, 12)]}
    decentral.run(config, out=tmp_path, callbacks=stop_at(9))
    assert same_model(decentral.resume(tmp_path), decentral.run(config))


def test_workers_that_read_equal_parts_have_equal_weights():
    experiment = build(load(CONFIG | {"steps": 6, "weighting": "samples"}))
    weighting = experiment.weighting(torch.tensor([1, 2, 3]), [1, 2, 3])
    assert weighting is not None
    assert weighting.sample_weights.tolist() == [1, 1, 1]


def test_a_split_that_is_the_experiment_is_not_mixed(quick):
    experiment, order = build(load(quick)), DataOrder((0, 1, 2, 3), 4).changed(3, [0, 1, 2])
    drawn = experiment.data.sampler([1], order.members, order=order).indices(5)
    assert drawn.equal(experiment.data.sampler([1]).indices(5))


def change_checkpoint(run, change):
    (file,) = run.glob("checkpoints/*/coordinator.json")
    state = json.loads(file.read_text())
    change(state)
    file.write_text(json.dumps(state))
    sign(file.parent)


def test_a_run_of_0_8_continues_with_todays_order_of_samples(tmp_path):
    config = CONFIG | {"workers": 3, "steps": 20, "faults": [kill(1, 4)]}
    reads, expected = Reads(), Reads()
    decentral.run(config, callbacks=[expected])
    decentral.run(config, out=tmp_path, callbacks=[reads, *stop_at(2)])
    as_format(tmp_path, 9)
    decentral.resume(tmp_path, callbacks=[reads])
    assert reads.counts[20].equal(expected.counts[20])


@pytest.mark.parametrize("forged", [{"split": 0}, {"since": 99}, {"drawn": -1}, {"members": [[]]}])
def test_a_forged_order_is_refused(tmp_path, forged):
    decentral.run(CONFIG, steps=9, faults=[kill(1, 1)], out=tmp_path, callbacks=stop_at(2))
    change_checkpoint(tmp_path, lambda state: state["order"].update(forged))
    with pytest.raises(UserError, match="not a valid state"):
        decentral.resume(tmp_path)


@pytest.mark.parametrize(
    "forged",
    [{"epoch": {"data_size": 61, "steps": 0, "samples": 8}}, {"epoch": 1}, {"evaluations": [[]]}],
)
def test_a_forged_progress_is_refused(tmp_path, forged):
    decentral.run(CONFIG, epochs=1, out=tmp_path, callbacks=stop_at(2))
    change_checkpoint(tmp_path, lambda state: state["progress"].update(forged))
    with pytest.raises(UserError, match="not a valid state"):
        decentral.resume(tmp_path)


def test_a_run_that_loses_workers_reads_as_many_samples_as_one_that_does_not():
    summary = decentral.run(CONFIG, epochs=2, faults=[kill(1, 4), kill(2, 4)]).summary
    assert summary["passes"] == decentral.run(CONFIG, epochs=2).summary["passes"] == 128 / SAMPLES
    assert "warnings" not in summary


def test_a_run_of_0_9_keeps_the_steps_of_its_epochs(tmp_path):
    config, reads = CONFIG | {"epochs": 2, "faults": [kill(1, 4), kill(2, 4)]}, Reads()
    decentral.run(config, out=tmp_path, callbacks=[reads, *stop_at(2)])
    as_format(tmp_path, 10)
    decentral.resume(tmp_path, callbacks=[reads, *stop_at(6)])
    summary = decentral.resume(tmp_path, callbacks=[reads]).summary
    assert summary["final"]["step"] == 16
    assert "each epoch of this run has 8 steps" in summary["warnings"][0]


@pytest.mark.nightly
def test_a_resume_for_more_workers_than_start_reads_all_samples(cluster, tmp_path):
    reads, options = Reads(), {"cpus_per_worker": ray.cluster_resources()["CPU"] // 3}
    config = CONFIG | {"engine": "ray", "workers": 3, "steps": 30, "ray": options}
    decentral.run(config, out=tmp_path, callbacks=[reads, *stop_at(4)])
    decentral.resume(tmp_path, workers={"min": 2, "max": 8}, callbacks=[reads])
    assert not any(map(misplaced, reads.counts))


@pytest.mark.nightly
def test_an_elastic_run_makes_its_passes_with_the_workers_that_fit(cluster):
    """Three of eight workers fit. They read what a fixed run of three reads."""
    cpus, reads = ray.cluster_resources()["CPU"] // 3, Reads()
    keys = {"engine": "ray", "workers": {"min": 2, "max": 8}, "ray": {"cpus_per_worker": cpus}}
    result = decentral.run(CONFIG | keys, epochs=2, callbacks=[reads])
    assert (len(result.metrics), result.summary.get("warnings")) == (22, None)
    assert result.summary["passes"] == 22 * 3 * BATCH / SAMPLES
    fixed = Reads()
    decentral.run(CONFIG, workers=3, epochs=2, callbacks=[fixed])
    torch.testing.assert_close(reads.counts, fixed.counts)


@pytest.mark.nightly
def test_both_engines_read_the_same_samples(cluster):
    faults = [kill(1, 3), {"kind": "join", "worker": 1, "step": 14}]
    config = CONFIG | {"workers": 3, "steps": 30, "faults": faults}
    real, sim = decentral.run(config, engine="ray"), decentral.run(config)
    assert_same_records(real.metrics, sim.metrics)
    torch.testing.assert_close(real.model.weight, sim.model.weight, rtol=1e-9, atol=0)


def test_after_a_real_failure_workers_read_what_the_simulator_reads(cluster):
    """The failure interrupts a segment of ten steps. The simulator follows the recorded step."""
    config = CONFIG | {"workers": 3, "steps": 30, "record": {"every": 10}}
    with running(config) as run:
        run.until(10)
        run.kill(1)
        run.end()
        weight = run.coordinator.average_model().weight
    (failure,) = run.coordinator.failures
    assert failure.step == 11
    sim = decentral.run(config, faults=[kill(1, 11)])
    assert run.records[-1]["passes"] == sim.summary["passes"]
    assert ((weight - sim.model.weight).abs() > 1e-9).sum() <= 3 * BATCH  # of the failed step
