"""Downloads the files of known data sets into a cache that all processes of a machine share."""

import os
import tempfile
from pathlib import Path

from filelock import FileLock

from decentral.config.paths import expand_home
from decentral.errors import UserError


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
    import pooch  # slow to import

    path = cache_folder() / folder / url.rpartition("/")[2]
    try:
        if path.exists() and pooch.file_hash(str(path), "md5") == md5:
            return path  # without a lock, because the cache may be read-only
        path.parent.mkdir(parents=True, exist_ok=True)
        with FileLock(f"{path}.lock"):
            pooch.retrieve(url, f"md5:{md5}", path.name, path.parent)
            path.chmod(0o644)  # pooch hides the file from other users of the cache
    except (OSError, ValueError) as error:  # ValueError: a wrong checksum
        raise UserError(
            f"cannot download {url}: {str(error).rstrip('.')}. Try again, or download it on a"
            f" machine with network, and copy it to {path}, or to the folder that the variable"
            " DECENTRAL_CACHE names",
            "task.data",
        ) from None
    return path


def download_archive(url: str, md5: str, folder: str) -> Path:
    """Download a tar archive, extract its `folder` unless cached, and return that folder's path."""
    import pooch  # slow to import

    path = cache_folder() / folder
    if path.is_dir():
        return path
    archive = download(url, md5)
    try:
        with FileLock(f"{path}.lock"), tempfile.TemporaryDirectory(dir=path.parent) as partial:
            if not path.is_dir():  # another process may have extracted it meanwhile
                pooch.Untar(extract_dir=partial)(str(archive), "download", None)
                os.replace(Path(partial, folder), path)
    except OSError as error:
        raise UserError(f"cannot unpack {archive}: {error}", "task.data") from None
    return path
