"""An S3 server on this machine: SeaweedFS, as conda-forge builds it.

`.ci/programs s3` installs it. By hand: micromamba create -y -p build/programs -c conda-forge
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

PROGRAMS = Path(__file__).parents[2] / "build" / "programs" / "bin"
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
    actions = ["Admin", "Read", "Write", "List", "Tagging"]
    credentials = [{"accessKey": KEY, "secretKey": SECRET}]
    identity = {"name": "tests", "credentials": credentials, "actions": actions}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    ports = dict(zip(("master", "volume", "filer", "s3"), _free_ports(), strict=False))
    where = [
        f"-dir={folder}",
        f"-ip={address}",
        f"-ip.bind={address}",
        "-master.volumeSizeLimitMB=1000",
        "-master.telemetry=false",
    ]
    serves = ["-filer", "-s3", f"-s3.config={folder / 's3.json'}"]
    serves.append("-s3.port.iceberg=0")  # it has a fixed port, and nobody uses it
    serves += [f"-{name}.port={port}" for name, port in ports.items()]
    with (folder / "log").open("w") as log:
        process = subprocess.Popen([WEED, "server", *where, *serves], stdout=log, stderr=log)
    environment = {
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_ENDPOINT_URL": f"http://{address}:{ports['s3']}",
        "AWS_DEFAULT_REGION": "us-east-1",
    }
    try:
        _make_bucket(environment, process, folder / "log")
        yield environment
    finally:
        process.kill()
        process.wait()


def _free_ports() -> Iterator[int]:
    """Ports that are free, as are those 10,000 above them, which the server takes too.

    No two of all these are the same, and Linux gives none of them to a client: it begins at 32,768.
    """
    for port in random.SystemRandom().sample(range(12_768, 22_768), 10_000):
        try:
            for each in (port, port + 10_000):
                socket.create_server(("127.0.0.1", each)).close()
        except OSError:
            continue
        yield port


def _make_bucket(environment: dict[str, str], process: subprocess.Popen[bytes], log: Path) -> None:
    """Wait until the server takes files. It may have made the bucket well before that."""
    import s3fs

    files = s3fs.S3FileSystem(
        key=KEY,
        secret=SECRET,
        endpoint_url=environment["AWS_ENDPOINT_URL"],
        skip_instance_cache=True,
        config_kwargs={"retries": {"total_max_attempts": 1}},  # the loop below tries again
    )
    deadline = time.monotonic() + 120
    while True:
        try:
            files.makedirs(BUCKET, exist_ok=True)
            for name in ("ready", "set"):  # the second file takes 13 s, and later ones do not
                files.pipe_file(f"{BUCKET}/{name}", b"yes")
            return
        except Exception as error:  # it has not started yet
            if process.poll() is not None or time.monotonic() > deadline:
                said = log.read_text()[-4000:]
                raise RuntimeError(
                    f"the S3 server takes no files; its log ends:\n{said}"
                ) from error
            time.sleep(0.5)
