"""Objects that users have pickled with an earlier release load with plain `pickle.load`."""

import pickle
import tarfile
from importlib import import_module
from pathlib import Path

import pytest

from decentral.compat.pickles import MOVED
from tests.helpers.runs import python

pytestmark = pytest.mark.slow

# Each release has pickled a `Result` of 6 steps, and a `Comparison` of 2 methods, rates and seeds.
SAMPLE = Path(__file__).parents[1] / "released/pickles/pickles.tar.xz"


@pytest.mark.parametrize("release", ["da9c37b", "789bbda", "f8347cf", "516f353"])
def test_a_result_and_a_comparison_load(release):
    with tarfile.open(SAMPLE) as archive:
        result = pickle.load(archive.extractfile(f"{release}-result.pkl"))
        comparison = pickle.load(archive.extractfile(f"{release}-comparison.pkl"))
    assert [*result.metrics.step] == [1, 2, 3, 4, 5, 6]
    assert (len(comparison.table), len(comparison.best)) == (8, 4)
    assert comparison._repr_html_()


@pytest.mark.nightly
def test_the_hooks_of_a_wrapped_model_load_without_an_import_of_decentral():
    program = r"""
import pickle
pickle.loads(b"cdecentral.wrapper.checks\n_Hook\n)R.")()
print(pickle.loads(b"cdecentral.wrapper.site_weights\nFirstBatch\n)R.").take())
"""
    assert python("-c", program).split() == ["None"]


def test_a_class_in_an_earlier_package_loads_without_an_import_of_decentral():
    program = r"import pickle; print(pickle.loads(b'cdecentral.tools.compare.spec\nPoint\n.'))"
    assert "decentral.analysis.sweeps.spec.Point" in python("-c", program)


def test_every_earlier_module_leads_to_a_current_one():
    for module in MOVED.values():
        import_module(f"decentral.{module}")
