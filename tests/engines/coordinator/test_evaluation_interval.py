"""`record.evaluations` spreads evaluations over a run of any length."""

import pytest

import decentral
from decentral.config.reading import load
from tests.helpers.runs import same_model


def evaluated_steps(result):
    return [*result.metrics.dropna(subset="eval_loss")["step"]]


@pytest.mark.parametrize(
    ("steps", "every", "evaluations", "interval"),
    [(1000, 10, 10, 100), (103, 10, 10, 10), (470, 20, 4, 120), (7, 10, 10, 10), (50, 5, 1, None)],
)
def test_the_interval_is_a_multiple_of_that_of_records(small, steps, every, evaluations, interval):
    changes = {"steps": steps, "record.every": every, "record.evaluations": evaluations}
    config = load(small, changes)
    assert (config.evaluation_interval, config.record.evaluate_every) == (interval, None)


def test_an_explicit_interval_replaces_the_number_of_evaluations(small):
    config = load(load(small, {"record.evaluations": 3}), {"record.evaluate_every": 7})
    assert (config.evaluation_interval, config.record.evaluations) == (7, None)


@pytest.mark.slow
def test_evaluations_change_no_other_column(small):
    plain = decentral.run(load(small, {"record.evaluate_every": None}))
    result = decentral.run(load(small, {"record.evaluations": 3}))
    assert evaluated_steps(result) == [6, 12, 18, 20]
    columns = ["step", "consensus_distance", "consensus_before_average", "bytes_sent", "sim_time_s"]
    assert result.metrics[columns].equals(plain.metrics[columns])
    # A pause before an average changes the order in which the losses are summed.
    assert [*result.metrics.loss] == pytest.approx([*plain.metrics.loss], rel=1e-14)
    assert same_model(result, plain)


@pytest.mark.slow
def test_the_interval_follows_the_steps_of_a_resumed_run(small, tmp_path):
    decentral.run(load(small, {"steps": 12, "record.evaluations": 2}), out=tmp_path)
    config = load(tmp_path / "config.yaml", {"steps": 48})
    result = decentral.run(config, out=tmp_path, auto_resume=True)
    assert evaluated_steps(result) == [6, 12, 24, 48]
