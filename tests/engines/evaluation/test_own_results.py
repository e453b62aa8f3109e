"""Each worker's own result: on the common test set, and on data like its own."""

import json

import numpy as np
import pandas
import pytest
import torch
from torch import nn

import decentral
from decentral.config.reading import load
from decentral.engines.evaluation.own_models import columns
from decentral.engines.experiment import build
from decentral.records.run_directory import read_workers
from decentral.tasks import fetch
from decentral.tasks.sampling.own_test import random_parts, select_worker_test_samples

UNEQUAL = {"task.partition": {"kind": "dirichlet", "alpha": 0.1}}


def test_test_samples_have_the_mix_of_the_training_data():
    labels = torch.arange(3).repeat(100)  # 100 of each class
    counts = torch.tensor([[10, 0, 0], [5, 5, 0], [1, 1, 2]])
    chosen = select_worker_test_samples(labels, counts, torch.arange(3), seed=0, max_samples=1000)
    assert chosen is not None
    mixes = [np.bincount(labels[row], minlength=3).tolist() for row in chosen]
    assert mixes == [[100, 0, 0], [50, 50, 0], [25, 25, 50]]
    assert all(len(row.unique()) == 100 for row in chosen)
    missing = torch.tensor([[1, 0, 0, 1]])
    assert (
        select_worker_test_samples(labels, missing, torch.arange(4), seed=0, max_samples=1000)
        is None
    )


@pytest.mark.parametrize("sizes", [(20, 20), (10, 30)])
def test_own_figures_by_hand(sizes):
    """Two workers that learn nothing, with test samples of their own, as many or not."""
    generator = torch.Generator().manual_seed(0)
    inputs, target = torch.randn(40, 3, generator=generator), torch.arange(40) % 2
    torch.manual_seed(0)
    model, data = nn.Linear(3, 2), (inputs, target)
    parts = torch.arange(40).split(sizes)
    loss = nn.functional.cross_entropy
    task = decentral.Task(model, loss, data, data, test_shards=parts)
    result = decentral.run(
        {"workers": 2, "steps": 1, "task": task},
        optimizer={"name": "sgd", "lr": 0.0},
        algorithm={"name": "local_sgd", "period": 100},
    )
    output = model(inputs).detach()
    right = (output.argmax(1) == target).double()
    rows, last = result.workers, result.metrics.iloc[-1]
    own = [right[part].mean().item() for part in parts]
    assert rows.worker.tolist() == [0, 1]
    assert rows.own_accuracy.tolist() == pytest.approx(own)
    assert rows.eval_accuracy.tolist() == pytest.approx([right.mean().item()] * 2)
    losses = [loss(output[part], target[part]).item() for part in parts]
    assert rows.own_loss.tolist() == pytest.approx(losses, rel=1e-5)
    assert last.own_accuracy_worst == pytest.approx(min(own))
    assert last.own_accuracy_workers == pytest.approx(sum(own) / 2)


def test_equal_models_have_equal_results_on_any_part_of_the_test_set(quick):
    """Digits have 360 test samples."""
    config = quick | {"algorithm": {"name": "parallel_sgd"}, "topology": None, "steps": 3}
    part, whole = (decentral.run(config, **{"record.worker_test_samples": n}) for n in (90, 360))
    accuracy = whole.metrics.eval_accuracy.iloc[-1]
    assert whole.workers.eval_accuracy.tolist() == pytest.approx([accuracy] * 4)
    inputs, target = fetch(build(load(config)).task.test, random_parts(360, 4)[0])
    expected = torch.nn.functional.cross_entropy(part.model(inputs.double()), target).item()
    assert part.workers.eval_loss.tolist() == pytest.approx([expected] * 4, rel=1e-5)


@pytest.mark.slow
def test_the_file_has_each_worker_and_is_compact(quick, tmp_path):
    keys = UNEQUAL | {"workers": 50, "steps": 6, "record": {"every": 2, "evaluate_every": 2}}
    result = decentral.run(quick, out=tmp_path / "run", **keys)
    rows = read_workers(tmp_path / "run")
    assert [row["step"] for row in rows] == [2, 4, 6]
    written = pandas.concat([pandas.DataFrame(row) for row in rows], ignore_index=True)
    pandas.testing.assert_frame_equal(
        written.rename(columns={"workers": "worker"}), result.workers, rtol=1e-5
    )
    assert (tmp_path / "run" / "workers.jsonl").stat().st_size < 50 * 3 * 8 * 12


@pytest.mark.slow
def test_a_resumed_run_has_all_evaluations(quick, tmp_path):
    keys = {"record": {"every": 2, "evaluate_every": 2}, "steps": 8}

    def stop(progress):
        if progress.step == 4:
            progress.stop()

    decentral.run(quick, out=tmp_path, callbacks=[stop], **keys)
    resumed = decentral.resume(tmp_path)
    assert resumed.workers.step.unique().tolist() == [2, 4, 6, 8]


def test_lines_of_strangers_are_ignored(tmp_path):
    good = {"step": 2, "workers": [0, 1], "eval_accuracy": [0.5, None]}
    wrong = [
        {"step": "2", "workers": [0], "eval_loss": [1.0]},
        {"step": 2, "workers": [0], "eval_loss": [1.0, 2.0]},
        {"step": 2, "workers": [0], "eval_loss": ["<b>"]},
        {"step": 2, "eval_loss": [1.0]},
        [1],
    ]
    text = "\n".join([*map(json.dumps, [*wrong, good]), "{", "[" * 100_000])
    (tmp_path / "workers.jsonl").write_text(text)
    assert read_workers(tmp_path) == [good]


@pytest.mark.parametrize("name", ["eval_loss", "eval_accuracy"])
def test_a_worker_that_has_diverged_is_the_worst(name):
    assert np.isnan(columns({"workers": [0, 1, 2], name: [0.5, np.nan, 0.7]}, {})[f"{name}_worst"])
