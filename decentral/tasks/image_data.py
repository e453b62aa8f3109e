"""Loads labelled images: known data sets by name, and the user's own files."""

import gzip
from collections.abc import Callable
from pathlib import Path
from typing import Literal, NamedTuple

import numpy as np
import torch
from torch import Tensor

from decentral.errors import UserError
from decentral.tasks.downloads import download, download_archive
from decentral.tasks.huggingface import load_columns

CIFAR_SHAPE = (3, 32, 32)
CIFAR_TRAIN = [f"data_batch_{number}.bin" for number in range(1, 6)]
CIFAR_TEST = "test_batch.bin"
ARRAYS = ("train_x", "train_y", "test_x", "test_y")
MAX_CHANNELS = 4
Channels = Literal["first", "last"]

# The URLs and MD5 sums that the authors of the data sets publish.
TORONTO = "https://www.cs.toronto.edu/~kriz"
CIFAR10 = f"{TORONTO}/cifar-10-binary.tar.gz", "c32a1d4ab5d03f1284b67883e8d87530"
CIFAR100 = f"{TORONTO}/cifar-100-binary.tar.gz", "03b5dce01913d631647c71ecec9e9cb8"
ZALANDO = "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion"
FASHION_MNIST = [
    (f"{ZALANDO}/train-images-idx3-ubyte.gz", "8d4fb7e6c68d591d4c3dfef9ec88bf0d"),
    (f"{ZALANDO}/train-labels-idx1-ubyte.gz", "25c81989df183df01b3e8a0aad5dffbe"),
    (f"{ZALANDO}/t10k-images-idx3-ubyte.gz", "bef4ecab320f06d8554ea6380940ec79"),
    (f"{ZALANDO}/t10k-labels-idx1-ubyte.gz", "bb300cfdad3c16e7a12a480ee83cd310"),
]


class Images(NamedTuple):
    """Images, uint8 [N, channels, height, width], and their classes, int64 [N]."""

    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


def cifar10() -> Images:
    """Load 60,000 colour photos of 32x32 pixels in 10 classes; a download of 170 MB.

    Source: Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009.
    """
    return read_cifar10(download_archive(*CIFAR10, "cifar-10-batches-bin"))


def cifar100() -> Images:
    """Load 60,000 colour photos of 32x32 pixels in 100 classes; a download of 169 MB.

    Source: Krizhevsky, "Learning Multiple Layers of Features from Tiny Images", 2009.
    """
    files = ["train.bin", "test.bin"]
    folder = download_archive(*CIFAR100, "cifar-100-binary")
    # Each record begins with one byte for the superclass, which is skipped.
    train, test = (_records(folder / name, offset=1, classes=100) for name in files)
    return Images(*train, *test)


def fashion_mnist() -> Images:
    """Load 70,000 greyscale images of clothes, 28x28 pixels, in 10 classes; a download of 31 MB.

    Source: Xiao, Rasul and Vollgraf 2017 (arXiv 1708.07747).
    """
    parts = [_idx(download(url, md5, "fashion-mnist")) for url, md5 in FASHION_MNIST]
    train_x, train_y, test_x, test_y = parts
    return Images(train_x.unsqueeze(1), train_y.long(), test_x.unsqueeze(1), test_y.long())


def huggingface(
    path: str,
    subset: str | None = None,
    image: str | None = None,
    label: str | None = None,
    train: str = "train",
    test: str = "test",
) -> Images:
    """Load images from Hugging Face: `path` is a name such as `ylecun/mnist`, or a local folder.

    Args:
        path: the name or folder of the data set.
        subset: the configuration of the data set, if it has several.
        image: the column with the images; by default the only column of type Image.
        label: the column with the classes; by default the only column of type ClassLabel.
        train: the name of the training split.
        test: the name of the test split.

    Raises:
        UserError: if the data cannot be loaded, the images differ in size, or some have no class.
    """
    wanted = {"Image": image, "ClassLabel": label}
    splits = [load_columns(path, subset, split, wanted) for split in (train, test)]
    pictures = [picture for columns in splits for picture in columns[0]]
    mode = "L" if all(picture.mode in ("1", "L") for picture in pictures) else "RGB"
    sizes = sorted({picture.size for picture in pictures})
    if len(sizes) > 1:
        raise UserError(
            f"the images of {path} must have one size, but they have {len(sizes)}, from {sizes[0]}"
            f" to {sizes[-1]}. Resize them in a custom task (docs/own_task.md)",
            "task.data.path",
        )
    parts = []
    for split, (pictures, classes) in zip((train, test), splits, strict=True):
        if min(classes) < 0:
            raise UserError(f"images of the split {split} have no class", "task.data")
        x = torch.from_numpy(np.stack([np.asarray(picture.convert(mode)) for picture in pictures]))
        x = x.unsqueeze(1) if mode == "L" else x.permute(0, 3, 1, 2).contiguous()
        parts += [x, torch.tensor(classes)]
    return Images(*parts)


