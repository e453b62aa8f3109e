"""The benchmarks of benchmarks/correctness/, in a small size."""

import pytest

from tests.helpers.small_benchmarks import check_fields, names_in

pytestmark = pytest.mark.nightly


@pytest.mark.parametrize("name", names_in("correctness"))
def test_a_result_has_the_fields_of_the_committed_one(name, outputs):
    check_fields(name, outputs)


def test_on_gpus_tells_which_checks_hold_and_which_need_more_gpus(outputs):
    result, text = outputs["on_gpus"]
    assert [row["holds"] for row in result["checks"]] == [True, True, None, None]
    assert "| `wrap` trains the same over NCCL and gloo | yes | largest difference 0e+00 |" in text
    assert "| FSDP inside two workers |  | needs 4 GPUs |" in text
