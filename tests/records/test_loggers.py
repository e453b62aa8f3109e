"""Loggers store what they receive, and cannot end a run."""

import importlib
import importlib.util
import json
import logging
import re
import struct
import sys
import threading
import time
import urllib.request
from contextlib import suppress
from pathlib import Path
from typing import Any, ClassVar
from unittest import mock

import numpy as np
import pytest
import torch
import yaml

import decentral
from decentral import UserError, topology
from decentral.config.reading import load
from decentral.core.mixing import Mixing
from decentral.core.segment import Averaging, Report, Segment
from decentral.engines.experiment import build as build_experiment
from decentral.network.peer import PeerComm
from decentral.network.stopwatch import Stopwatch
from decentral.network.transport import Exchange
from decentral.records.loggers import (
    LOGGERS,
    Loggers,
    build,
    read_or_create,
    scalars,
)
from tests.helpers.manual_clock import ManualClock
from tests.helpers.processes import run_on_ranks
from tests.helpers.runs import Diary, crash, rows_of

ROOT = Path(__file__).parents[2]


def needs(package, why):
    missing = importlib.util.find_spec(package) is None
    return pytest.mark.skipif(missing, reason=f"{package} is not installed: {why}")


needs_wandb = needs("wandb", "70 MB, of them a binary for each platform; decentral[wandb] has it")
needs_mlflow = needs("mlflow", "it brings a web server's packages; decentral[mlflow] has it")


def series(rows, key):
    return [(row["step"], row[key]) for row in rows if row.get(key) is not None]


@pytest.fixture(autouse=True)
def quiet(monkeypatch, tmp_path):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("MLFLOW_ALLOW_FILE_STORE", "true")
    monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "mlruns").as_uri())


# What a config may ask for: test_bad_input.py has more.


@needs_wandb
def test_a_value_that_a_logger_does_not_take_is_refused(quick, tmp_path):
    wrong = {"loggers": [{"name": "wandb", "mode": "of"}]}
    with pytest.raises(UserError, match=r"loggers.0.mode: .*'online' or 'offline'; got 'of'"):
        decentral.run(quick | wrong, out=tmp_path / "out")


def test_a_run_without_a_directory_has_no_loggers(quick):
    with pytest.raises(UserError, match=r"loggers: tensorboard needs a run directory.*out="):
        decentral.run(quick | {"loggers": ["tensorboard"]})


@pytest.mark.parametrize(
    ("name", "package"),
    [("tensorboard", "tensorboard"), ("wandb", "wandb"), ("mlflow", "mlflow"),
     ("ray", "prometheus_client")],
)  # fmt: skip
def test_a_missing_package_is_named_with_the_command_that_installs_it(
    name, package, quick, tmp_path, monkeypatch
):
    for module in [m for m in sys.modules if m.split(".")[0] == package]:
        monkeypatch.delitem(sys.modules, module)
    monkeypatch.delitem(sys.modules, "torch.utils.tensorboard", raising=False)
    monkeypatch.delitem(sys.modules, LOGGERS[name][0], raising=False)
    monkeypatch.setitem(sys.modules, package, None)
    config = load(quick | {"loggers": [name], "engine": "ray"})
    with pytest.raises(UserError, match=rf"{package}.*-m pip install .*'{name}"):
        build(config, tmp_path)


def test_every_logger_is_an_extra_of_the_package():
    text = (ROOT / "pyproject.toml").read_text()
    for name in LOGGERS.keys() - {"ray"}:  # which needs the extra `cluster`
        assert f"\n{name} = [" in text, name


def test_an_id_is_made_once(tmp_path):
    assert read_or_create(tmp_path / "id", lambda: "first") == "first"
    assert read_or_create(tmp_path / "id", lambda: "second") == "first"


# What a failing logger does to a run.


class Steady:
    """A logger that works. `opened` has those that were started."""

    opened: ClassVar[list[Any]] = []

    def __init__(self, config, directory):
        self.records, self.status, self.step = [], None, None

    def start(self, step):
        Steady.opened.append(self)
        self.step = step
        return "here"

    def log(self, records):
        self.records += records

    def close(self, status):
        self.status = status


