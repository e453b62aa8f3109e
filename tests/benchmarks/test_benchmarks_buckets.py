"""The benchmarks of benchmarks/buckets/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", names_in("buckets"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_sites_train_no_sample_twice_and_peft_loads_their_adapters(outputs):
    result, _ = outputs["sites_lora"]
    assert result["steps_counted"] >= result["settings"]["steps"]
    assert result["samples_trained_twice"] == 0
    loss = result["loss"]
    assert loss["saved_by_peft"] == loss["exported"] < loss["untrained"]
