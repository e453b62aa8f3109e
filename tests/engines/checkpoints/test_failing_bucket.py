"""A bucket that fails, briefly or for good, loses nothing and is not taken for damaged."""

import io
import json
import random
import socket
import threading
from types import SimpleNamespace
from unittest import mock

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

import decentral
from decentral import RunError, UserError
from decentral.engines.checkpoints import checkpoint_writer
from decentral.engines.simulator.engine import Simulator
from decentral.records import storage
from decentral.records.storage import LONG_PAUSES_S, SHORT_PAUSES_S, Storage
from tests.helpers.runs import Diary, crash, same_model, small_config, stop_at

pytestmark = pytest.mark.slow

CONFIG = small_config() | {
    "workers": 2,
    "steps": 4,
    "task": {"name": f"{__name__}:task", "batch_size": 4},
    "record": {"every": 1, "evaluate_every": 4, "metric_for_best_model": "loss"},
    "checkpoint": {"every": 2, "keep": 1, "path": "flaky://run"},
}


def task(workers, seed):
    data = torch.randn(16, 2), torch.randn(16, 1)
    return decentral.Task(torch.nn.Linear(2, 1), torch.nn.functional.mse_loss, data, data)


class Flaky(fsspec.AbstractFileSystem):
    """An object store that calls `before` and `after` around each request. Either may raise."""

    protocol = "flaky"
    objects = before = after = None

    def _request(self, verb, path, answer):
        Flaky.before(verb, path)
        result = answer()
        Flaky.after(verb, path)
        return result

    def _under(self, path):
        return [key for key in [*self.objects] if f"{key}/".startswith(f"{path}/")]

    def ls(self, path, detail=True):
        def answer():
            names = {"/".join(key.split("/")[: path.count("/") + 2]) for key in self._under(path)}
            return [{"name": name, "size": len(self.objects.get(name, b""))} for name in names]

        return self._request("list", path, answer)

    def find(self, path):
        return self._request("list", path, lambda: self._under(path))

    def rm(self, path, recursive):
        self._request("delete", path, lambda: [*map(self.objects.pop, self._under(path))])

    def _open(self, path, mode, **_):
        if mode == "rb":
            if (content := self._request("get", path, lambda: self.objects.get(path))) is None:
                raise FileNotFoundError(path)
            return io.BytesIO(content)
        return Upload(
            lambda data: self._request("put", path, lambda: self.objects.update({path: data}))
        )


class Upload(io.BytesIO):
    def __init__(self, commit):
        self._commit = commit

    def __exit__(self, *_):
        self._commit(self.getvalue())


@pytest.fixture(autouse=True)
def pauses(monkeypatch):
    """Provide an empty bucket. Return the pauses between attempts, which take no time."""
    fsspec.register_implementation("flaky", Flaky, clobber=True)
    Flaky.objects = {}
    repair()
    monkeypatch.setattr(checkpoint_writer, "OUTAGE_S", 3600.0)  # so that nothing is postponed
    monkeypatch.setattr(checkpoint_writer, "BRIEF_WAIT_S", 3600.0)
    monkeypatch.setattr(storage, "time", SimpleNamespace(sleep=(slept := []).append))
    return slept


def repair():
    Flaky.before = Flaky.after = lambda verb, path: None


def refuse(wanted, name, times=10**6, error=OSError):
    """Let the next requests of the kind `wanted` fail if their path contains `name`."""
    left = iter(range(times))

    def before(verb, path):
        if verb == wanted and name in path and next(left, None) is not None:
            raise error("try later")

    Flaky.before = before


def command(disk, stop=None, **keys):
    """Run the same command on a machine whose disk is the folder `disk`."""
    options = {"auto_resume": True, "callbacks": stop_at(stop), "watcher": (diary := Diary())}
    return decentral.run(CONFIG, out=disk / "run", **options, **keys), diary


def complete():
    return sorted(int(key.split("/")[1][5:]) for key in Flaky.objects if "checksums" in key)