class Fails(Steady):
    has_failed = False

    def log(self, records):
        if not self.has_failed:
            self.has_failed = True
            raise OSError("the server is gone\nwith a page of advice")
        super().log(records)


class CannotStart(Steady):
    def start(self, step):
        super().start(step)
        raise OSError("no key")


@pytest.fixture
def own(monkeypatch):
    """Registers the loggers of the tests. Returns those that were started."""
    for kind in (Steady, Fails, CannotStart):
        monkeypatch.setitem(LOGGERS, kind.__name__.lower(), (__name__, kind.__name__))
    monkeypatch.setattr(Steady, "opened", [])
    return Steady.opened


@pytest.mark.slow
@pytest.mark.parametrize("status", ["done", "stopped", "failed"])
def test_a_logger_gets_every_record_and_how_the_run_ended(status, own, quick, tmp_path):
    config = quick | {"loggers": ["steady"]}
    if status == "failed":
        crash(config, tmp_path / "out", 12)
    else:
        watcher = Diary(stop_at=12 if status == "stopped" else None)
        decentral.run(config, out=tmp_path / "out", watcher=watcher)
    (logger,) = own
    assert logger.records == rows_of(tmp_path / "out")
    assert logger.records[-1]["step"] == (24 if status == "done" else 12)
    assert (logger.step, logger.status) == (0, status)


@pytest.mark.slow
def test_a_failing_logger_is_reported_once_and_gets_its_records_later(own, quick, tmp_path):
    told = Diary()
    config = quick | {"loggers": ["fails", "steady"]}
    result = decentral.run(config, out=tmp_path / "out", watcher=told)
    assert result.summary["status"] == "done"
    fails, steady = own
    assert (len(fails.records), fails.status) == (8, "done")
    assert (len(steady.records), steady.status) == (8, "done")
    assert [line for line in told.said if "fails" in line] == [
        "fails: here",
        "warning: fails failed, and gets its records again later: OSError: the server is gone",
    ]


@pytest.mark.slow
def test_a_logger_that_cannot_start_ends_the_run_and_closes_the_others(own, quick, tmp_path):
    config = quick | {"loggers": ["steady", "cannotstart"]}
    with pytest.raises(UserError, match="loggers: cannotstart cannot start: OSError: no key; "):
        decentral.run(config, out=tmp_path / "out")
    assert own[0].status == "failed"
    assert rows_of(tmp_path / "out") == []


def test_a_run_does_not_wait_for_a_logger_that_hangs(monkeypatch, said):
    monkeypatch.setattr("decentral.records.loggers.CLOSE_S", 0.05)
    free = threading.Event()

    class Hangs(Steady):
        def log(self, records):
            free.wait()
            super().log(records)

    logger = Hangs(None, None)
    loggers = Loggers({"slow": logger})
    loggers.start(0)
    (thread,) = loggers._threads
    for step in range(1000):
        loggers.log({"step": step})
    assert logger.records == []  # and this line was reached
    loggers.close("done")
    assert said[1:] == ["warning: slow has not ended after 0.05 s; its last records may be missing"]
    free.set()
    thread.join(10)
    assert (len(logger.records), logger.status) == (1000, "done")


def test_waiting_records_are_sent_in_batches(said):
    free, sizes = threading.Event(), []

    class Slow(Steady):
        def log(self, records):
            free.wait()
            sizes.append(len(records))

    loggers = Loggers({"slow": Slow(None, None)})
    loggers.start(0)
    for step in range(1000):
        loggers.log({"step": step})
    free.set()
    loggers.close("done")
    assert sum(sizes) == 1000
    assert len(sizes) <= 12


def test_a_logger_that_keeps_failing_still_gets_the_end_of_the_run(said):
    logger = Steady(None, None)
    logger.log = mock.Mock(side_effect=OSError("no answer from http://me:hunter22@host"))
    loggers = Loggers({"broken": logger})
    loggers.start(0)
    loggers.log({"step": 1})
    loggers.close("done")
    assert logger.status == "done"
    assert said[-1].endswith("last 1 records: OSError: no answer from http://me:***@host")


# Each logger, read back.


def tensorboard_of(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder / "tensorboard"))
    events.Reload()
    return events


