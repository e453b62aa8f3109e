"""An error names the arguments of a function in a script, and the flags on the command line."""

import pickle

import pytest

import decentral
from decentral import RunError, UserError
from decentral.config.reading import load
from decentral.utils.script_advice import advising_scripts
from tests.helpers.runs import command, small_config, stop_at


@pytest.mark.slow
def test_a_used_directory_gets_the_advice_that_fits_the_caller(tmp_path):
    out = tmp_path / "a run"
    decentral.run(small_config(), out=out, callbacks=stop_at(3))
    with pytest.raises(UserError, match=r"^out: .* continue it with auto_resume=True$"):
        decentral.run(small_config(), out=out)
    assert f"with --resume '{out}'" in command("run", out / "config.yaml", "--out", out)[1]
    with pytest.raises(UserError, match=r"^directory: .* repeat the run with auto_resume=True$"):
        decentral.resume(tmp_path)
    with pytest.raises(UserError, match=r"^out: .* is the directory of a run"):
        decentral.compare(load(small_config()).known(["seed"]), out=out, compare={"seeds": 1})


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (UserError("use --where a=b, or --only or --x", "--y-limits"), None),
        (RunError("continue: decentral run --resume a b"), "continue: decentral.resume('a b')"),
        (RunError("train.py has no --only"), "train.py has no --only"),
        (UserError("try decentral launch --resume a"), "try decentral launch --resume a"),
    ],
)
def test_only_flags_that_are_arguments_are_renamed(error, text):
    def function(where=(), only=(), y_limits=None):
        raise error

    with pytest.raises(type(error)) as raised:
        advising_scripts(function)()
    assert str(raised.value) == (text or "y_limits: use where='a=b', or `only` or --x")


@pytest.mark.slow
def test_the_public_functions_can_be_pickled():
    assert pickle.loads(pickle.dumps(decentral.run)) is decentral.run
