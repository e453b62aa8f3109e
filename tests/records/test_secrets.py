"""No secret reaches a message, a file or a bucket, and a resume asks for it by name."""

import zipfile
from argparse import Namespace
from functools import partial

import fsspec
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem

import decentral
from decentral import UserError
from decentral.utils.masking import masked, secrets_in
from tests.helpers.runs import Diary, command, contents, stop_at

SECRET = "hf_madeUpForThisTest123"
TASK = f"{__name__}:task"
CONFIG = {
    "engine": "sim",
    "workers": 2,
    "steps": 20,
    "algorithm": "parallel_sgd",
    "optimizer": {"name": "sgd", "lr": 0.1},
    "task": {"name": TASK, "hf_token": SECRET},
    "checkpoint": {"every": 10},
    "network": {"compute_ms": 1},
}


def task(workers, seed, hf_token=None, args=None):
    assert (hf_token or args.hf_token).startswith("hf_")
    x = torch.randn(64, 4, generator=torch.Generator().manual_seed(0))
    return decentral.Task(torch.nn.Linear(4, 2), torch.nn.CrossEntropyLoss(), (x, x.argmax(1) % 2))


def leaks(folder):
    files = contents(folder)
    for path in folder.rglob("*.zip"):
        with zipfile.ZipFile(path) as archive:
            files |= {path / name: archive.read(name) for name in archive.namelist()}
    return [path for path, content in files.items() if SECRET.encode() in content]


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("task.hf_token", "abc", "***"),
        ("apiKey", "abc", "***"),
        ("AWS_SECRET_ACCESS_KEY", "/abc", "***"),
        ("token", "0123456789abcdef", "***"),
        ("", "at http://me:p@ss@host:80/a, too", "at http://me:***@host:80/a, too"),
        ("", "s3://id:a/b+c@bucket/run", "s3://id:***@bucket/run"),
        ("", "https://ghp_0123456789abcdef@host/a", "https://***@host/a"),
        ("", "https://host/a?sig=abc&password=b&v=1", "https://host/a?sig=***&password=***&v=1"),
        ("", "<Namespace lr=1 api_key='a b'>", "<Namespace lr=1 api_key='***'>"),
        ("pad_token", "<|endoftext|>", None),
        ("wandb_key", "abc", "***"),
        ("hf_key", "abc", "***"),
        ("openai_key", "sk-0123456789abcdefABCDEF01", "***"),
        ("label_key", "labels_of_the_2nd_annotation_round", None),
        ("s3_key", "data/0123456789abcdef01234567.csv", None),
        ("token", "cls", None),
        ("label_key", "label", None),
        ("password_file", "/run/password", None),
        ("", "abfs://container@account/run http://host:80/a@b http://[::1]:80/a@b", None),
        ("", "set RAY_AUTH_MODE=token, or pass task.hf_token=...", None),
    ],
)
def test_secrets_are_masked_and_similar_texts_are_not(name, text, expected):
    assert masked({name: [text]}) == {name: [expected or text]}
    assert masked(expected, name) == expected
    assert bool(secrets_in({name: expected or text})) == bool(expected)


@pytest.mark.slow
def test_a_secret_is_in_no_file_and_no_message(tmp_path):
    def fail(progress):
        if progress.step == 20:
            raise OSError(f"{SECRET} has expired")

    out, told = tmp_path / "run", Diary()
    given = {"loggers": ["tensorboard"], "checkpoint.path": str(tmp_path / "bucket")}
    with pytest.raises(OSError, match="has expired"):
        decentral.run(CONFIG, out=out, watcher=told, callbacks=[fail], **given)
    decentral.write_report([out], tmp_path / "report", figures=False, say=told.say)
    assert f"continue with: decentral run --resume {out} task.hf_token=..." in told.said
    assert SECRET not in "".join(told.said)
    assert (out / "code.json").exists()  # of this file, which has the secret
    assert leaks(tmp_path) == []