def fail_request(number, failures, rng):
    """Let `failures` requests fail, from the one with that `number`. Return all requests."""
    requests, when = [], rng.choice(["before", "after"])  # a failed request may have taken effect
    error = rng.choice([OSError, PermissionError, TimeoutError, RuntimeError])

    def hook(verb, path):
        requests.append((verb, path))
        if number < len(requests) <= number + failures:
            raise error("the cause")

    setattr(Flaky, when, hook)
    return requests


@pytest.mark.parametrize("failures", [2, 10**6], ids=["briefly", "for good"])
@pytest.mark.parametrize("phase", ["save and stop", "resume"])
@pytest.mark.nightly_except("save and stop-for good")
def test_each_request_may_fail(tmp_path, phase, failures):
    whole, rng = decentral.run(CONFIG, checkpoint={}), random.Random(0)
    stop, start = (3, 0) if phase != "resume" else (None, 3)
    if phase == "resume":
        command(tmp_path / "first", stop=3)
    objects = dict(Flaky.objects)
    requests = fail_request(0, 0, rng)
    command(tmp_path / "count", stop)
    assert {verb for verb, _ in requests} == {"list", "get", "put", "delete"}

    for number, request in enumerate(requests):
        Flaky.objects, disk = dict(objects), tmp_path / str(number)
        repair()
        fail_request(number, failures, rng)
        try:
            result, diary = command(disk, stop)
            problem = result.summary.get("checkpoint_error")
            assert ("begin", 4, start) in diary.entries, request
            assert stop or same_model(result, whole), request
        except (UserError, RunError) as error:
            problem = str(error)
        if failures == 2:
            assert problem is None, request
            assert not [key for key in Flaky.objects if "step-" not in key and "best-" not in key]
        assert problem is None or ("the cause" in problem and "damaged" not in problem), request

        repair()
        newest = max(complete(), default=0)
        assert newest >= start, request
        assert problem or newest == (stop or 4), request
        again, diary = command(disk if rng.random() < 0.5 else disk / "empty")
        assert all(entry[2] == newest for entry in diary.entries if entry[0] == "begin"), request
        assert same_model(again, whole), request
        assert again.metrics.loss.equals(whole.metrics.loss), request


def test_a_stop_outlasts_an_outage_and_reports_it(tmp_path, pauses):
    refuse("put", "3/workers.pt", times=len(LONG_PAUSES_S))
    result, _ = command(tmp_path, stop=3)
    assert (complete(), pauses) == ([3], [*LONG_PAUSES_S])
    assert "workers.pt: try later; trying again for up to 115 s" in result.summary["warnings"][0]


def test_a_lasting_outage_delays_only_the_first_checkpoint_for_long(tmp_path, pauses):
    refuse("put", "workers.pt")
    # No step lies between the two checkpoints, because the run may repeat the first one there.
    result, _ = command(tmp_path, steps=2, **{"checkpoint.every": 1})
    assert pauses == [*LONG_PAUSES_S, *SHORT_PAUSES_S]
    assert result.summary["checkpoint_error"].endswith("workers.pt: try later")


@pytest.mark.parametrize("verbs", [["put"], ["put", "get", "list", "delete"]], ids=["put", "all"])
@pytest.mark.parametrize("hangs", [True, False], ids=["hangs", "refuses"])
def test_training_continues_in_an_outage_and_saves_after_it(tmp_path, monkeypatch, verbs, hangs):
    """The outage ends only at step 22, so a run that waits for the bucket never gets there."""
    monkeypatch.setattr(checkpoint_writer, "OUTAGE_S", 0.01)
    monkeypatch.setattr(checkpoint_writer, "BRIEF_WAIT_S", 0.01)
    is_back, saved, others = threading.Event(), [], {*threading.enumerate()}

    def outage(verb, path):
        if verb in verbs and not is_back.is_set():
            assert threading.current_thread() is not threading.main_thread(), "training waits"
            if not hangs:
                raise OSError("try later")
            is_back.wait()

    def act(progress):
        if progress.step == 5:
            Flaky.before = outage
        if progress.step >= 22:
            is_back.set()
            for thread in {*threading.enumerate()} - others:  # as in a step of a larger model
                thread.join()
            saved[:] = [step for step in complete() if step >= 22]
        if saved:
            progress.stop()

    keys = {"steps": 40, "checkpoint.every": 10, "record": {"every": 1}}
    result = decentral.run(CONFIG, out=tmp_path / "run", callbacks=[act], **keys)
    assert "training waits" not in str(result.summary.get("warnings"))
    assert "checkpoint_error" not in result.summary
    assert saved[0] < 30  # before the next periodic checkpoint
    assert 20 in result.summary["skipped_checkpoints"]
    assert len(result.summary["warnings"]) <= 5  # not one for each step
    keys["steps"] = result.metrics.step.iloc[-1].item() + 5
    resumed = decentral.run(CONFIG, out=tmp_path / "other/run", auto_resume=True, **keys)
    assert same_model(resumed, decentral.run(CONFIG, **keys | {"checkpoint": {}}))


