"""The benchmarks of benchmarks/networks/, in a small size."""

import json

import pytest
import torch

import decentral
from benchmarks.networks import beside_ray_train, ray_train_tuning
from benchmarks.networks.ray_train_tuning import DDP, METHODS
from benchmarks.networks.whole_job_programs import jobs
from tests.helpers import hosts
from tests.helpers.small_benchmarks import check_fields, names_in, run_here, write_books

pytestmark = pytest.mark.nightly


@pytest.mark.timeout(900)  # two_machines tunes its learning rates in about 25 runs of torchrun
@pytest.mark.parametrize("name", names_in("networks"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


@pytest.mark.timeout(900)
def test_ray_train_trains_the_transformer_as_the_simulator_does(outputs, tmp_path):
    if reason := hosts.why_not():
        pytest.skip(reason)
    books, out = write_books(tmp_path)[1], tmp_path / "out.json"
    options = ["--books", books, "--method", DDP, "--steps", "20", "--out", str(out)]
    run_here("beside_ray_train", options)
    (real,) = json.loads(out.read_text(encoding="utf-8"))["runs"]
    jobs.JOBS["transformer"].prepare(tmp_path / "books.jsonl", tmp_path)
    source = {"folder": str(tmp_path), "step_s": 0.0}
    simulated = decentral.run(jobs.config("transformer", METHODS[DDP], real["lr"], 20, **source))
    # The file has four digits.
    assert real["loss"] == pytest.approx(simulated.summary["final"]["eval_loss"], abs=1e-3)


def test_the_transformer_is_trained_tuned_and_tested_on_different_novels(tmp_path):
    file, job = tmp_path / "books.jsonl", jobs.JOBS["transformer"]
    file.write_text("".join(json.dumps({"text": 99 * letter}) + "\n" for letter in "abcdefghijkl"))

    def letters(prepare):
        prepare(file, tmp_path)
        return [bytes(x.unique().tolist()) for x, _ in torch.load(tmp_path / "data.pt")]

    assert letters(job.prepare) == [b"cdefghij", b"ak"]
    assert letters(job.prepare_tuning) == [b"cdefghij", b"bl"]


@pytest.mark.parametrize("first", [1, 1.1, 1.2, 1.4])
def test_tuning_finds_the_shortest_length_from_any_first_one(first):
    runs = []

    def loss(method, steps, lr):
        value = abs(lr - 1) + (100 if method == DDP else 115) / steps
        runs.append({"method": method, "steps": steps, "loss": value})
        return value

    search = ray_train_tuning.Search(100, 1, (1, 1.1, 1.2, 1.3, 1.4), {"other": first})
    ray_train_tuning.tune(loss, search)
    assert ray_train_tuning.shortest_run(runs, "other")["steps"] == 120


def test_the_speed_up_is_that_of_the_training_over_the_fp16_hook(capsys):
    def row(method, loss, start, training):
        parts = {"start": start, "training": training, "end": 1}
        times = {"seconds": sum(parts.values()), "parts_s": parts}
        return {"method": method, "steps": 9, "loss": loss, **times}

    beside_ray_train.print_table([row(beside_ray_train.FP16, 2, 70, 30), row("other", 2.1, 5, 20)])
    assert "| other | 9 | 2.100 (missed) | 20 | 1.50 | 5 | 1 | 26 |" in capsys.readouterr().out
