"""The benchmarks of benchmarks/methods/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import (
    check_fields,
    names_in,
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(900)]


@pytest.mark.parametrize("name", names_in("methods"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)
