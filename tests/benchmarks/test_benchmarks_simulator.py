"""The benchmarks of benchmarks/simulator/, in a small size."""

import pytest

from benchmarks.simulator.programs import OTHERS, TUNED
from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("name", names_in("simulator"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_own_models_measures_every_program(outputs):
    sizes = outputs["own_models"][0]["sizes"]
    assert [(row["model"], row["workers"]) for row in sizes] == [(m, 3) for m in TUNED | OTHERS]
    for row in sizes:  # stored numbers have four digits
        assert row["ratio"] == pytest.approx(row["loop_ms"] / row["step_ms"], rel=2e-3)
