"""Buckets of earlier releases open, are exported and trained on, by the rules that they began
with."""

import json
import tarfile
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
from safetensors.torch import load_file

import decentral
from decentral.sites.format_1.files import Contribution, Files
from decentral.sites.format_1.upgrade import FENCE
from decentral.sites.overview import Overview
from decentral.sites.store import BucketStore
from tests.helpers.command_line import call
from tests.helpers.released_buckets import METHODS, ROUNDS, STEPS, train

pytestmark = pytest.mark.slow
SAMPLES = sorted((Path(__file__).parents[1] / "released" / "buckets").glob("*.tar.xz"))
# Their simulated runs continue with other rules: see compat/test_released_sites.py.
WITHOUT_LAST_ROUND = "a098c8f", "b5c6b3f", "9772ad1"


@pytest.fixture(params=SAMPLES, ids=[path.name.partition(".")[0] for path in SAMPLES])
def expected(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with tarfile.open(request.param) as archive:
        archive.extractall(**{"filter": "data"} if hasattr(tarfile, "data_filter") else {})
    yield json.loads(Path("expected.json").read_text())
    if dist.is_initialized():
        dist.destroy_process_group()


def assert_near(found, expected):
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-5)  # of other processors


@pytest.mark.parametrize("method", METHODS)
def test_a_bucket_is_exported_trained_on_and_rolled_back(expected, method, capsys):
    def exported(*options):
        call(capsys, "export", method, *options)
        return {name: t.tolist() for name, t in load_file("model.safetensors").items()}

    models = expected[method]
    has_guessed = "export assumes hidden.weight" in " ".join(call(capsys, "export", method).split())
    assert has_guessed == (method == "isoloco" and Overview(method).run.format == 1)
    before = {path: path.read_bytes() for path in Path(method).rglob("*") if path.is_file()}
    assert_near([exported("--round", "3"), exported()], [models[3], models[ROUNDS]])
    assert_near(train(method, method, ROUNDS, 2, delay=0), models[ROUNDS:])
    assert_near([exported("--round", "11"), exported()], [models[11], models[-1]])
    call(capsys, "rollback", method, "--round", "5")
    assert_near(train(method, method, 0, 0), [models[5]])
    assert all(path.read_bytes() == content for path, content in before.items())
    overview = Overview(method)
    overview.update()
    assert [each.head.steps for each in overview.rounds[0]] == [*range(2, 30, 2), 10]


def test_a_contribution_to_the_open_round_of_format_1_counts_and_older_sites_are_stopped(expected):
    store, size = BucketStore("diloco"), 4 * 31
    if json.loads(store.get("run.json", 10**6))["format"] != 1:
        pytest.skip("not applicable: the bucket has another format")
    waiting = Contribution("old", 2, 0, 0.5, size)
    store.create(f"part-0/0/{ROUNDS:06}/{waiting.name}", bytes(size))
    train("diloco", "diloco", ROUNDS, 1, quorum=2, delay=0, site="new")
    overview = Overview("diloco")
    overview.update()
    assert [each.site for each in overview.rounds[0][-1].counted] == ["new", "old"]
    assert [(each.site, each.size) for each in Files(store, 0).closed(ROUNDS)] == [(FENCE, size)]


@pytest.mark.parametrize(
    "expected",
    [path for path in SAMPLES if not path.name.startswith(WITHOUT_LAST_ROUND)],
    ids=lambda path: path.name.partition(".")[0],
    indirect=True,
)
def test_a_simulated_run_goes_on_as_it_would_have(expected):
    decentral.resume("run", steps=STEPS - 5)
    assert [*decentral.resume("run", steps=STEPS).metrics.loss] == pytest.approx(expected["run"])