def assert_in_tensorboard(folder):
    events, rows = tensorboard_of(folder), rows_of(folder)
    keys = {key for row in rows for key, value in row.items() if value is not None} - {"step"}
    assert set(events.Tags()["scalars"]) == keys
    for key in keys:
        shown = [(event.step, event.value) for event in events.Scalars(key)]
        expected = series(rows, key)
        assert [step for step, _ in shown] == [step for step, _ in expected], key
        # TensorBoard keeps float32: 24 bits.
        np.testing.assert_allclose(
            [v for _, v in shown], [v for _, v in expected], rtol=2**-24, err_msg=key
        )


@pytest.mark.slow
def test_tensorboard_has_every_record_and_the_config(quick, tmp_path):
    from tensorboard.plugins.hparams.plugin_data_pb2 import (
        HParamsPluginData,  # pyright: ignore[reportAttributeAccessIssue]
    )

    decentral.run(quick | {"loggers": ["tensorboard"]}, out=tmp_path / "out")
    assert len(rows_of(tmp_path / "out")) == 8
    assert_in_tensorboard(tmp_path / "out")
    events = tensorboard_of(tmp_path / "out")
    content = events.summary_metadata["_hparams_/session_start_info"].plugin_data.content
    hparams = HParamsPluginData.FromString(content).session_start_info.hparams
    assert hparams["optimizer.lr"].number_value == 0.1
    assert hparams["algorithm.name"].string_value == "gossip_pga"
    assert hparams["task.model.hidden"].string_value == "[8]"
    assert hparams["checkpoint.keep"].number_value == 2  # a default
    assert not any(key.startswith("loggers") for key in hparams)
    (text,) = events.Tensors("config/text_summary")
    text = text.tensor_proto.string_val[0].decode().removeprefix("```yaml\n").removesuffix("```")
    assert load(yaml.safe_load(text)) == load(tmp_path / "out/config.yaml")


@pytest.mark.slow
def test_tensorboard_of_a_resumed_run_has_each_step_once(quick, tmp_path):
    """A crash at step 21, two records after the checkpoint of step 15."""
    out = tmp_path / "out"
    config = quick | {"loggers": ["tensorboard"], "checkpoint": {"every": 5}}
    crash(config, out, 19)
    assert rows_of(out)[-1]["step"] == 18
    decentral.resume(out)
    assert [row["step"] for row in rows_of(out)] == list(range(3, 25, 3))
    assert len(list((out / "tensorboard").iterdir())) == 2  # each run's own file
    assert_in_tensorboard(out)


def wandb_records(file):
    """The records of a W&B file: LevelDB's log format, with a header of 7 bytes."""
    from wandb.proto.wandb_internal_pb2 import (  # pyright: ignore[reportMissingImports]
        Record,  # pyright: ignore[reportAttributeAccessIssue]
    )

    block, content, position, parts = 32768, file.read_bytes(), 7, b""
    assert content[:4] == b":W&B"
    while position + 7 <= len(content):
        if block - position % block < 7:
            position += block - position % block
            continue
        size, kind = struct.unpack("<HB", content[position + 4 : position + 7])
        parts += content[position + 7 : position + 7 + size]
        position += 7 + size
        if kind in (1, 4):  # whole, or the last part
            yield Record.FromString(parts)
            parts = b""


def wandb_of(folder):
    """The id, config, history rows and exit code in each file of a run, oldest first."""
    runs = []
    for file in sorted((folder / "wandb").glob("offline-run-*/*.wandb")):
        run = {"id": None, "config": {}, "rows": [], "exit": None}
        for record in wandb_records(file):
            if record.HasField("run"):
                run["id"] = record.run.run_id
                config = {item.key: item.value_json for item in record.run.config.update}
                run["config"] |= {key: json.loads(value) for key, value in config.items()}
            elif record.HasField("history"):
                items = record.history.item
                named = {i.key or ".".join(i.nested_key): json.loads(i.value_json) for i in items}
                run["rows"].append({k: v for k, v in named.items() if not k.startswith("_")})
            elif record.HasField("exit"):
                run["exit"] = record.exit.exit_code
        runs.append(run)
    return runs


