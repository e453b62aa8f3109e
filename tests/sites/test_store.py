"""What sites need of a storage is checked before they begin."""

import os
from concurrent.futures import ThreadPoolExecutor

import fsspec
import pytest
from fsspec.implementations.memory import MemoryFileSystem

from decentral import UserError
from decentral.errors import StorageError
from decentral.sites.store import BucketStore, RetryingStore


@pytest.fixture(params=["folder", "memory"])
def store(request, tmp_path):
    return BucketStore(str(tmp_path) if request.param == "folder" else f"memory://{tmp_path}")


def test_of_many_who_create_a_file_one_succeeds(store):
    with ThreadPoolExecutor(8) as pool:
        for name in map(str, range(20)):
            made = [*pool.map(lambda k, name=name: store.create(f"a/{name}", b"%d" % k), range(8))]
            assert sum(made) == 1
            assert store.get(f"a/{name}", 10) == b"%d" % made.index(True)


def test_files_are_listed_replaced_read_in_part_and_removed(store):
    assert store.check()
    assert (store.get("a/b", 1), store.names("a")) == (None, [])
    store.put("a/b", b"old")
    store.put("a/b", b"longer")
    assert (store.get("a/b", 2), store.names("a"), store.names("")) == (b"lon", ["b"], ["a"])
    store.remove("a")
    assert store.get("a/b", 1) is None


def test_others_may_read_what_the_umask_allows(tmp_path):
    before = os.umask(0o002)
    try:
        BucketStore(str(tmp_path)).create("a/b", b"1")
    finally:
        os.umask(before)
    modes = [(tmp_path / name).stat().st_mode & 0o777 for name in ("a", "a/b")]
    assert modes == [0o775, 0o664]


def store_with(tmp_path, **methods):
    """A store in memory whose file system has these methods."""
    protocol = f"odd{abs(hash(tmp_path))}"
    strip = classmethod(lambda _, path: "/" + str(path).rpartition("://")[2].strip("/"))
    kind = type(
        "Odd", (MemoryFileSystem,), {"protocol": protocol, "_strip_protocol": strip} | methods
    )
    fsspec.register_implementation(protocol, kind)
    return BucketStore(f"{protocol}://{tmp_path.name}")


def without_conditions(self, path, value, mode="overwrite"):
    if mode == "create":
        raise OSError("a header that you provided is not implemented")
    MemoryFileSystem.pipe_file(self, path, value)


@pytest.mark.parametrize(
    ("pipe_file", "said"),
    [
        (fsspec.AbstractFileSystem.pipe_file, "looks for a file first"),
        (lambda self, *given, **_: MemoryFileSystem.pipe_file(self, *given), "overwrites files"),
        (without_conditions, "no conditional writes"),
    ],
)
def test_a_storage_without_an_atomic_create_is_refused(tmp_path, pipe_file, said):
    store = store_with(tmp_path, pipe_file=pipe_file)
    with pytest.raises(UserError, match=said):
        store.check()
    assert store.names("") == []


def test_keys_that_may_not_delete_are_noticed_although_no_error_comes(tmp_path):
    assert not store_with(tmp_path, rm=lambda *_, **__: None).check()


def test_keys_are_read_again_after_a_request_has_failed(tmp_path):
    keys = ["expired"]

    def begin(self, *arguments, **options):
        MemoryFileSystem.__init__(self, *arguments, **options)
        self.key = keys[-1]

    def cat_file(self, path, **_):
        if self.key == "expired":
            raise PermissionError("the token has expired")
        return b"1"

    store = store_with(tmp_path, __init__=begin, cat_file=cat_file)
    with pytest.raises(StorageError, match=r"cannot read .*a: the token has expired"):
        RetryingStore(store, [0, 0]).get("a", 1)
    keys.append("new")
    assert store.get("a", 1) == b"1"


@pytest.mark.parametrize("url", ["s3://key:secret@bucket/run", "az://bucket/run?sig=secret"])
def test_a_url_with_credentials_is_refused_and_not_shown(url):
    with pytest.raises(UserError, match="without a password") as error:
        BucketStore(url)
    assert "secret" not in str(error.value)
