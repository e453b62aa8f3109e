"""The benchmarks of benchmarks/simulator/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("name", names_in("simulator"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_simulator_rate_measures_the_sizes_asked_for(outputs):
    sizes = outputs["simulator_rate"][0]["sizes"]
    models = ["mlp", "cnn", "gpt"]
    assert [(row["model"], row["workers"]) for row in sizes] == [(model, 3) for model in models]
    assert {row["parameters"] for row in sizes if row["model"] == "mlp"} == {19_210}
    for row in sizes:
        assert 1 < row["at_once"] <= row["workers"]
        assert min(row[key] for key in ("step_ms", "ratio", "one_by_one_ratio")) > 0
