"""The rule for DiLoCo's outer settings, and the warning about the defaults."""

import shlex

import pytest
import yaml
from command_line import call

from decentral.algorithms import PRESETS
from decentral.algorithms.outer_advice import METHODS, against_defaults, outer_settings


@pytest.mark.parametrize(
    ("method", "steps", "workers"),
    [
        ({"name": "diloco", "period": 10}, 10_000, 2),
        ({"name": "diloco", "period": 10}, 9, 2),
        ({"name": "diloco", "period": 10}, 200, 1),
        ({"name": "diloco", "period": 10, "lr": 0.7}, 200, 2),
        ({"name": "diloco", "period": 10, "momentum": 0.0}, 200, 2),
        ({"name": "diloco", "schedule": {"name": "every", "period": 1}}, 10_000, 2),
        ({"name": "streaming_diloco", "outer": {"name": "diloco"}}, 2000, 2),
        ({"name": "local_sgd", "period": 10}, 200, 2),
    ],
)
def test_nothing_speaks_against_long_runs_and_settings_that_the_user_has_chosen(
    method, steps, workers
):
    assert against_defaults(method, steps, workers) is None


@pytest.mark.parametrize(("name", "steps"), [("diloco", 10_499), ("streaming_diloco", 2000)])
def test_the_arguments_in_a_warning_give_the_method_the_settings_of_the_rule(name, steps):
    found = against_defaults({"name": name, "period": None, "momentum": None}, steps, 2)
    assert f"{name} has 20 rounds" in found.reason
    options = eval(f"dict({found.arguments})")
    assert tuple(options.get("outer", options).values())[-2:] == outer_settings(20, 2)
    PRESETS[name](**options)


@pytest.mark.slow
@pytest.mark.parametrize("name", METHODS)
def test_a_short_run_warns_once_with_keys_that_end_the_warning(name, small, tmp_path, capsys):
    config = small | {"steps": 80, "algorithm": {"name": name, "period": 8}, "topology": None}
    (tmp_path / "short.yaml").write_text(yaml.safe_dump(config))

    def said(*words):
        return " ".join(call(capsys, "run", *words).split())

    first = said(str(tmp_path / "short.yaml"), "--out", str(tmp_path / "a"), "checkpoint.every=40")
    keys = against_defaults(config["algorithm"], 80, config["workers"]).keys
    assert first.count("warning:") == 1
    assert f"warning: {name} has 10 rounds" in first
    assert f"; set {keys}" in first
    assert "warning" not in said("--resume", str(tmp_path / "a"), "steps=88")
    better = said(str(tmp_path / "short.yaml"), "--out", str(tmp_path / "b"), *shlex.split(keys))
    assert "warning" not in better
    stored = yaml.safe_load((tmp_path / "b" / "config.yaml").read_text())["algorithm"]
    stored = stored.get("outer", stored)
    assert (stored["lr"], stored["momentum"]) == outer_settings(10, config["workers"])
