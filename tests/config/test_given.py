"""Without an annotation, an option reaches the user's function as it was given."""

import json
import pickle
import random
from collections import UserDict, defaultdict
from dataclasses import dataclass
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from pydantic import BaseModel
from typing_extensions import TypedDict

import decentral
from decentral.config.given import as_given
from decentral.config.options import bind
from decentral.config.reading import dump, load
from decentral.config.user_code import call_named
from tests.helpers.layered import as_format
from tests.helpers.runs import small_config


class Settings(dict):
    __getattr__ = dict.__getitem__


class Model(BaseModel):
    width: int
    depth: int = 2


def task(workers, seed, hidden=16, extra=None, expected=None):
    """Describe the options, which must be as `expected` in every process."""
    got = f"{hidden} {type(extra).__name__} {extra}"
    assert expected in (None, got), got
    x = torch.randn(40, 3)
    return decentral.Task(torch.nn.Linear(3, 3), torch.nn.MSELoss(), (x, x), description=got)


def config_with(**options):
    return small_config() | {"workers": 2, "steps": 2, "task": {"name": task, **options}}


def received(config, overrides=None, function: Any = task):
    section = pickle.loads(pickle.dumps(load(load(config), overrides))).task
    return bind(function, section.options, "task", ("workers", "seed"), section.name)


PLAIN = [32, "wide", {1: 9.0, "a": {"norm": None}}, [{0.5: None, True: 1}]]
OBJECTS = [Settings(a=Settings(b=None)), defaultdict(int, {1: 2}), Model(width=8), {(0, 1): 2}]


@pytest.mark.parametrize("value", PLAIN + OBJECTS, ids=str)
def test_an_option_arrives_unchanged(value):
    got = received(config_with(hidden=value))["hidden"]
    assert (type(got), repr(got)) == (type(value), repr(value))


@pytest.mark.parametrize("value", PLAIN, ids=str)
def test_a_stored_config_keeps_keys_and_nulls(value):
    stored = yaml.safe_load(dump(load(config_with(hidden=value))))
    assert repr(received(stored)["hidden"]) == repr(value)


def test_overrides_change_a_copy_of_an_object():
    given = Settings(model=Model(width=8), weights={1: 9.0}, norm="batch")
    keys = {"task.extra.model.depth": 3, "task.extra.weights.2": 5.0, "task.extra.norm": None}
    got = received(config_with(extra=given), keys)["extra"]
    assert got == {"model": Model(width=8, depth=3), "weights": {1: 9.0, 2: 5.0}}
    assert (got.model.depth, given.model.depth, given.weights) == (3, 2, {1: 9.0})


def test_a_dictconfig_is_kept_unless_the_whole_config_is_one():
    kind = type("DictConfig", (UserDict,), {"__module__": "omegaconf.dictconfig"})
    config = config_with(extra=kind({1: 2}))
    assert type(as_given(load(config).task.options["extra"])) is kind
    assert type(received(kind(config))["extra"]) is dict


class Sizes(TypedDict):
    width: int


@pytest.mark.parametrize(
    ("kind", "given", "expected"),
    [
        (float, 32, 32.0),
        (dict, {1: 9.0, 2: None}, {1: 9.0}),
        (dict[int, float], {1: 9.0}, {1: 9.0}),
        (dict[str, float], {1: 9.0}, {"1": 9.0}),
        (Settings, Settings(a=1), Settings(a=1)),
        (Sizes, {"width": 8, "further": 1}, {"width": 8}),
    ],
    ids=str,
)
def test_an_annotation_decides_the_type(kind, given, expected):
    def typed(extra): ...

    typed.__annotations__ = {"extra": kind}
    got = received(config_with(extra=given), function=typed)["extra"]
    assert (type(got), got) == (type(expected), expected)


def counted(workers, seed, size=0.5, extra=None):
    """Draw from all generators and modify `extra`, before `size` is needed as an integer."""
    drawn = torch.rand(()).item(), random.random(), np.random.rand()
    popped = None if extra is None else extra.pop("key")
    x = torch.randn(size, 3)  # pyright: ignore
    model, loss = torch.nn.Linear(3, 3), torch.nn.MSELoss()
    return decentral.Task(model, loss, (x, x), description=f"{size!r} {drawn} {popped}")


def annotated_count(workers, seed, size: int, extra=None):
    return counted(workers, seed, size, extra)  # pyright: ignore


@pytest.mark.slow
@pytest.mark.parametrize("engine", ["sim", "ray"])
def test_a_function_that_fails_with_a_float_gets_the_integer(engine, request, tmp_path):
    if engine == "ray":
        request.getfixturevalue("cluster")
    config = small_config() | {"workers": 2, "steps": 4}
    config["task"] = {"name": f"{__name__}:counted", "size": 40, "extra": {"key": 1}}
    expected = decentral.run(load(config, {"task.name": f"{__name__}:annotated_count"}))
    decentral.run(config, engine=engine, steps=2, checkpoint={"every": 2}, out=tmp_path)
    got = decentral.resume(tmp_path, steps=4)
    assert got.summary["data"] == expected.summary["data"]
    torch.testing.assert_close(got.model.state_dict(), expected.model.state_dict())


CALLS = []


