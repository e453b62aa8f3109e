"""The benchmarks of benchmarks/faults/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("name", names_in("faults"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_a_ray_run_resumes_after_its_driver_was_killed(outputs):
    (row,) = outputs["driver_kills"][0]["engines"]
    assert row["kills"] == row["resumed"] == 1
    assert row["largest_difference"] <= 1e-6
    assert row["left_after_15_s"] == []


def test_a_soak_run_finishes_after_a_worker_was_killed(outputs):
    result, _ = outputs["soak"]
    assert result["faults"] == {"kill": 1, "hang": 0, "loss": 0}
    assert result["runs_that_ended"] == result["runs_whole"] == result["runs"]
    assert result["processes_left"] == 0
    assert result["holds"]
