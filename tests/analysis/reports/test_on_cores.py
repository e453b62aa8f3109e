"""Figures are drawn by several processes, and none is lost if a process dies."""

import os
from functools import partial
from importlib import import_module

import pytest

from decentral.analysis.reports import on_cores

WORK = """
import os, time
def work(parent, mark, dies, item):
    if os.getpid() != parent:
        mark.touch()
        if dies:
            os._exit(1)
    while not mark.exists():  # leave an item to the other process
        time.sleep(0.01)
    return item, os.getpid()
"""


@pytest.mark.slow
@pytest.mark.parametrize("dies", [False, True])
@pytest.mark.nightly_except("False")
def test_each_item_has_one_result(tmp_path, monkeypatch, dies):
    (tmp_path / "shared_work.py").write_text(WORK)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(on_cores, "allowed_cores", lambda: 2)
    work = partial(import_module("shared_work").work, os.getpid(), tmp_path / "mark", dies)
    items, processes = zip(*on_cores.map_on_cores(work, range(5), 1), strict=True)
    assert (sorted(items), len({*processes})) == ([*range(5)], 1 if dies else 2)
