"""Downloads the files of known data sets into a cache that all processes of a machine share."""

import hashlib
import os
import shutil
import tarfile
import urllib.request
from collections.abc import Sequence
from http.client import HTTPException
from pathlib import Path
from urllib.error import HTTPError

from filelock import FileLock

from decentral.config.paths import expand_home
from decentral.errors import UserError
from decentral.utils.messages import say

TIMEOUT_S = 30  # maximum wait for data from the server


def cache_folder() -> Path:
    """Return the download cache: $DECENTRAL_CACHE, or `decentral` in the user's cache folder."""
    if chosen := os.environ.get("DECENTRAL_CACHE"):
        return expand_home(chosen).absolute()
    return Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "decentral"


def download(url: str, md5: str, folder: str = "") -> Path:
    """Download `url` into the subfolder `folder` of the cache, unless cached, and return its path.

    Raises:
        UserError: if the file cannot be downloaded or written, or its checksum is not `md5`.
    """
    path = cache_folder() / folder / url.rpartition("/")[2]
    if not path.exists():
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            with FileLock(f"{path}.lock"):
                if not path.exists():  # another process may have downloaded it meanwhile
                    _fetch(url, path, md5)
        except (OSError, HTTPException) as error:
            if isinstance(error, HTTPError):
                error.close()  # or its connection stays open
            raise UserError(
                f"cannot download {url}: {error}. Download it on a machine with network, and copy"
                f" it to {path}, or to the folder that the variable DECENTRAL_CACHE names",
                "task.data",
            ) from None
    if (checksum := _md5(path)) != md5:
        raise UserError(
            f"{path} is damaged: its MD5 sum is {checksum}, and must be {md5}. Delete it, and it is"
            " downloaded again",
            "task.data",
        )
    return path


def download_archive(url: str, md5: str, folder: str, files: Sequence[str]) -> Path:
    """Download a tar archive and extract `files` from its `folder`, unless they are cached.

    Returns:
        The path of `folder` in the cache.
    """
    path = cache_folder() / folder
    if path.is_dir():
        return path
    archive = download(url, md5)
    partial = Path(f"{path}.partial")
    try:
        with FileLock(f"{path}.lock"):
            if not path.is_dir():
                partial.mkdir(exist_ok=True)
                with tarfile.open(archive) as tar:
                    for name in files:
                        source = tar.extractfile(f"{folder}/{name}")
                        assert source is not None, "the checksum is right"
                        with source, open(partial / name, "wb") as target:
                            shutil.copyfileobj(source, target)
                os.replace(partial, path)
    except OSError as error:
        raise UserError(f"cannot unpack {archive}: {error}", "task.data") from None
    return path


def _fetch(url: str, path: Path, md5: str) -> None:
    """Download `url` to `path` through a temporary file, so that `path` is never incomplete.

    Raises:
        OSError: if the checksum is wrong. This detects broken connections, which urllib does not.
    """
    say(f"downloading {url} to {path.parent}")
    partial = Path(f"{path}.partial")  # fixed, so that a retry overwrites a killed download
    with urllib.request.urlopen(url, timeout=TIMEOUT_S) as response, open(partial, "wb") as file:
        shutil.copyfileobj(response, file, 2**20)
    if (checksum := _md5(partial)) != md5:
        size = partial.stat().st_size
        partial.unlink()
        raise OSError(
            f"the file is incomplete or wrong: its {size} bytes have the MD5 sum {checksum}"
            f" instead of {md5}; try again"
        )
    os.replace(partial, path)


def _md5(path: Path) -> str:
    digest = hashlib.md5(usedforsecurity=False)
    with open(path, "rb") as file:
        while block := file.read(2**20):
            digest.update(block)
    return digest.hexdigest()