def hold_upload(monkeypatch, name, until):
    """Delay the upload of the file `name` until `until(verb, path)` holds after another request."""
    monkeypatch.setattr(checkpoint_writer, "BRIEF_WAIT_S", 0.01)
    is_held, is_released = threading.Event(), threading.Event()

    def before(verb, path):
        if verb == "put" and path.endswith(name):
            is_held.set()
            is_released.wait()

    def after(verb, path):
        if is_held.is_set() and until(verb, path):
            is_released.set()

    Flaky.before, Flaky.after = before, after


def test_a_slow_bucket_gets_every_checkpoint(tmp_path, monkeypatch):
    probes = iter([False, False, False])
    hold_upload(monkeypatch, "2/workers.pt", lambda verb, _: verb == "put" and next(probes, True))
    result, _ = command(tmp_path, steps=8, **{"checkpoint.keep": 9})
    assert complete() == [2, 4, 6, 8]
    assert not {"skipped_checkpoints", "warnings"} & result.summary.keys()


@pytest.mark.parametrize("step", [3, 4], ids=["between checkpoints", "while the run waits"])
def test_a_stop_overtakes_an_older_upload(tmp_path, monkeypatch, step):
    class Stops(Diary):
        def wants_stop(self):
            return super().wants_stop() or "waiting for it" in str(self.said)

    hold_upload(monkeypatch, "2/workers.pt", lambda _, path: path.endswith("checksums.json"))
    watcher = Stops(3 if step == 3 else None)
    result = decentral.run(CONFIG, out=tmp_path, steps=8, watcher=watcher)
    assert (complete(), result.summary["skipped_checkpoints"]) == ([step], [2])
    assert same_model(decentral.resume(tmp_path), decentral.run(CONFIG, steps=8, checkpoint={}))


def test_an_older_upload_does_not_remove_the_files_of_a_stop(tmp_path, monkeypatch):
    monkeypatch.setattr(checkpoint_writer, "BRIEF_WAIT_S", 0.1)
    stop_has_files = threading.Event()
    Flaky.before = lambda _, path: path.endswith("2/checksums.json") and stop_has_files.wait()
    Flaky.after = lambda _, path: path.endswith("3/workers.pt") and stop_has_files.set()
    command(tmp_path, stop=3)
    assert ("begin", 4, 3) in command(tmp_path)[1].entries


def test_an_older_upload_survives_a_stop_that_cannot_save(tmp_path, monkeypatch):
    hold_upload(monkeypatch, "2/workers.pt", lambda verb, path: path.endswith("step-00000003"))
    hold = Flaky.before
    refuse("put", "3/workers.pt")
    fail = Flaky.before
    Flaky.before = lambda *request: hold(*request) or fail(*request)
    result, _ = command(tmp_path, stop=3)
    assert complete() == [2]
    assert result.summary["checkpoint_error"].startswith("no checkpoint step-00000003")


@pytest.mark.parametrize("steps", [4, 8])
def test_a_stop_saves_before_the_evaluation_of_its_step(tmp_path, steps):
    class StopsInStep4(Diary):
        def evaluate(self):
            self.saved = complete()

        def wants_stop(self):
            return has_run[-1] >= 4

    def run(engine, segment, ahead):
        has_run.append(segment.stop)
        return plain_run(engine, segment, ahead)

    has_run, plain_run, watcher = [0], Simulator.train, StopsInStep4()
    with mock.patch.object(Simulator, "train", run):
        keys = {"steps": steps, "checkpoint.every": None}
        result = decentral.run(CONFIG, out=tmp_path, watcher=watcher, **keys)
    assert watcher.saved == [4]
    assert "eval_loss" in result.summary["final"]