@needs_wandb
def test_wandb_offline_keeps_every_record_and_the_config(quick, tmp_path):
    out = tmp_path / "out"
    logger = {"name": "wandb", "mode": "offline", "project": "tests"}
    told = Diary()
    decentral.run(quick | {"loggers": [logger]}, out=out, watcher=told)
    (run,) = wandb_of(out)
    expected = [{k: v for k, v in row.items() if v is not None} for row in rows_of(out)]
    assert run["rows"] == expected
    assert run["id"] == (out / "wandb.id").read_text().strip()
    assert run["config"]["optimizer"]["lr"] == 0.1
    assert run["config"]["algorithm"] == {"name": "gossip_pga", "period": 4}
    assert run["exit"] == 0
    assert any(line.startswith("wandb: offline; wandb sync ") for line in told.said)


@needs_wandb
def test_wandb_of_a_resumed_run_is_the_same_run(quick, tmp_path):
    out = tmp_path / "out"
    config = quick | {"loggers": ["wandb"], "checkpoint": {"every": 6}}
    decentral.run(config, out=out, watcher=Diary(stop_at=12))
    time.sleep(1.1)  # W&B names folders by the second
    decentral.resume(out)
    first, second = wandb_of(out)
    assert first["id"] == second["id"]
    assert [row["step"] for row in first["rows"] + second["rows"]] == list(range(3, 25, 3))


def mlflow_of(out):
    from mlflow import MlflowClient  # pyright: ignore[reportMissingImports]

    client = MlflowClient()
    return client, client.get_run((out / "mlflow.id").read_text().strip())


@needs_mlflow
def test_mlflow_has_every_record_the_config_and_the_status(quick, tmp_path):
    out = tmp_path / "out"
    decentral.run(quick | {"loggers": [{"name": "mlflow", "experiment": "tests"}]}, out=out)
    client, run = mlflow_of(out)
    assert client.get_experiment(run.info.experiment_id).name == "tests"
    assert (run.info.run_name, run.info.status) == ("quick", "FINISHED")
    assert run.data.params["algorithm.period"] == "4"
    assert run.data.params["task.model.hidden"] == "[8]"
    for key in ("loss", "consensus_distance", "bytes_sent", "sim_time_s", "eval_accuracy"):
        history = [(m.step, m.value) for m in client.get_metric_history(run.info.run_id, key)]
        assert history == series(rows_of(out), key), key


@needs_mlflow
def test_mlflow_accepts_any_name_of_a_parameter(quick, tmp_path):
    config = load(quick | {"loggers": ["mlflow"], "task": {"name": "my:task", "opts": {"A+": 1}}})
    build(config, tmp_path)["mlflow"].start(0)
    assert mlflow_of(tmp_path)[1].data.params["task.opts.A_2b_"] == "1"


@needs_mlflow
@pytest.mark.parametrize("keeps_store", [True, False])
def test_mlflow_continues_on_an_empty_disk(keeps_store, quick, tmp_path, monkeypatch):
    config = quick | {"loggers": ["mlflow"], "checkpoint": {"path": str(tmp_path / "bucket")}}
    first, second = tmp_path / "first/run", tmp_path / "second/run"
    decentral.run(config, out=first, auto_resume=True, watcher=Diary(stop_at=12))
    if not keeps_store:
        monkeypatch.setenv("MLFLOW_TRACKING_URI", (tmp_path / "other").as_uri())
    decentral.run(config, out=second, auto_resume=True)
    assert mlflow_of(second)[1].info.status == "FINISHED"
    assert ((first / "mlflow.id").read_text() == (second / "mlflow.id").read_text()) == keeps_store


@needs_mlflow
def test_a_restart_from_step_0_is_a_new_mlflow_run(quick, tmp_path):
    out, config = tmp_path / "out", quick | {"loggers": ["mlflow"], "checkpoint": {"every": 100}}
    crash(config, out, 6)
    (out / "wandb.id").write_text("the script's own")
    decentral.run(config, out=out, auto_resume=True)
    assert mlflow_of(out / "earlier-1")[1].info.status == "FAILED"
    client, run = mlflow_of(out)
    steps = [m.step for m in client.get_metric_history(run.info.run_id, "loss")]
    assert steps == list(range(3, 25, 3))
    assert (out / "wandb.id").read_text() == "the script's own"


