"""The benchmarks of benchmarks/methods/, in a small size."""

import json

import pytest

from tests.helpers.small_benchmarks import (
    check_fields,
    names_in,
    run_here,
    write_pretrained,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", names_in("methods"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_lora_sends_less_with_quantized_gradients(outputs, tmp_path):
    out = tmp_path / "out.json"
    options = [*write_pretrained(tmp_path), "--quantized", "--seeds", "1", "--length", "4"]
    assert "worth" in run_here("lora", [*options, "--out", str(out)])
    sent = {run["method"]: run["sent_mb"] for run in json.loads(out.read_text())["runs"]}
    assert sent["DDP"] > sent["2 bits"] > sent["one machine"] == 0
    with pytest.raises(AssertionError, match="averages in each step"):
        run_here("lora", [*options, "--period", "5"])
