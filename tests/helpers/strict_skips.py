"""The pytest option `--strict-skips`: a test fails if it lacks something that can be installed.

All reasons for a skip are failures, except those in ALLOWED. So a new reason cannot hide a test.
"""

import re

import pytest

ALLOWED = (
    r"CUDA device|without a GPU",
    r"torch's build for CUDA",  # the emulator of GPUs needs it, and not every system has one
    r"need root|only root",
    r"Linux|another allocator",
    r"^not applicable: ",  # a generated case to which the test does not apply
)


def pytest_addoption(parser):
    parser.addoption("--strict-skips", action="store_true", help="fail if a package is missing")


def checked(report, config):
    if config.option.strict_skips and report.skipped and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not any(re.search(pattern, reason) for pattern in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"--strict-skips does not allow this skip: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item):
    return checked((yield), item.config)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    return checked((yield), collector.config)
