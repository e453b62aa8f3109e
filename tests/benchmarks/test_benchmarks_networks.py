"""The benchmarks of benchmarks/networks/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.timeout(900)  # two_machines tunes its learning rates in about 25 runs of torchrun
@pytest.mark.parametrize("name", names_in("networks"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)
