"""The benchmarks of benchmarks/networks/, in a small size."""

import json
from pathlib import Path

import pytest
import torch

import decentral
from benchmarks.networks import beside_ray_train, ray_train_tuning
from benchmarks.networks.ray_train_tuning import DDP, METHODS
from benchmarks.networks.whole_job_programs import jobs
from tests.helpers import hosts
from tests.helpers.small_benchmarks import check_fields, names_in, run_here, write_books


@pytest.mark.nightly
@pytest.mark.timeout(900)  # two_machines tunes its learning rates in about 25 runs of torchrun
@pytest.mark.parametrize("name", names_in("networks"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


@pytest.mark.nightly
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
    recipe = jobs.Recipe.of(real)
    simulated = decentral.run(jobs.config("transformer", METHODS[DDP], recipe, 20, **source))
    # The file has four digits.
    assert real["loss"] == pytest.approx(simulated.summary["final"]["eval_loss"], abs=1e-3)


def test_the_transformer_is_trained_tuned_and_tested_on_different_passages(tmp_path):
    file, job = Path(write_books(tmp_path)[1]), jobs.JOBS["transformer"]

    def passages(prepare):
        prepare(file, tmp_path)
        return [{*map(tuple, x.tolist())} for x, _ in torch.load(tmp_path / "data.pt")]

    (train, test), (same, validation) = passages(job.prepare), passages(job.prepare_tuning)
    assert train == same
    assert len(train | test | validation) == len(train) + len(test) + len(validation)


@pytest.mark.filterwarnings("ignore:`broadcast_buffers`")  # torch 2.9 lacks its replacement
def test_powersgd_is_tuned_with_the_batches_and_the_recipe_of_ddp(tmp_path):
    jobs.JOBS["transformer"].prepare(Path(write_books(tmp_path)[1]), tmp_path)

    def loss(powersgd):  # PowerSGD's first steps are exact
        method = jobs.Method(hosts=2, powersgd=powersgd)
        recipe = jobs.Recipe(0.003, beta1=0.5, weight_decay=0.3, embedding_ratio=5, clip_norm=1.0)
        return ray_train_tuning.held_out_loss("transformer", str(tmp_path), method, 6, recipe, 1)

    assert loss(8) == pytest.approx(loss(None), abs=1e-4)  # float32


@pytest.mark.parametrize("first", [1, 1.1, 1.2, 1.4])
def test_tuning_finds_the_shortest_length_from_any_first_one(first):
    runs = []

    def loss(method, steps, recipe):
        value = abs(recipe.lr - 0.15) + (100 if method == DDP else 115) / steps
        runs.append({"method": method, "steps": steps, "loss": value})
        return value

    lengths = (1, 1.1, 1.2, 1.3, 1.4)
    search = ray_train_tuning.Search(100, ray_train_tuning.tune_sgd, lengths, {"local_sgd": first})
    ray_train_tuning.tune(loss, search)
    assert ray_train_tuning.shortest_run(runs, "local_sgd")["steps"] == 120


@pytest.mark.parametrize("name", [DDP, "gossip_pga, 4 bits"])
def test_each_row_of_the_transformer_gets_twelve_trials(name):
    tried = set()

    def loss(recipe):
        tried.add(recipe)
        distance = abs(recipe.beta1 - 0.45) + abs(recipe.embedding_ratio - 40)
        return distance + (recipe.clip_norm is None)

    best = ray_train_tuning.tune_adamw(loss, METHODS[name]).stored()
    assert len(tried) == 12
    assert (best["beta1"], best["embedding_ratio"], best.get("clip_norm")) == (0.45, 40, 1.0)


def test_a_tuning_file_with_only_rates_gets_the_settings_that_it_was_tuned_with():
    old = {"method": DDP, "steps": 600, "lr": 0.003, "loss": 4.2}
    new = old | {"beta1": 0.6, "weight_decay": 0.04, "embedding_ratio": 5}

    def recipe(job, run):
        return jobs.Recipe.of(beside_ray_train.tuned_run(job, [run], beside_ray_train.FP16))

    assert recipe("transformer", old) == (0.003, 0.9, 0.1, 10, 1.0)
    assert recipe("transformer", new) == (0.003, 0.6, 0.04, 5, None)
    assert recipe("resnet", old) == jobs.Recipe(0.003)


def test_the_speed_up_is_that_of_the_training_over_the_fp16_hook(capsys):
    def row(method, loss, start, training):
        parts = {"start": start, "training": training, "end": 1}
        times = {"seconds": sum(parts.values()), "parts_s": parts}
        return {"method": method, "lr": 0.1, "steps": 8, "loss": loss, **times}

    beside_ray_train.print_table([row(beside_ray_train.FP16, 2, 70, 30), row("other", 2.1, 5, 20)])
    assert "| other | 0.1 | 8 | 2.100 (missed) | 2500 | 20 | 1.50 |" in capsys.readouterr().out