@needs_mlflow
def test_mlflow_of_a_resumed_run_is_the_same_run_and_says_what_changed(quick, tmp_path):
    out = tmp_path / "out"
    config = quick | {"loggers": ["mlflow"]}
    decentral.run(config, out=out, watcher=Diary(stop_at=12))
    client, run = mlflow_of(out)
    assert run.info.status == "KILLED"
    decentral.resume(out, steps=30)
    client, again = mlflow_of(out)
    assert again.info.run_id == run.info.run_id
    assert again.info.status == "FINISHED"
    steps = [m.step for m in client.get_metric_history(run.info.run_id, "loss")]
    assert steps == list(range(3, 31, 3))
    assert (again.data.params["steps"], again.data.tags["steps"]) == ("24", "30")


@needs_wandb
@pytest.mark.slow
@pytest.mark.parametrize("begun", ["now", "by a release"])
def test_wandb_follows_the_environment_in_which_the_run_began(begun, quick, tmp_path, monkeypatch):
    import wandb

    monkeypatch.setattr(wandb, "init", init := mock.MagicMock())
    if begun == "by a release":
        (tmp_path / "wandb.id").write_text("0123abcd\n")
    config = load(quick | {"loggers": [{"name": "wandb", "group": "explicit"}]}, {"name": None})
    for value in "first", "second":
        for variable in "PROJECT", "ENTITY", "RUN_GROUP", "NAME":
            monkeypatch.setenv(f"WANDB_{variable}", value)
        build(config, tmp_path)["wandb"].start(0)
        got = [init.call_args.kwargs[key] for key in ("project", "entity", "name", "group")]
        assert got[:3] == (["first"] * 3 if begun == "now" else ["decentral", None, "run"])
        assert got[3] == "explicit"


@needs_mlflow
@pytest.mark.slow
def test_mlflow_follows_the_environment_in_which_the_run_began(quick, tmp_path, monkeypatch):
    def experiment_of(folder, **options):
        (out := tmp_path / folder).mkdir(exist_ok=True)
        config = load(quick | {"loggers": [{"name": "mlflow", **options}]})
        where = build(config, out)["mlflow"].start(0)
        client, run = mlflow_of(out)
        experiment = client.get_experiment(run.info.experiment_id)
        assert f"of experiment {experiment.name}," in where
        return experiment

    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "team")
    team = experiment_of("first")
    assert (team.name, experiment_of("second", experiment="own").name) == ("team", "own")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "other")
    assert experiment_of("first").name == "team"
    monkeypatch.delenv("MLFLOW_EXPERIMENT_NAME")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_ID", team.experiment_id)
    assert experiment_of("third").name == "team"


@needs_mlflow
@pytest.mark.slow
def test_mlflow_opens_a_database_only_while_it_holds_the_lock(quick, tmp_path, monkeypatch):
    import filelock

    def client(tracking_uri):
        assert tracking_uri == f"sqlite:///{tmp_path}/mlflow.db"
        filelock.FileLock(tmp_path / "mlflow.db.lock", timeout=0).acquire()

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr("decentral.records.loggers.mlflow.MlflowClient", client)
    logger = {"name": "mlflow", "tracking_uri": "sqlite:///~/mlflow.db"}
    with pytest.raises(filelock.Timeout):
        build(load(quick | {"loggers": [logger]}), tmp_path)["mlflow"].start(0)


@needs_mlflow
@pytest.mark.slow
def test_loggers_accept_any_name_of_a_metric(quick, tmp_path):
    names = ["A+", "A-", "F1 (macro)", "кот", "val/top@5", "../up", "a//b/", "[/]"]
    out, told = tmp_path / "out", Diary()
    config = quick | {"loggers": ["mlflow", "tensorboard"]}
    callbacks = [lambda _: {name: 100 + i for i, name in enumerate(names)}]
    decentral.run(config, out=out, callbacks=callbacks, watcher=told)
    assert [line for line in told.said if "failed" in line] == []
    logged = mlflow_of(out)[1].data.metrics
    assert {*range(100, 100 + len(names))} <= {*logged.values()}
    assert (logged["A_2b_"], logged["A-"], logged["кот"]) == (100, 101, 103)
    assert_in_tensorboard(out)


# Where a worker's time goes.


