"""The checks cannot pass by skipping tests, and a release requires all of them."""

import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[1]
TESTS = """
import pytest
def test_import(): pytest.importorskip("absent_package")
@pytest.mark.skipif(True, reason="needs trl")
def test_mark(): pass
def test_gpu(): pytest.skip("there is no CUDA device here")
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "outcome"),
    [([], "4 skipped"), (["--strict-skips"], "1 failed, 1 skipped, 2 errors")],
)
def test_a_missing_package_fails_only_with_strict_skips(options, outcome, tmp_path):
    (tmp_path / "test_functions.py").write_text(TESTS)
    (tmp_path / "test_module.py").write_text("import pytest; pytest.importorskip('absent_package')")
    command = [sys.executable, "-m", "pytest", "-q", "--continue-on-collection-errors"]
    done = subprocess.run(
        [*command, "-p", "tests.helpers.strict_skips", *options],
        cwd=tmp_path,
        env={"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert done.stdout.splitlines()[-1].startswith(f"{outcome} in ")


def test_a_release_waits_for_both_tiers():
    jobs = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]
    called = [jobs[name] for name in jobs["publish"]["needs"] if "uses" in jobs[name]]
    assert {job.get("with", {}).get("script", "run") for job in called} == {"run", "nightly"}
