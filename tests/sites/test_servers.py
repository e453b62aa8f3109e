"""Sites work through the servers of S3 and Azure, which run on this machine."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import safetensors.torch

from decentral import Bucket
from decentral.sites.files import FragmentFiles
from decentral.sites.overview import Overview
from decentral.sites.store import BucketStore
from tests.helpers import azurite, s3
from tests.helpers.command_line import call
from tests.helpers.site_processes import Site, check_rounds

pytestmark = pytest.mark.system

SERVERS = {"s3": (s3, f"s3://{s3.BUCKET}"), "azure": (azurite, f"az://{azurite.CONTAINER}")}


@pytest.fixture(scope="module", params=["s3", pytest.param("azure", marks=pytest.mark.nightly)])
def served(request, tmp_path_factory):
    """The URL of a bucket, and the environment in which it is found."""
    module, root = SERVERS[request.param]
    if (reason := module.why_not()) is not None:
        pytest.skip(reason)
    folder = tmp_path_factory.mktemp(request.param)
    with module.server(folder) as environment, pytest.MonkeyPatch.context() as patch:
        for name, value in environment.items():
            patch.setenv(name, value)
        yield root, environment


@pytest.fixture
def url(served, tmp_path):
    return f"{served[0]}/{tmp_path.name}"


def test_the_storage_is_accepted_and_its_check_leaves_no_file(url):
    store = BucketStore(url)
    assert store.check()
    assert store.names("") == []


def test_of_many_who_create_a_file_one_succeeds(url):
    """All files are created at once, because SeaweedFS lets each loser wait for a second."""
    stores, names = [BucketStore(url) for _ in range(3)], [f"a/{number}" for number in range(10)]
    with ThreadPoolExecutor(len(stores) * len(names)) as pool:
        tries = {
            name: [pool.submit(store.create, name, b"%d" % k) for k, store in enumerate(stores)]
            for name in names
        }
    for name in names:
        made = [each.result() for each in tries[name]]
        assert sum(made) == 1
        assert stores[0].get(name, 10) == b"%d" % made.index(True)


def test_a_missing_file_differs_from_an_empty_one(url):
    store = BucketStore(url)
    assert store.get("a/b", 10) is None
    assert store.create("a/b", b"")
    assert store.get("a/b", 10) == b""
    assert not store.create("a/b", b"")


def test_a_listing_has_what_another_site_has_just_written(url):
    reader, writer = BucketStore(url), BucketStore(url)
    assert reader.names("a") == []
    writer.create("a/b", b"1")
    assert reader.names("a") == ["b"]
    writer.put("a/c/d", b"2")
    assert (sorted(reader.names("a")), reader.names("")) == (["b", "c"], ["a"])


def test_put_replaces_a_file_that_another_site_has_read(url):
    reader, writer = BucketStore(url), BucketStore(url)
    for content in (b"old", b"longer", b"s"):
        writer.put("a/b", content)
        assert reader.get("a/b", 10) == content
        assert reader.get("a/b", 2) == content[:3]  # one more byte shows that it is too long


def test_a_folder_is_removed_but_not_one_whose_name_begins_the_same(url):
    """The listing is not checked, because SeaweedFS lists an empty folder for some time."""
    store = BucketStore(url)
    for name in ("a/1/b", "a/1/c/d", "a/10/b"):
        store.put(name, b"1")
    for _ in range(2):  # another site may have removed it before
        store.remove("a/1")
    assert [store.get(name, 1) for name in ("a/1/b", "a/1/c/d", "a/10/b")] == [None, None, b"1"]


@pytest.mark.nightly
def test_sites_train_remove_old_files_and_their_model_is_exported(served, url, tmp_path, capsys):
    over = Bucket(url, quorum=3, grace_s=0, delay=0)
    options = {"algorithm": "local_sgd", "period": 4, "tells": True, "environment": served[1]}
    sites = [Site(number, over, 4 * 24, **options) for number in range(3)]
    seen = [each.rounds() for each in sites]
    assert check_rounds(seen) >= 24
    assert all(each.error < 0.1 for each in sites)  # at first it is 2

    file = str(tmp_path / "model.safetensors")
    call(capsys, "export", url, "--out", file)
    exported = safetensors.torch.load_file(file)["weight"].flatten().tolist()
    assert exported == pytest.approx(seen[0][24], abs=1e-12)

    store = BucketStore(url)
    files = FragmentFiles(store, Overview(url).run.id, 0)
    assert [len(files.senders(number)[0]) for number in (0, 23)] == [0, 3]


@pytest.mark.nightly
def test_sites_of_unequal_speed_agree_on_quantized_rounds(served, url):
    options = {"algorithm": "streaming_diloco", "period": 40, "fragments": 1, "keep": 0.0}
    options |= {"outer": {"name": "diloco", "lr": 1.0, "momentum": 0.0}, "wire": {"name": "int8"}}
    over = Bucket(url, grace_s=1)
    sites = [
        Site(number, over, 300, pause_s, environment=served[1], tells=True, **options)
        for number, pause_s in enumerate((0.02, 0.02, 0.05))
    ]
    assert check_rounds([each.rounds() for each in sites]) >= 4
    assert all(each.error < 0.3 for each in sites)
