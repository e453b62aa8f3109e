"""The benchmarks of benchmarks/methods/, in a small size."""

import json

import pytest

from tests.helpers.small_benchmarks import (
    check_fields,
    names_in,
    run_here,
    write_books,
    write_pretrained,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", names_in("methods"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_language_models_trains_only_the_runs_that_are_missing(outputs):
    before, _ = outputs["language_models"]
    out = outputs.folder / "language_models.json"
    options = [*write_books(outputs.folder), "--out", str(out), "--width", "16", "--runs", "1"]
    run_here("language_models", [*options, "--steps", "8"])
    after = json.loads(out.read_text(encoding="utf-8"))
    assert after["runs"][:-1] == before["runs"]
    assert after["runs"][-1]["config"] not in [run["config"] for run in before["runs"]]
    with pytest.raises(AssertionError, match="other settings"):
        run_here("language_models", [*options, "--steps", "9"])


def test_language_models_of_one_learning_rate_are_the_main_ones(tmp_path):
    out = tmp_path / "out.json"
    options = [*write_books(tmp_path), "--out", str(out), "--width", "16", "--steps", "8"]
    run_here("language_models", [*options, "--seeds", "1", "--lr", "0.01"])
    runs = json.loads(out.read_text(encoding="utf-8"))["runs"]
    assert [run["method"] for run in runs] == [
        "parallel_sgd",
        "diloco",
        "streaming_diloco, 4 bits",
        "noloco, new partners",
        "diloco, momentum 0.8",
    ]
    assert {(run["config"]["workers"], run["config"]["optimizer"]["lr"]) for run in runs} == {
        (8, 0.01)
    }


def test_lora_sends_less_with_quantized_gradients(outputs, tmp_path):
    out = tmp_path / "out.json"
    options = [*write_pretrained(tmp_path), "--quantized", "--seeds", "1", "--length", "4"]
    assert "worth" in run_here("lora", [*options, "--out", str(out)])
    sent = {run["method"]: run["sent_mb"] for run in json.loads(out.read_text())["runs"]}
    assert sent["DDP"] > sent["2 bits"] > sent["one machine"] == 0
    with pytest.raises(AssertionError, match="averages in each step"):
        run_here("lora", [*options, "--period", "5"])
