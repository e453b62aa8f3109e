"""The examples in the docstrings of the main functions run, and print what they show."""

import doctest

import pytest
import torch

import decentral
from tests.helpers.processes import run_on_ranks

pytestmark = pytest.mark.slow


def run_example(rank, name):
    torch.manual_seed(rank)
    text, report = getattr(decentral, name).__doc__, []
    example = doctest.DocTestParser().get_doctest(text, {"__name__": "__main__"}, name, None, 0)
    failed, attempted = doctest.DocTestRunner(verbose=False).run(example, out=report.append)
    assert attempted > 0
    assert not failed, "".join(report)


@pytest.mark.parametrize("name", ["run", "Task", "compare"])
@pytest.mark.nightly_except("run", "Task")
def test_an_example_runs_in_the_simulator(name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    run_example(0, name)


def test_the_example_of_wrap_runs_in_two_processes():
    run_on_ranks(2, run_example, "wrap")


def test_the_example_of_launch_runs_on_ray(launch):
    run_example(0, "launch")