def faulty(size=0.5, is_count=False):
    CALLS.append(repr(size))
    if is_count:
        range(size)  # pyright: ignore
    raise KeyError("the real fault")


@pytest.mark.parametrize(
    ("options", "calls", "message"),
    [
        ({"size": 2.0}, ["2.0"], r"^task.name: \S+ failed: KeyError"),
        ({"size": 2}, ["2.0", "2"], r"^task.name: \S+ failed: KeyError"),
        (
            {"size": 2, "is_count": True},
            ["2.0", "2"],
            r"with task.size=2.0: .*TypeError.*\nwith task.size=2: .*the real fault.*\n.*annotate",
        ),
    ],
)
def test_a_failed_retry_shows_each_different_error(options, calls, message):
    CALLS.clear()
    with pytest.raises(decentral.UserError, match=message):
        call_named({}, f"{__name__}:faulty", options, "task", ())
    assert calls == CALLS


def tempered(workers, seed, temperature=0.5):
    x = torch.randn(40, 3)
    model, loss = torch.nn.Linear(3, 3), torch.nn.MSELoss()
    return decentral.Task(model, loss, (x, x), description=repr(temperature))


@pytest.mark.parametrize(("given", "expected"), [(2, "2.0"), (True, "True"), ("2", "'2'")])
def test_a_float_default_makes_only_an_integer_a_float(given, expected):
    config = small_config() | {"task": {"name": tempered, "temperature": given}}
    assert repr(received(config, function=tempered)["temperature"]) == expected


def test_none_is_passed_and_stored_unless_the_function_lacks_the_option():
    config = config_with(hidden=None)
    assert received(config) == received(yaml.safe_load(dump(load(config)))) == {"hidden": None}
    assert received(config_with(hidden=8), {"task.hidden": None}) == {"hidden": None}
    assert received(config_with(unknown=8), {"task.unknown": None}) == {}


@pytest.mark.parametrize(
    ("first", "later", "expected"), [({}, {"hidden": None}, "16"), ({"hidden": None}, {}, "None")]
)
def test_a_resumed_run_keeps_none_or_the_default(first, later, expected, tmp_path):
    decentral.run(config_with(**first), out=tmp_path)
    again = decentral.run(config_with(**later), out=tmp_path, auto_resume=True, steps=3)
    resumed = decentral.resume(tmp_path, steps=4)
    assert again.summary["data"] == resumed.summary["data"] == f"{expected} NoneType None"


@pytest.mark.slow
@pytest.mark.parametrize("stored_format", [None, 12])
def test_a_run_resumes_with_its_options_as_they_are_given(stored_format, tmp_path):
    config = config_with(hidden=32, extra={1: 9.0, "a": None})
    decentral.run(config, out=tmp_path, auto_resume=True)
    if stored_format:
        as_format(tmp_path, stored_format)
    expected = "32 dict {1: 9.0, 'a': None}"
    for steps in 3, 5:
        again = decentral.run(config, out=tmp_path, auto_resume=True, steps=steps).summary
        resumed = decentral.resume(tmp_path, steps=steps + 1).summary
        assert again["data"] == resumed["data"] == expected
        assert "warnings" not in resumed


@pytest.mark.slow
def test_a_resume_warns_if_it_lacks_the_class_of_an_option(tmp_path):
    config = config_with(extra=Settings(a=1))
    for steps in 2, 3:
        summary = decentral.run(config, out=tmp_path, auto_resume=True, steps=steps).summary
        assert summary["data"] == "16 Settings {'a': 1}"
    (warning,) = decentral.resume(tmp_path, steps=4).summary["warnings"]
    assert "task.extra was passed with the class Settings" in warning


@pytest.mark.nightly
def test_ray_workers_get_unchanged_options(cluster):
    config = config_with(hidden=32, extra=Settings({1: None}), expected="32 Settings {1: None}")
    assert decentral.run(config, engine="ray").summary["status"] == "done"


@pytest.mark.nightly
def test_the_runs_of_a_sweep_get_unchanged_options(tmp_path):
    compare = {"grid": {"task.hidden": [32, {2: None}]}, "processes": 2}
    unimportable = type("Settings", (dict,), {"__module__": "__main__"})
    config = config_with(extra=unimportable({1: 9.0})) | {"compare": compare}
    decentral.compare(config, out=tmp_path)
    got = {json.loads(file.read_text())["data"] for file in tmp_path.rglob("summary.json")}
    assert got == {"32 Settings {1: 9.0}", "{2: None} Settings {1: 9.0}"}
    stored = yaml.safe_load((tmp_path / "compare.yaml").read_text())
    assert stored["compare"]["grid"] == compare["grid"]
    winners = [received(file)["hidden"] for file in tmp_path.glob("winner-*.yaml")]
    assert {2: None} in winners


@dataclass
class Limits:
    cap: float | None = 1.0


def without_cap(workers, seed, limits: Limits):
    assert limits == Limits(None)
    return task(workers, seed)


def test_a_field_that_is_none_stays_none_in_every_resume(tmp_path):
    config = config_with(name=without_cap, limits=Limits(None)) | {"checkpoint": {"every": 2}}
    decentral.run(config, out=tmp_path)
    for steps in (4, 6):
        assert decentral.resume(tmp_path, steps=steps).summary["status"] == "done"
