"""The benchmarks of benchmarks/networks/, in a small size."""

import sys

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.timeout(900)  # two_machines tunes its learning rates in about 25 runs of torchrun
@pytest.mark.parametrize("name", names_in("networks"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_the_parts_of_a_start_sum_to_its_total(outputs):
    result, _ = outputs["startup"]
    start, rows = result["start"], result["steering"]
    assert sum(start["parts_s"].values()) == pytest.approx(start["seconds"], rel=1e-2)
    assert all(seconds > 0 for seconds in start["processor_s"].values())
    assert ("fork server" in start["processor_s"]) == (sys.platform == "linux")
    (short, short_ms), (long, long_ms) = ((row["steps"], row["segment_ms"]) for row in rows)
    assert (short, long) == (1, 5)
    at_zero = short_ms - (long_ms - short_ms) / 4
    assert result["segment_ms"] == pytest.approx(at_zero, rel=0.01, abs=0.01)
    waiting = result["waiting"]  # 22 steps after the first segment, which ends at 8, 10, 16, ...
    assert [waiting[name]["calls"] for name in ("segment", "ahead", "all")] == [5, 1, 1]
    assert all(row["step_ms"] > 20 for row in waiting.values())
