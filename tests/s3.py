"""An S3 server on this machine: SeaweedFS, as conda-forge builds it.

`.ci/storage_servers` installs it. By hand: micromamba create -y -p build/programs -c conda-forge
seaweedfs
"""

import contextlib
import importlib.util
import json
import random
import shutil
import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

PROGRAMS = Path(__file__).parents[1] / "build" / "programs" / "bin"
WEED = shutil.which("weed") or shutil.which("weed", path=PROGRAMS)
KEY, SECRET, BUCKET = "somebody", "secret", "sites"


def why_not() -> str | None:
    """Why no server can be started here, or None."""
    if importlib.util.find_spec("s3fs") is None:
        return "s3fs is not installed"
    return "weed, of SeaweedFS, is neither on PATH nor in build/programs" if WEED is None else None


@contextlib.contextmanager
def server(folder: Path, address: str = "127.0.0.1") -> Iterator[dict[str, str]]:
    """An empty bucket. Yields the environment in which s3fs finds it."""
    port, actions = _low_port(), ["Admin", "Read", "Write", "List", "Tagging"]
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "tests", "credentials": credentials, "actions": actions}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = [f"-{name}.port={_low_port()}" for name in ("master", "volume", "filer")]
    where = [
        f"-dir={folder}",
        f"-ip={address}",
        f"-ip.bind={address}",
        "-master.volumeSizeLimitMB=1000",
    ]
    serves = ["-filer", "-s3", f"-s3.port={port}", f"-s3.config={folder / 's3.json'}"]
    serves.append("-s3.port.iceberg=0")  # it has a fixed port, and nobody uses it
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [WEED, "server", *where, *serves, *ports], stdout=log, stderr=log
        )
    environment = {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_ENDPOINT_URL": f"http://{address}:{port}",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    try:
        _make_bucket(environment)
        yield environment
    finally:
        process.kill()
        process.wait()


def _low_port() -> int:
    """One that is free, as is the one 10,000 above it, which the server takes too."""
    while True:
        port = random.randrange(15_000, 30_000)
        with contextlib.suppress(OSError):
            for each in (port, port + 10_000):
                socket.create_server(("127.0.0.1", each)).close()
            return port


def _make_bucket(environment: dict[str, str]) -> None:
    import s3fs

    files = s3fs.S3FileSystem(
        key=KEY,
        secret=SECRET,
        endpoint_url=environment["AWS_ENDPOINT_URL"],
        skip_instance_cache=True,
    )
    deadline = time.monotonic() + 60
    while True:
        try:
            files.mkdir(BUCKET)
            for name in ("ready", "set"):  # the second file takes 13 s, and later ones do not
                files.pipe_file(f"{BUCKET}/{name}", b"yes")
            return
        except Exception:  # it has not started yet
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)
