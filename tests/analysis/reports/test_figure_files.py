"""Figures are drawn by several processes, and none is lost if a process dies."""

import os
import sys
from types import SimpleNamespace

import pytest

from decentral.analysis.reports import figure_files


@pytest.mark.slow
@pytest.mark.parametrize("dies", [True, False])
@pytest.mark.nightly_except("False")
def test_each_figure_is_drawn_once_without_code_from_the_folder(tmp_path, monkeypatch, dies):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "random.py").write_text("open('imported', 'w').close()")
    monkeypatch.setattr(sys, "path", [path for path in sys.path if path])
    monkeypatch.setattr(figure_files, "allowed_cores", lambda: 2)
    parent = os.getpid()

    def save(file, format):
        if dies and os.getpid() != parent:
            os._exit(1)
        file.write(b"here" if os.getpid() == parent else b"elsewhere")

    figure = SimpleNamespace(savefig=save, set_layout_engine=len)
    names = "abcdefghijkl"
    drawn = figure_files._rendered(dict.fromkeys(names, lambda: figure))
    place = b"here" if dies else b"elsewhere"
    assert sorted(drawn, key=min) == [{f"{n}.png": place, f"{n}.svg": place} for n in names]
    assert not (tmp_path / "imported").exists()