def test_a_stopwatch_adds_up_what_passes_inside():
    clock = ManualClock()
    watch = Stopwatch(clock=clock)
    for seconds in (0.5, 0.25):
        with watch:
            clock.sleep(seconds)
        clock.sleep(10)
    assert watch.take() == 0.75
    assert watch.take() == 0.0
    with suppress(KeyError), watch:
        clock.sleep(1)
        raise KeyError
    assert watch.take() == 1.0


def _waits(rank):
    """The stopwatch after each kind of exchange, if a wait for the other worker takes a second."""
    clock, comm = ManualClock(), PeerComm(Mixing(topology.build(2, "complete")))
    comm.transport.stopwatch = Stopwatch(clock=clock)
    wait, waits, seen = Exchange.wait, [], []

    def wait_a_second(*arguments):
        clock.sleep(1)
        waits.append(1)
        return wait(*arguments)

    with mock.patch.object(Exchange, "wait", wait_a_second):
        for exchange in (comm.mean, comm.mix):
            waits.clear()
            clock.sleep(10)  # computing
            exchange(torch.ones(4), 0)
            seen.append((comm.transport.stopwatch.take(), len(waits)))
    return seen


@pytest.mark.slow
def test_every_wait_for_another_worker_counts_as_waiting():
    for seen in run_on_ranks(2, _waits):
        assert all(waited_s == waits > 0 for waited_s, waits in seen)


@pytest.mark.skipif(not torch.cuda.is_available(), reason="there is no CUDA device here")
def test_a_stopwatch_on_a_gpu_sees_what_is_queued_and_not_only_the_call():
    x = torch.randn(4096, 4096, device="cuda")
    for _ in range(3):
        torch.mm(x, x)
    torch.cuda.synchronize()
    watch = Stopwatch("cuda")
    inside = [torch.cuda.Event(enable_timing=True) for _ in range(2)]
    with watch:
        inside[0].record()
        for _ in range(50):
            torch.mm(x, x)
        time.sleep(0.1)  # as an exchange through the host: the queue stands idle
        inside[1].record()
    assert watch.take() >= inside[0].elapsed_time(inside[1]) * 1e-3


# Ray's metrics.


class FakeGauge:
    """Keeps what is set: {(name, tags): value}."""

    values: ClassVar[dict[Any, float]] = {}

    def __init__(self, name, description="", tag_keys=()):
        assert description
        self._name, self._keys = name, tag_keys
        self._shown = FakeGauge.values  # of this test: a thread may set it for longer

    def set(self, value, tags):
        assert isinstance(value, float)
        assert set(tags) == set(self._keys)
        self._shown[self._name, tuple(sorted(tags.items()))] = value


@pytest.fixture
def gauges(monkeypatch):
    monkeypatch.setitem(sys.modules, "prometheus_client", sys)  # the agent's, as if it were there
    # By their names in sys.modules: another test may have had them imported anew.
    module = importlib.import_module("decentral.records.loggers.ray")
    monkeypatch.setattr(module, "Gauge", FakeGauge)
    monkeypatch.setattr(module, "REPEAT_S", 0.01)
    monkeypatch.setattr(FakeGauge, "values", {})
    return FakeGauge.values


@pytest.fixture
def of_run(gauges, quick, tmp_path):
    """The logger of Ray's metrics."""
    from decentral.records.loggers.ray import RayMetrics

    return RayMetrics(load(quick | {"loggers": ["ray"], "engine": "ray"}), tmp_path)


def report(loss, compute_s, wait_s, deviation=None, bytes_sent=0, stop=0):
    return Report(
        stop=stop,
        loss=np.array([loss]),
        not_finite_at=np.array([np.inf]),
        deviation=None if deviation is None else np.array([deviation]),
        bytes_sent=bytes_sent,
        events=[],
        lr=0.1,
        next_lr=0.1,
        compute_s=np.array([compute_s]),
        wait_s=np.array([wait_s]),
    )


def segment(start, stop, record):
    return Segment(start, stop, Averaging.NOBODY, global_average=False, record=record)


