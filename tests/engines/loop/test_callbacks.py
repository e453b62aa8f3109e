"""Callbacks add figures to records, see the averaged model, and end a run."""

import json
from typing import Any

import pytest
import torch

import decentral
from decentral.engines import runner
from decentral.engines.loop.callbacks import RESERVED, RESERVED_PREFIXES
from tests.helpers.manual_clock import ManualClock

pytestmark = pytest.mark.slow


@pytest.fixture(params=["sim", pytest.param("ray", marks=pytest.mark.xdist_group("cluster"))])
def config(request, quick):
    """A small run on each engine."""
    if request.param == "ray":
        request.getfixturevalue("cluster")
    return quick | {"engine": request.param}


def test_callbacks_see_the_averaged_model_and_their_figures_are_recorded(config, tmp_path):
    models = []

    def norm(progress: decentral.Progress):
        models.append(progress.model)
        return {"norm": sum(p.norm() for p in progress.model.parameters())}

    def twice(progress: decentral.Progress):
        return {"double": 2 * progress.metrics["norm"]}

    result = decentral.run(config, out=tmp_path, callbacks=[norm, twice])
    plain = decentral.run(config)
    assert len(models) == len(result.metrics) == 8
    assert not torch.equal(models[0][1].weight, models[-1][1].weight)
    for found, expected in zip(models[-1].parameters(), result.model.parameters(), strict=True):
        torch.testing.assert_close(found, expected)
    norms = [sum(p.norm().item() for p in model.parameters()) for model in models]
    assert result.metrics.norm.tolist() == pytest.approx(norms)
    assert result.metrics.double.tolist() == pytest.approx([2 * norm for norm in norms])
    assert result.metrics.loss.tolist() == pytest.approx(plain.metrics.loss.tolist(), rel=1e-9)
    lines = (tmp_path / "metrics.jsonl").read_text().splitlines()
    assert json.loads(lines[-1])["norm"] == pytest.approx(norms[-1])


@pytest.mark.nightly_except("sim")
def test_a_callback_stops_a_run_with_an_evaluation_and_a_checkpoint(config, tmp_path):
    result = decentral.run(
        config,
        out=tmp_path,
        callbacks=[lambda progress: progress.stop() if progress.step > 5 else None],
    )
    assert result.metrics.step.tolist() == [3, 6]
    assert result.metrics.eval_loss.notna().tolist() == [False, True]
    assert result.summary["status"] == "stopped"
    whole = decentral.resume(tmp_path)
    assert whole.metrics.step.tolist() == list(range(3, 25, 3))


@pytest.mark.nightly_except("sim")
def test_an_error_in_a_callback_ends_the_run_and_is_raised(config, tmp_path):
    def fails(progress):
        raise ZeroDivisionError("mine")

    with pytest.raises(ZeroDivisionError, match="mine"):
        decentral.run(config, out=tmp_path, callbacks=[fails])
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert (summary["status"], summary["error"]) == ("failed", "mine")
    assert decentral.run(config, steps=3).summary["status"] == "done"


@pytest.mark.parametrize(
    ("figures", "told"),
    [
        (3, "must return None or a mapping"),
        ({"x": "one"}, "one number each; got 'x': 'one'"),
        ({"x": torch.zeros(2)}, "one number each"),
        ({"loss": 1.0}, "returns 'loss', which is recorded already"),
        ({"time": 1.0}, "returns 'time', which is recorded already"),
        ({"eval_loss": 1.0}, "returns 'eval_loss', which is recorded already"),
    ],
)
def test_figures_that_cannot_be_recorded_raise(quick, figures, told):
    with pytest.raises((TypeError, ValueError), match=told):
        decentral.run(quick, callbacks=[lambda progress: figures])


def test_a_callbacks_column_replaces_any_that_is_not_reserved(quick):
    names = {*decentral.run(quick).metrics} - {*RESERVED}
    names = {name for name in names if not name.startswith(RESERVED_PREFIXES)}
    assert {"gradient_norm", "consensus_before_average", "train_loss_of_mean"} <= names

    def first_record_only(progress):
        if progress.step == 9:
            progress.stop()  # adds an evaluation
        return dict.fromkeys(names, 7.0) if progress.step == 3 else None

    result = decentral.run(quick, callbacks=[first_record_only])
    assert result.metrics[[*names]].fillna(0).to_dict("list") == {n: [7, 0, 0] for n in names}
    assert "warnings" not in result.summary


def test_a_run_warns_if_a_column_has_its_own_values_before_those_of_a_callback(quick):
    def late(progress):
        return {"gradient_norm": 7.0} if progress.step > 3 else None

    (warning,) = decentral.run(quick, callbacks=[late]).summary["warnings"]
    assert "late returns 'gradient_norm' from step 6 on" in warning


def test_two_callbacks_cannot_return_the_same_name(quick):
    with pytest.raises(ValueError, match="returns 'mine', which is recorded already"):
        decentral.run(quick, callbacks=[lambda progress: {"mine": 1}] * 2)


def test_callbacks_must_be_functions(quick):
    wrong: Any
    for wrong in (print, [3]):
        with pytest.raises(decentral.UserError, match="callbacks: must be a list of functions"):
            decentral.run(quick, callbacks=wrong)


def test_time_in_callbacks_counts_as_evaluation_and_not_as_training(quick, monkeypatch):
    clock = ManualClock()
    monkeypatch.setattr(runner, "REAL_TIME", clock)
    result = decentral.run(quick, steps=6, callbacks=[lambda progress: clock.sleep(1)])
    assert result.summary["evaluation_s"] == len(result.metrics) == 2
    assert result.summary["final"]["time_s"] == 0
