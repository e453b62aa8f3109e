"""Calls the command line in this process."""

from pathlib import Path

import pytest

from decentral.cli import main

ROOT = Path(__file__).parents[2]


def call(capsys, *arguments, code=0):
    """Run the command line in this process; what it printed."""
    with pytest.raises(SystemExit) as stopped:
        main(list(arguments))
    captured = capsys.readouterr()
    assert (stopped.value.code or 0) == code, captured.err
    return captured.out if code in (0, 130) else captured.err
