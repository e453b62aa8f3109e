"""The benchmarks of benchmarks/networks/, in a small size."""

import json
from functools import partial
from pathlib import Path

import pytest
import torch

from benchmarks.networks import beside_ray_train, headline, ray_train_tuning
from benchmarks.networks.ray_train_tuning import DDP, METHODS
from benchmarks.networks.whole_job_programs import jobs
from tests.helpers import hosts
from tests.helpers.small_benchmarks import check_fields, names_in, write_books


@pytest.mark.nightly
@pytest.mark.timeout(900)
@pytest.mark.parametrize("name", names_in("networks"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_ray_train_trains_the_transformer_as_the_simulator_does(tmp_path):
    if reason := hosts.why_not():
        pytest.skip(reason)
    jobs.JOBS["transformer"].prepare(Path(write_books(tmp_path)[1]), tmp_path)
    job = "transformer", str(tmp_path), METHODS[DDP]
    with hosts.ray_hosts(jobs.HOSTS) as (made, environment):
        on_head = partial(made.run, 0, timeout_s=800, environment=environment)
        real = beside_ray_train.time_job(on_head, *job, headline.RECIPE, 20, processes=1)
    simulated = ray_train_tuning.held_out_loss(*job, 20, headline.RECIPE, 0)
    assert real["loss"] == pytest.approx(simulated, abs=1e-3)


def test_the_transformer_is_trained_tuned_and_tested_on_different_passages(tmp_path):
    file, job = Path(write_books(tmp_path)[1]), jobs.JOBS["transformer"]

    def passages(prepare):
        prepare(file, tmp_path)
        return [{*map(tuple, x.tolist())} for x, _ in torch.load(tmp_path / "data.pt")]

    (train, test), (same, validation) = passages(job.prepare), passages(job.prepare_tuning)
    assert train == same
    assert len(train | test | validation) == len(train) + len(test) + len(validation)


@pytest.mark.filterwarnings("ignore:`broadcast_buffers`")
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


def test_the_recipe_of_the_transformer_gets_twelve_trials():
    tried = set()

    def loss(recipe):
        tried.add(recipe)
        distance = abs(recipe.beta1 - 0.45) + abs(recipe.embedding_ratio - 40)
        return distance + (recipe.clip_norm is None)

    best = ray_train_tuning.tune_adamw(loss).stored()
    assert len(tried) == 12
    assert (best["beta1"], best["embedding_ratio"], best.get("clip_norm")) == (0.45, 40, 1.0)


def test_the_headline_has_the_tuned_recipe_of_ddp():
    file = beside_ray_train.TUNING.with_name("ray_train_tuning_transformer.json")
    tuned = ray_train_tuning.shortest_run(json.loads(file.read_text())["runs"], DDP)
    assert jobs.Recipe.of(tuned) == headline.RECIPE


def simulated(part, method, steps, loss):
    return {"part": part, "method": method, "steps": steps, "loss": loss}


def timed(method, first_s, step_s):
    return {"part": "times", "method": method, "slowdown": 1, "first_s": first_s, "step_s": step_s}


def test_the_time_of_a_job_includes_a_warmup_with_averaged_gradients_of_the_same_bits():
    gossip = "gossip_pga, 2 bits"
    runs = [simulated("steps", headline.FP16, 600, 4.1)]
    runs += [simulated("steps", gossip, 600, 4.2), simulated("steps", gossip, 630, 4.1)]
    runs += [timed("parallel_sgd, 2 bits", 20, 2), timed("parallel_sgd, 4 bits", 30, 3)]
    runs += [timed(gossip, 7, 1)]
    assert headline.training_s(runs, gossip, 1) == 20 + 2 * (63 - 12) + (630 - 63)


def test_the_seeds_that_are_reported_do_not_choose_the_bits():
    two, four = "parallel_sgd, 2 bits", "parallel_sgd, 4 bits"
    runs = [timed(two, 12, 1), timed(four, 12, 1)]
    for part, steps in {"choice": (600, 610, 620), "steps": (600, 700, 620)}.items():
        runs += map(simulated, [part] * 3, (headline.FP16, two, four), steps, [4.1] * 3)
    assert headline.best_methods(runs, slowdown=1) == [two]


def test_the_speed_up_is_that_of_the_training_over_the_fp16_hook(capsys):
    def row(method, loss, start, training):
        parts = {"start": start, "training": training, "end": 1}
        times = {"seconds": sum(parts.values()), "parts_s": parts}
        return {"method": method, "lr": 0.1, "steps": 8, "loss": loss, **times}

    beside_ray_train.print_table([row(beside_ray_train.FP16, 2, 70, 30), row("other", 2.1, 5, 20)])
    assert "| other | 0.1 | 8 | 2.100 (missed) | 2500 | 20 | 1.50 |" in capsys.readouterr().out