def test_a_workers_gauges_are_means_over_the_steps_since_the_last_record(gauges):
    from decentral.engines.cluster.worker_gauges import WorkerGauges

    mine = WorkerGauges("night", 3)
    mine.show(
        segment(0, 3, False), report(loss=6.0, compute_s=0.3, wait_s=0.0, stop=3), seconds=0.6
    )
    assert gauges == {}
    mine.show(segment(3, 4, True), report(2.0, 0.1, 0.4, deviation=9.0, bytes_sent=80, stop=4), 0.6)
    tags = (("run", "night"), ("worker", "3"))
    assert gauges == {
        ("decentral_worker_loss", tags): 2.0,  # (6 + 2) / 4
        ("decentral_worker_consensus_distance", tags): 3.0,
        ("decentral_worker_bytes_sent", tags): 80.0,
        ("decentral_worker_step_s", tags): pytest.approx(0.3),
        ("decentral_worker_compute_s", tags): pytest.approx(0.1),
        ("decentral_worker_wait_s", tags): pytest.approx(0.1),
    }
    mine.show(segment(4, 6, True), report(1.0, 0.1, 0.2, deviation=4.0, bytes_sent=90, stop=6), 0.4)
    assert gauges["decentral_worker_loss", tags] == 0.5
    assert gauges["decentral_worker_wait_s", tags] == pytest.approx(0.1)


def test_a_records_numbers_are_gauges_of_the_run(gauges, of_run):
    of_run.log([{"step": 3, "loss": 0.5, "period": None}])
    of_run.log([{"step": 6, "loss": 0.25, "period": 4, "eval_accuracy": 0.75}])
    assert gauges == {
        ("decentral_step", (("run", "quick"),)): 6.0,
        ("decentral_loss", (("run", "quick"),)): 0.25,
        ("decentral_period", (("run", "quick"),)): 4.0,
        ("decentral_eval_accuracy", (("run", "quick"),)): 0.75,
    }


def test_gauges_are_set_again_until_the_run_ends(gauges, of_run):
    """Ray drops a gauge that is not set for some seconds, and records may be minutes apart."""
    from decentral.engines.cluster.worker_gauges import WorkerGauges

    def until(condition):
        end = time.monotonic() + 20
        while not condition():
            assert time.monotonic() < end, gauges
            time.sleep(0.01)

    before = threading.enumerate()
    of_run.log([{"step": 3, "loss": 0.5}])
    of_worker = WorkerGauges("quick", 3)
    of_worker.show(segment(0, 1, True), report(2.0, 0.1, 0.4, deviation=9.0, stop=1), 0.6)
    shown = dict(gauges)
    gauges.clear()
    until(lambda: gauges == shown)
    of_run.close("done")
    of_worker.close()
    until(lambda: set(threading.enumerate()) <= {*before})


def test_a_cluster_whose_nodes_export_nothing_is_refused(of_run, monkeypatch):
    def node(address, port, alive=True):
        return {"NodeManagerAddress": address, "MetricsExportPort": port, "Alive": alive}

    nodes = [node("10.0.0.2", 8080), node("10.0.0.1", 8081), node("10.0.0.3", -1, alive=False)]
    monkeypatch.setattr("ray.nodes", lambda: nodes)
    assert of_run.start(0) == "metrics on http://10.0.0.1:8081/metrics, and on 1 other nodes"
    nodes[:] = [node("fd00::1", 8080)]
    assert of_run.start(0) == "metrics on http://[fd00::1]:8080/metrics"
    nodes.append(node("10.0.0.4", -1))
    with pytest.raises(RuntimeError, match=r"10.0.0.4: pip install 'ray\[default\]' there"):
        of_run.start(0)


@pytest.mark.slow
def test_the_grafana_dashboard_shows_exported_metrics(gauges, of_run, quick):
    from decentral.engines.cluster.worker_gauges import WorkerGauges

    for record in decentral.run(quick).metrics.to_dict("records"):
        of_run.log([record])
    WorkerGauges("x", 0).show(segment(0, 1, True), report(1.0, 0.1, 0.1, 1.0, 8, 1), 0.3)
    exported = {f"ray_{name}" for name, _ in gauges}
    dashboard = json.loads((ROOT / "launch/grafana.json").read_text())
    named = set()
    for panel in dashboard["panels"]:
        assert panel["targets"], panel["title"]
        for target in panel["targets"]:
            here = set(re.findall(r"ray_\w+", target["expr"]))
            assert here, panel["title"]
            assert here <= exported, panel["title"]
            assert set(re.findall(r"\{(.*?)\}", target["expr"])) == {'run=~"$run"'}
            named |= here
    assert {name for name in exported if "_worker_" in name} <= named
    assert len({panel["id"] for panel in dashboard["panels"]}) == len(dashboard["panels"])