@pytest.mark.parametrize(
    "given",
    [
        {"task": {"name": TASK, "args": Namespace(hf_token=SECRET)}},
        {"task": partial(task, hf_token=SECRET)},
    ],
)
def test_the_name_of_an_object_has_no_secret(given, tmp_path):
    decentral.run(CONFIG | given, out=tmp_path, callbacks=stop_at(10))
    assert decentral.run(CONFIG | given, out=tmp_path, auto_resume=True).metrics.step.size == 2
    assert leaks(tmp_path) == []


def test_a_resume_asks_for_a_secret_and_accepts_a_new_one(tmp_path):
    decentral.run(CONFIG, out=tmp_path, callbacks=stop_at(10))
    for words in ["--resume", tmp_path], [tmp_path / "config.yaml", "--out", tmp_path / "again"]:
        code, said = command("run", *words)
        assert code == 2
        assert "task.hf_token=..." in said
    resumed = decentral.resume(tmp_path, **{"task.hf_token": "hf_renewed"})
    assert torch.equal(resumed.model.weight, decentral.run(CONFIG).model.weight)


class WithPassword(MemoryFileSystem):
    """A storage in memory, whose URLs need the password."""

    protocol = "guarded"

    @classmethod
    def _strip_protocol(cls, path):
        return super()._strip_protocol(str(path).rpartition("@")[2])

    @staticmethod
    def _get_kwargs_from_urls(path):
        assert SECRET in path
        return {}


def test_a_storage_gets_its_password_and_stores_none(tmp_path):
    fsspec.register_implementation("guarded", WithPassword, clobber=True)
    given = {"checkpoint.path": f"guarded://me:{SECRET}@host/{tmp_path.name}"}
    decentral.run(CONFIG, out=tmp_path / "first/run", callbacks=stop_at(10), **given)
    told = Diary()
    decentral.run(CONFIG, out=tmp_path / "second/run", auto_resume=True, watcher=told, **given)
    assert "resuming from step 10" in told.said
    assert leaks(tmp_path) == []
    stored = WithPassword().cat(f"/host/{tmp_path.name}", recursive=True, on_error="omit")
    assert stored
    assert not any(SECRET.encode() in content for content in stored.values())


@pytest.mark.slow
def test_a_sweep_stores_no_secret_and_keeps_its_runs(tmp_path):
    sweep = CONFIG | {"compare": {"grid": {"optimizer.lr": [0.1, 0.2]}, "seeds": [0]}}
    decentral.compare(sweep, out=tmp_path)
    assert leaks(tmp_path) == []
    before = contents(tmp_path / "points")
    decentral.compare(sweep, out=tmp_path, resume=True)
    assert contents(tmp_path / "points") == before


def train(worker, hf_token):
    raise AssertionError("it must not start")


def test_a_launched_run_asks_for_its_secret(tmp_path):
    with pytest.raises(UserError, match=r"Pass the value again: hf_token=\.\.\."):
        decentral.launch(partial(train, hf_token="***"), workers=2, out=tmp_path)


@pytest.mark.slow
def test_a_secret_in_the_code_is_not_copied(tmp_path, monkeypatch):
    (tmp_path / "with_secret.py").write_text(
        "import decentral, torch\n"
        "def make(workers, seed):\n"
        f"    str({SECRET!r})\n"
        "    data = torch.ones(64, 2), torch.ones(64, 2)\n"
        "    return decentral.Task(torch.nn.Linear(2, 2), torch.nn.MSELoss(), data)\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    config, out = CONFIG | {"task": {"name": "with_secret:make"}}, tmp_path / "out"
    decentral.run(config, out=out / "run", callbacks=stop_at(10))
    assert "has changed" not in str(decentral.resume(out / "run").summary.get("warnings"))
    for resume in False, True:
        decentral.compare(config | {"compare": {"seeds": 1}}, out=out / "sweep", resume=resume)
    assert not leaks(out)
