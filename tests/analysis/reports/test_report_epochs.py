"""Reports of runs that count epochs or keep a best model."""

import json

import pytest

import decentral
from tests.helpers.fake_runs import record, results_in, write_run

pytestmark = pytest.mark.slow


def in_epochs(folder, config, workers, epoch, every="epoch"):
    rows = [record(epoch * k, 1 / k, eval_accuracy=k / 4) for k in (1, 2)]
    keys = {"epochs": 2, "steps_per_epoch": epoch, "record__evaluate_every": every}
    write_run(folder / f"{workers}-{epoch}", config, rows, workers=workers, **keys)


@pytest.mark.parametrize("every", ["epoch", 3])
def test_steps_that_follow_from_epochs_do_not_split_curves(small, tmp_path, every):
    for workers, epoch in (3, 5), (5, 3):
        in_epochs(tmp_path, small, workers, epoch, every)
    assert [group.label for group in results_in(tmp_path).groups] == ["workers 3", "workers 5"]
    for x, expected in ("workers", [3, 5]), ("epoch", [1, 2]):
        assert [*decentral.figure(tmp_path, x=x).axes[0].lines[0].get_xdata()] == expected


def test_runs_that_differ_only_in_the_length_of_an_epoch_stay_apart(small, tmp_path):
    for epoch in 3, 4:
        in_epochs(tmp_path, small, 3, epoch)
    assert [group.label for group in results_in(tmp_path).groups] == ["steps 6", "steps 8"]


@pytest.mark.parametrize(("workers", "is_shown"), [(2, False), (3, True)])
def test_passes_are_a_result_only_if_they_are_the_users(small, tmp_path, workers, is_shown):
    rows = [record(k, 1, passes=k / 2) | {"workers": workers} for k in (1, 2)]
    write_run(tmp_path / "run", small, rows, workers=3)
    assert ("passes" in [column.name for column in results_in(tmp_path).columns]) == is_shown


def test_the_best_model_has_the_test_value_of_its_own_step(small, tmp_path):
    rows = [record(k, 1, validation_f1=f1, eval_f1=k / 10) for k, f1 in enumerate([4, 9, 5], 1)]
    folder = write_run(tmp_path / "run", small, rows, steps=9)
    best = {"metric": "validation_f1", "greater_is_better": True, "step": 2, "value": 9}
    summary = {"status": "done", "stopped_early": True, "best": best}
    (folder / "summary.json").write_text(json.dumps(summary))
    results = results_in(tmp_path)
    means = {
        c.name: cell.values[0] for c, (cell,) in zip(results.columns, results.cells, strict=True)
    }
    assert (means["best_validation_f1"], means["best_eval_f1"]) == (9, 0.2)