def test_a_checkpoint_that_may_not_be_read_is_neither_skipped_nor_deleted(tmp_path, pauses):
    command(tmp_path, stop=3, **{"checkpoint.keep": 2})
    refuse("get", "3/workers.pt", error=PermissionError)
    with pytest.raises(UserError, match=r"cannot load checkpoint step-00000003: .*try later\. C"):
        command(tmp_path)
    assert (complete(), pauses) == ([2, 3], [*SHORT_PAUSES_S])


def test_a_deletion_that_is_ignored_without_an_error_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(Flaky, "rm", lambda *_, **__: None)
    result, _ = command(tmp_path)
    assert complete() == [2, 4]
    assert any("an old checkpoint stays" in each for each in result.summary["warnings"])


def test_a_download_continues_where_it_has_failed(tmp_path, monkeypatch):
    monkeypatch.setattr(storage, "BLOCK", 4)
    bucket, served = Storage(f"memory://{tmp_path.name}"), []
    written = bucket.write("file", lambda file: file.write(b"0123456789"))

    class Breaks(io.BytesIO):
        def read(self, size):
            served.append(self.tell())
            if len(served) == 2:
                raise ConnectionResetError
            return super().read(size)

    monkeypatch.setattr(MemoryFileSystem, "_open", lambda *_, **__: Breaks(b"0123456789"))
    bucket.download("file", written, into := io.BytesIO())
    assert (into.getvalue(), served) == (b"0123456789", [0, 4, 4, 8, 10])


def test_a_run_takes_an_expired_lease_again(tmp_path):
    def expire(progress):
        Flaky.objects.pop("run/owner.json", None)

    result = decentral.run(CONFIG, out=tmp_path, callbacks=[expire])
    assert (result.summary["status"], complete()) == ("done", [4])


@pytest.mark.parametrize("host", [socket.gethostname(), "another"], ids=["here", "elsewhere"])
@pytest.mark.parametrize("name", ["run", "second"])
def test_a_run_that_was_killed_in_its_first_checkpoint_keeps_no_other_out(tmp_path, host, name):
    def note_files(progress):
        left["run/owner.json"] = Flaky.objects["run/owner.json"]

    left = {"run/step-00000002/workers.pt": b"half"}
    decentral.run(CONFIG, out=tmp_path / "first/run", steps=1, callbacks=[note_files])
    owner = json.loads(left["run/owner.json"])
    owner |= {"host": host, "process": [owner["process"][0], 0.0]}  # its id has been reused
    Flaky.objects = left | {"run/owner.json": json.dumps(owner).encode()}
    warnings = decentral.run(CONFIG, out=tmp_path / name).summary.get("warnings", [])
    assert complete() == [4]
    assert any("still alive" in each for each in warnings) == (host == "another")


def test_runs_that_save_nothing_may_share_a_path(tmp_path):
    config, inner = CONFIG | {"steps": 1, "checkpoint": {"path": "flaky://run"}}, []

    def meanwhile(progress):
        inner.append(decentral.run(config, out=tmp_path / "inner"))

    assert same_model(decentral.run(config, out=tmp_path / "outer", callbacks=[meanwhile]), *inner)


def test_an_older_copy_of_a_run_continues_under_any_name(tmp_path):
    crash(CONFIG, tmp_path / "copy", 3)
    (tmp_path / "run").mkdir()
    for file in (tmp_path / "copy").glob("*.*"):
        (tmp_path / "run" / file.name).write_bytes(file.read_bytes())
    command(tmp_path)
    result = decentral.resume(tmp_path / "copy", steps=5, watcher=(diary := Diary()))
    assert ("begin", 5, 4) in diary.entries
    assert [*result.metrics.step] == [1, 2, 3, 4, 5]
