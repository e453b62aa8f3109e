"""Data sets by name: downloads, and Hugging Face, both from local folders."""

import gzip
import hashlib
import io
import tarfile
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pytest
import torch

import decentral
from decentral.config.reading import load
from decentral.errors import UserError
from decentral.tasks import fetch, image_data, images, length, text
from tests.helpers.pictures import GENERATOR, pictures, write_cifar


class Site(NamedTuple):
    folder: Path
    url: str
    requests: list[str]


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A web site on loopback that serves a folder. Downloads go to the folder `cache`."""
    monkeypatch.setenv("DECENTRAL_CACHE", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    (folder := tmp_path / "site").mkdir()
    requests = []

    class Handler(SimpleHTTPRequestHandler):
        def log_request(self, *_):
            requests.append(self.path)

    with HTTPServer(("127.0.0.1", 0), partial(Handler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, args=(0.005,)).start()
        yield Site(folder, f"http://127.0.0.1:{server.server_port}", requests)
        server.shutdown()


def publish(site: Site, name: str, content: bytes) -> tuple[str, str]:
    """The address of a new file, and its MD5 sum."""
    (site.folder / name).write_bytes(content)
    return f"{site.url}/{name}", hashlib.md5(content, usedforsecurity=False).hexdigest()


def archive(folder: str, files: dict[str, bytes]) -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name, content in files.items():
            member = tarfile.TarInfo(f"{folder}/{name}")
            member.size = len(content)
            tar.addfile(member, io.BytesIO(content))
    return packed.getvalue()


@pytest.fixture
def cifar10(site, tmp_path, monkeypatch):
    """The records in each of its files, which the site has."""
    (tmp_path / "made").mkdir()
    batches = write_cifar(tmp_path / "made")
    files = {path.name: path.read_bytes() for path in (tmp_path / "made").iterdir()}
    packed = archive("cifar-10-batches-bin", files | {"readme.html": b"more"})
    monkeypatch.setattr(image_data, "CIFAR10", publish(site, "cifar-10-binary.tar.gz", packed))
    return batches


@pytest.mark.slow
def test_cifar10_is_downloaded_once_for_all_that_ask_at_the_same_time(cifar10, site):
    with ThreadPoolExecutor(4) as threads:
        found = [*threads.map(lambda _: image_data.cifar10(), range(4))]
    assert site.requests == ["/cifar-10-binary.tar.gz"]
    for each in found:
        assert (each.test_y.numpy() == cifar10["test_batch"][:, 0]).all()
        assert (each.test_x.flatten(1).numpy() == cifar10["test_batch"][:, 1:]).all()
    (site.folder / "cifar-10-binary.tar.gz").unlink()
    assert length(images(1, 0, data="cifar10").train) == 20


def test_cifar100_has_the_fine_classes(site, monkeypatch):
    records = GENERATOR.integers(0, 256, (2, 5, 3074)).astype(np.uint8)
    records[..., 0] %= 20
    records[..., 1] %= 100
    files = {"train.bin": records[0].tobytes(), "test.bin": records[1].tobytes()}
    address = publish(site, "cifar-100-binary.tar.gz", archive("cifar-100-binary", files))
    monkeypatch.setattr(image_data, "CIFAR100", address)
    found = image_data.cifar100()
    assert found.train_x.shape == (5, 3, 32, 32)
    assert found.train_y.tolist() == records[0, :, 1].tolist()
    assert found.test_x[2, 1, 0, 3] == records[1, 2, 2 + 1024 + 3]


@pytest.mark.slow
def test_fashion_mnist_has_grey_images(site, monkeypatch):
    x, y = GENERATOR.integers(0, 256, (6, 28, 28)).astype(np.uint8), np.arange(6, dtype=np.uint8)
    addresses = []
    for name, part in {
        "train-x": x[:4],
        "train-y": y[:4],
        "test-x": x[4:],
        "test-y": y[4:],
    }.items():
        head = bytes([0, 0, 8, part.ndim]) + np.array(part.shape, ">i4").tobytes()
        addresses.append(publish(site, f"{name}.gz", gzip.compress(head + part.tobytes())))
    monkeypatch.setattr(image_data, "FASHION_MNIST", addresses)
    found = image_data.fashion_mnist()
    assert found.train_x.shape == (4, 1, 28, 28)
    assert (found.test_x[:, 0].numpy() == x[4:]).all()
    assert found.test_y.tolist() == [4, 5]


def test_a_download_that_breaks_off_is_not_kept(cifar10, site):
    packed = (site.folder / "cifar-10-binary.tar.gz").read_bytes()
    (site.folder / "cifar-10-binary.tar.gz").write_bytes(packed[: len(packed) // 2])
    with pytest.raises(
        UserError, match=r"cannot download http.*: MD5 hash .* does not match.* Try again"
    ):
        images(1, 0, data="cifar10")
    (site.folder / "cifar-10-binary.tar.gz").write_bytes(packed)
    assert length(images(1, 0, data="cifar10").train) == 20


def test_a_damaged_file_is_downloaded_again(cifar10, tmp_path):
    path = tmp_path / "cache" / "cifar-10-binary.tar.gz"
    path.parent.mkdir()
    path.write_bytes(b"half")
    assert length(images(1, 0, data="cifar10").train) == 20
    assert path.stat().st_mode & 0o044 == 0o044  # other users of the cache can read it


def test_without_network_the_error_says_which_file_goes_where(cifar10, site, tmp_path):
    packed = (site.folder / "cifar-10-binary.tar.gz").rename(tmp_path / "elsewhere")
    with pytest.raises(UserError, match=r"cannot download http.*copy it to") as refused:
        images(1, 0, data="cifar10")
    path = tmp_path / "cache" / "cifar-10-binary.tar.gz"
    assert str(path) in str(refused.value)
    packed.rename(path)  # as it says
    assert length(images(1, 0, data="cifar10").train) == 20


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({}, "either task.data, one of cifar10, .* got neither"),
        ({"data": "cifar10", "file": "x.npz"}, "got both"),
        ({"data": "cifar11"}, "there is no data set 'cifar11'; did you mean 'cifar10'"),
        ({"data": "cifar10", "channels": "last"}, r"task\.channels: is for task\.file only"),
        ({"data": {"name": "cifar10", "fine": True}}, "takes no option 'fine'"),
    ],
)
def test_wrong_choices_of_images_are_refused(options, said):
    with pytest.raises(UserError, match=said):
        images(1, 0, **options)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """A folder as on Hugging Face, with two parquet files, and the images in it."""
    datasets = pytest.importorskip("datasets")
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "hf")
    datasets.disable_progress_bars()
    (tmp_path / "hub").mkdir()
    kinds = datasets.Features(
        {
            "picture": datasets.Image(),
            "label": datasets.ClassLabel(names=["a", "b", "c"]),
            "number": datasets.Value("int64"),
            "caption": datasets.Value("string"),
        }
    )
    made = {}
    for split, count in {"train": 30, "test": 9}.items():
        x, y = made[split] = pictures(count)
        columns = {"picture": [*x], "label": y, "number": y + 1, "caption": ["so it is"] * count}
        rows = datasets.Dataset.from_dict(columns, features=kinds)
        rows.to_parquet(tmp_path / "hub" / f"{split}-00000-of-00001.parquet")
    monkeypatch.chdir(tmp_path)
    return made


@pytest.mark.slow
def test_images_of_hugging_face(hub):
    data = {"name": "huggingface", "path": "hub"}
    task = images(1, 0, data=data)
    x, y = fetch(task.train, torch.arange(30))
    assert (x.permute(0, 2, 3, 1).numpy() == hub["train"][0]).all()
    assert (y.numpy() == hub["train"][1]).all()
    numbers = images(1, 0, data=data | {"label": "number"}).train
    assert (fetch(numbers, torch.arange(30))[1] == y + 1).all()
    with pytest.raises(UserError, match=r"task\.data\.label: .*number \(int64\)"):
        images(1, 0, data=data | {"label": "class"})
    with pytest.raises(UserError, match=r"cannot load the split valid of .*hf download"):
        images(1, 0, data=data | {"test": "valid"})


@pytest.mark.slow
def test_text_of_hugging_face(hub):
    task = text(1, 0, data={"name": "huggingface", "path": "hub"}, context=9)
    x, _ = fetch(task.train, torch.arange(5))
    assert len(x.unique(dim=0)) == 1  # each line has nine characters with its end


@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["string", "large_string"])  # before and since pandas 3
def test_the_only_column_of_texts_is_found(hub, tmp_path, dtype):
    import datasets

    kinds = datasets.Features({"n": datasets.Value("int64"), "words": datasets.Value(dtype)})
    rows = datasets.Dataset.from_dict({"n": [1] * 30, "words": ["so it is"] * 30}, features=kinds)
    (tmp_path / "book").mkdir()
    rows.to_parquet(tmp_path / "book" / "train.parquet")
    task = text(1, 0, data={"name": "huggingface", "path": "book"}, context=9)
    assert length(task.train) + length(task.test or task.train) == 29


@pytest.mark.slow
@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"id;text\n1;one\n2;two\n", "it has id;text"),
        (b"id;text\n1;one\n2;two, three\n", "Expected 1 fields in line 3, saw 2"),
        ("text\nGrüezi\n".encode("cp1252"), "'utf-8' codec can't decode byte 0xfc"),
    ],
)
def test_the_cause_is_named_if_a_table_cannot_be_read(hub, tmp_path, content, message):
    (tmp_path / "own").mkdir()
    (tmp_path / "own" / "texts.csv").write_bytes(content)
    with pytest.raises(UserError, match=message):
        text(1, 0, data={"name": "huggingface", "path": "own"})


def test_a_config_names_data_in_its_folder(hub, tmp_path, monkeypatch):
    (tmp_path / "run.yaml").write_text(
        "{workers: 2, steps: 30, algorithm: {name: local_sgd, period: 2},"
        " optimizer: {name: adam, lr: 0.01}, task: {name: images, batch_size: 5,"
        " data: {name: huggingface, path: hub}}}"
    )
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path / "elsewhere")
    config = load(tmp_path / "run.yaml")
    assert config.task.options["data"]["path"] == str(tmp_path / "hub")
    assert decentral.run(config.model_dump(exclude_none=True)).metrics.eval_accuracy.iloc[-1] > 0.9