IMAGES: dict[str, Callable[..., Images]] = {
    "cifar10": cifar10,
    "cifar100": cifar100,
    "fashion_mnist": fashion_mnist,
    "huggingface": huggingface,
}


def read_file(path: Path, channels: Channels | None) -> Images:
    """Read images from an .npz file, or from a folder with the binary version of CIFAR-10.

    `channels` says whether the channel axis in an .npz file is "first" or "last"; None detects it.

    Raises:
        UserError: if `path` does not exist or has a different format.
    """
    try:
        return read_cifar10(path) if path.is_dir() else _arrays(path, channels)
    except FileNotFoundError:
        reason = "name an unpacked cifar-10-binary.tar.gz, or an .npz file"
        raise UserError(f"{path} does not exist; {reason}", "task.file") from None
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or error
        raise UserError(f"cannot read {path}: {reason}", "task.file") from None


def read_cifar10(folder: Path) -> Images:
    """Read the binary version of CIFAR-10, whose records are a class byte and 3x32x32 pixels."""
    missing = [name for name in (*CIFAR_TRAIN, CIFAR_TEST) if not (folder / name).is_file()]
    if missing:
        pickled = (folder / "data_batch_1").is_file()
        why = ": it has CIFAR-10 for Python, and reading that can run code" if pickled else ""
        use = "use the binary version, cifar-10-binary.tar.gz"
        raise ValueError(f"it has no {missing[0]}{why}; {use}")
    train = [_records(folder / name) for name in CIFAR_TRAIN]
    x, y = (torch.cat(part) for part in zip(*train, strict=True))
    return Images(x, y, *_records(folder / CIFAR_TEST))


def _records(file: Path, offset: int = 0, classes: int = 10) -> tuple[Tensor, Tensor]:
    """Read (images, labels) from a binary CIFAR file with `classes` classes.

    `offset` is the position of the label byte within each image's record.
    """
    size = offset + 1 + int(np.prod(CIFAR_SHAPE))
    content = np.fromfile(file, dtype=np.uint8)
    if len(content) == 0 or len(content) % size:
        raise ValueError(f"{file.name} must have records of {size} bytes; it has {len(content)}")
    records = torch.from_numpy(content.reshape(-1, size))
    y = records[:, offset].long()
    if y.max() >= classes:
        raise ValueError(f"{file.name} has a class {int(y.max())}, not 0 to {classes - 1}")
    return records[:, offset + 1 :].reshape(-1, *CIFAR_SHAPE).contiguous(), y


def _idx(file: Path) -> Tensor:
    """Read a gzipped file in MNIST's IDX format as a uint8 tensor."""
    with gzip.open(file) as source:
        content = source.read()
    axes = content[3]  # the header is 0, 0, the type code (8 for uint8), and the number of axes
    shape = np.frombuffer(content, ">i4", axes, offset=4)
    return torch.from_numpy(
        np.frombuffer(content, np.uint8, offset=4 + 4 * axes).reshape(*shape).copy()
    )


def _arrays(file: Path, channels: Channels | None) -> Images:
    """Read images and classes from an .npz file. Raise ValueError if its arrays are invalid."""
    try:
        with np.load(file, allow_pickle=False) as archive:
            train_x, train_y, test_x, test_y = (archive[name] for name in ARRAYS)
    except (KeyError, ValueError, AttributeError, EOFError) as error:
        arrays = ", ".join(ARRAYS)
        raise ValueError(f"it is not an .npz file with arrays {arrays}: {error}") from None
    shape = train_x.shape[1:]
    for name, x, y in (("train", train_x, train_y), ("test", test_x, test_y)):
        if x.dtype != np.uint8 or x.ndim not in (3, 4) or not x.size or x.shape[1:] != shape:
            raise ValueError(
                f"{name}_x must be uint8 [N, height, width] or [N, height, width, channels], the"
                f" same shape in training and test set; got {x.dtype} {list(x.shape)}"
            )
        if y.shape != (len(x),) or not np.issubdtype(y.dtype, np.integer) or y.min() < 0:
            raise ValueError(
                f"{name}_y must have a class, 0 or more, for each of {len(x)} images; got"
                f" {y.dtype} {list(y.shape)}"
            )
    if len(shape) == 2:
        if channels is not None:
            raise ValueError(f"images {list(shape)} have no channels; remove task.channels")
        train_x, test_x = train_x[:, None], test_x[:, None]
    else:
        first, last = (size <= MAX_CHANNELS for size in (shape[0], shape[-1]))
        if channels is None and first == last:
            raise ValueError(
                f"it has images of shape {list(shape)}, which does not say where the channels are."
                " Set task.channels=first or last"
            )
        if channels == "last" or (channels is None and last):
            train_x, test_x = (np.moveaxis(x, -1, 1) for x in (train_x, test_x))
    parts = (train_x, train_y.astype(np.int64), test_x, test_y.astype(np.int64))
    return Images(*(torch.from_numpy(np.ascontiguousarray(part)) for part in parts))
