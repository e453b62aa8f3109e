"""The fixture that runs benchmarks."""

import pytest

from tests.helpers.small_benchmarks import ROOT, Outputs


@pytest.fixture(scope="module")
def outputs(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(ROOT)  # scripts start their workers with `python -m`
        yield Outputs(tmp_path_factory.mktemp("benchmarks"))