@pytest.mark.slow
def test_workers_on_ray_report_their_computing_and_waiting_time(cluster, quick):
    from decentral.engines.cluster.engine import RayEngine

    config = load(quick | {"engine": "ray"})
    engine = RayEngine(build_experiment(config))
    try:
        engine.train(segment(0, 1, True))
        started = time.perf_counter()
        report = engine.train(Segment(1, 9, Averaging.NEIGHBOURS, False, record=True))
        passed = time.perf_counter() - started
    finally:
        engine.close()
    assert report.compute_s is not None
    assert report.wait_s is not None
    assert report.compute_s.shape == report.wait_s.shape == (4,)
    assert report.step_compute_s is not None
    assert (report.step_compute_s > 0).all()
    assert report.step_compute_s.sum(axis=1) == pytest.approx(report.compute_s)
    assert (report.compute_s > 0).all()
    assert (report.wait_s > 0).all()
    assert (report.compute_s + report.wait_s < passed).all()


class Scrapes(Diary):
    """At the last step, asks the node's agent until the metrics are those of that step."""

    def __init__(self, steps):
        super().__init__()
        self._steps, self.found, self.record = steps, {}, None

    def advance(self, step, record):
        if step < self._steps:
            return
        self.record = record
        (line,) = [line for line in self.said if line.startswith("ray: ")]
        token = (Path.home() / ".ray/auth_token").read_text().strip()  # as in docs/run_directory.md
        url = urllib.request.Request(line.split()[-1], headers={"Authorization": f"Bearer {token}"})
        deadline = time.monotonic() + 60
        sent = 0.0
        while self.found.get("ray_decentral_step") != {None: step} or sent != record["bytes_sent"]:
            assert time.monotonic() < deadline, self.found
            time.sleep(0.2)  # the agent has no way to tell that it has news
            text = urllib.request.urlopen(url, timeout=10).read().decode()
            self.found = {}
            for name, tags, value in re.findall(r"^(ray_decentral_\w+)\{(.*)\} (.*)$", text, re.M):
                assert 'run="quick"' in tags
                worker = re.search(r'worker="(\d+)"', tags)
                shown = self.found.setdefault(name, {})
                shown[worker.group(1) if worker else None] = float(value)
            sent = sum(self.found.get("ray_decentral_worker_bytes_sent", {}).values())


@needs("aiohttp_cors", "Ray's agents export metrics only with the extra `cluster`")
@pytest.mark.nightly
def test_rays_agent_exports_the_metrics_of_run_and_workers(alone, quick, tmp_path):
    import ray

    from decentral.engines.cluster.worker_gauges import WORKER_GAUGES

    ray.init(
        num_cpus=4,
        include_dashboard=False,
        logging_level=logging.ERROR,
        object_store_memory=128 * 2**20,
        _system_config={"metrics_report_interval_ms": 200},
    )
    try:
        told = Scrapes(24)
        config = quick | {"engine": "ray", "loggers": ["ray"]}
        decentral.run(config, out=tmp_path / "out", watcher=told)
    finally:
        ray.shutdown()
    found, record = told.found, told.record
    assert record is not None
    for key, value in scalars(record).items():
        assert found[f"ray_decentral_{key}"] == {None: pytest.approx(value)}, key
    each = {key: found[f"ray_decentral_worker_{key}"] for key in WORKER_GAUGES}
    assert all(set(shown) == {"0", "1", "2", "3"} for shown in each.values())
    assert np.mean(list(each["loss"].values())) == pytest.approx(record["loss"])
    distances = np.array(list(each["consensus_distance"].values()))
    assert np.sqrt(np.mean(distances**2)) == pytest.approx(record["consensus_distance"])
    assert sum(each["bytes_sent"].values()) == record["bytes_sent"]
    for worker in "0123":
        assert 0 < each["compute_s"][worker] < each["step_s"][worker]
        assert 0 < each["wait_s"][worker] < each["step_s"][worker]
